//! What can be asked of a subscription.

use super::feed::Feed;
use super::id::SubscriptionId;
use super::slot::{Phase, Terminal};
use super::state::HubState;
use super::subscription::{Progress, Subscription};
use crate::error::Result;
use crate::ids::{LogOffset, SeqId, StreamId};

/// What a subscription is at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscriptionState {
    /// It has not reached the newest record since it began or fell behind.
    Backfilling,
    /// It is called with what is committed, as it is committed.
    Tailing,
    /// Its callback failed; the same records are offered again after a pause.
    Retrying,
    /// Its end is reached.
    Ended,
    /// It gave up: the callback failed too often, or records it was to deliver are damaged or gone.
    Stopped,
    /// The hub or the log was closed.
    Closed,
}

/// How a subscription stands at one moment.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SubscriptionStatus {
    /// Its name.
    pub id: SubscriptionId,
    /// Its stream.
    pub stream: StreamId,
    /// What it is at.
    pub state: SubscriptionState,
    /// Everything of its stream up to this SeqId was taken.
    pub seq_id: SeqId,
    /// The same as a log_offset; 0 before the first record. Also 0 if the log was closed before it took one.
    pub log_offset: LogOffset,
    /// Records of its stream that are committed, within its range, and not taken yet. Counted by log_offset.
    pub lag_records: u64,
    /// Records that were taken, since it was made.
    pub delivered: u64,
    /// Calls that failed, and looks into the log that did.
    pub failures: u64,
    /// Why the last of them failed.
    pub last_error: Option<String>,
    /// It is due and waits until another subscription's callback returns: all threads are in callbacks, and
    /// no other one can be started. See [`HubOptions::max_threads`](crate::HubOptions::max_threads).
    pub waiting_for_worker: bool,
}

impl HubState {
    pub(super) fn status(&self, id: &SubscriptionId) -> Option<SubscriptionStatus> {
        let (subscription, phase) = self.scheduler().find(id)?;
        Some(self.status_of(&subscription, phase))
    }

    pub(super) fn statuses(&self) -> Vec<SubscriptionStatus> {
        let mut all = self.scheduler().all();
        all.sort_unstable_by(|(a, _), (b, _)| a.id.cmp(&b.id));
        all.iter().map(|(subscription, phase)| self.status_of(subscription, *phase)).collect()
    }

    fn status_of(&self, subscription: &Subscription, phase: Phase) -> SubscriptionStatus {
        let (progress, seq_id) = subscription.progress();
        let (log_offset, lag_records) = lag(self.feed.as_ref(), subscription, progress.log_offset, seq_id);
        SubscriptionStatus {
            id: subscription.id.clone(),
            stream: subscription.stream,
            state: state(phase, &progress, lag_records),
            seq_id,
            log_offset,
            lag_records,
            delivered: progress.delivered,
            failures: progress.failures,
            last_error: progress.last_error,
            waiting_for_worker: phase == Phase::Queued && self.scheduler().is_exhausted(),
        }
    }

    pub(super) fn lag_bytes(&self, id: &SubscriptionId) -> Result<Option<u64>> {
        let Some((subscription, _)) = self.scheduler().find(id) else { return Ok(None) };
        let (stream, end) = (subscription.stream, subscription.config.end);
        let committed = self.feed.committed(stream);
        let mut bytes = 0;
        let mut reader = self.feed.read(stream, subscription.position(), end)?;
        while let Some(record) = reader.next_record()? {
            // What is committed meanwhile belongs to another moment, and might be without an end.
            if record.seq_id > committed {
                break;
            }
            bytes += record.payload.len() as u64;
        }
        Ok(Some(bytes))
    }
}

/// The log_offset of a position, and the records from there to the end of the range or of the stream.
fn lag(
    feed: &dyn Feed,
    subscription: &Subscription,
    at: Option<LogOffset>,
    seq_id: SeqId,
) -> (LogOffset, u64) {
    let (stream, end) = (subscription.stream, subscription.config.end);
    let (last_seq_id, last) = feed.look_for_newest(stream).ok().flatten().unwrap_or_default();
    if last_seq_id <= seq_id || end.is_some_and(|end| end <= seq_id) {
        return (at.unwrap_or(last), 0);
    }
    // Known from the first record on that was taken; before, from the next one.
    let at = match at {
        Some(at) => at,
        None => match offset_at(feed, stream, seq_id) {
            Ok(at) => at.unwrap_or(last),
            Err(_) => LogOffset(0),
        },
    };
    let last = match end {
        Some(end) if end < last_seq_id => offset_at(feed, stream, end).ok().flatten().unwrap_or(last),
        _ => last,
    };
    (at, last.0.saturating_sub(at.0))
}

/// How far the stream had come at a SeqId; `None` if no record was committed after it. One look-up.
fn offset_at(feed: &dyn Feed, stream: StreamId, seq_id: SeqId) -> Result<Option<LogOffset>> {
    let next = feed.read(stream, seq_id, None)?.next_record()?;
    Ok(next.map(|record| record.log_offset.previous()))
}

fn state(phase: Phase, progress: &Progress, lag_records: u64) -> SubscriptionState {
    match phase {
        Phase::Over(Terminal::Ended) => SubscriptionState::Ended,
        Phase::Over(Terminal::Stopped) => SubscriptionState::Stopped,
        Phase::Over(Terminal::Closed | Terminal::Unsubscribed) => SubscriptionState::Closed,
        Phase::Paused(_) => SubscriptionState::Retrying,
        _ if progress.in_a_row > 0 => SubscriptionState::Retrying,
        // After a full call it looks again; until then only the lag says that nothing is left.
        _ if progress.tailing || lag_records == 0 => SubscriptionState::Tailing,
        _ => SubscriptionState::Backfilling,
    }
}
