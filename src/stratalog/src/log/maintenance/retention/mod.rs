//! What the log drops by itself: records that are too old, or too many.
//!
//! A round finds them by the indexes of segments and purges them as any caller would, in small groups. Rounds are
//! short, with pauses of twenty times their length: appends don't feel them. What a round leaves is the next one's.

mod limits;
mod log_size;
mod oldest;
mod stream_sizes;

use std::time::Duration;

use crate::error::{Error, Result};
use crate::ids::StreamId;
use crate::log::calls;
use crate::log::lock_order;
use crate::log::state::LogState;
use crate::log::{Cursor, Log, PurgePoint};
use crate::options::{Options, Retention};
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Instant, OrderedMutex};
use oldest::{Beyond, Dropped, Oldest};
use stream_sizes::StreamSizes;

/// A round that takes longer is continued by the next one.
const TURN: Duration = Duration::from_millis(20);
/// The pause after a round, by its length.
const PAUSES: u32 = 20;
/// Between two rounds, at least: limits in bytes are checked this often, and an age so many times in its length.
const BYTES_CHECKED: Duration = Duration::from_secs(1);
const AGE_CHECKED: u32 = 64;

/// What retention dropped since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RetentionStats {
    /// Records.
    pub dropped_records: u64,
    /// Of them, records that a cursor had not passed: its consumer lost them.
    pub unapplied_records: u64,
}

#[derive(Debug)]
pub(crate) struct Retainer {
    state: OrderedMutex<State>,
    dropped: AtomicU64,
    unapplied: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    live: Option<StreamSizes>,
    up_to_cursors: Beyond,
    past_cursors: Beyond,
    /// Up to here was committed when a round last left nothing to be done.
    committed: Option<u64>,
    /// When the next round is due.
    next: Option<Instant>,
}

impl Default for Retainer {
    fn default() -> Self {
        Retainer {
            state: OrderedMutex::new(lock_order::RETAINING, State::default()),
            dropped: AtomicU64::new(0),
            unapplied: AtomicU64::new(0),
        }
    }
}

impl Retainer {
    pub(crate) fn stats(&self) -> RetentionStats {
        RetentionStats {
            dropped_records: self.dropped.load(Ordering::Relaxed),
            unapplied_records: self.unapplied.load(Ordering::Relaxed),
        }
    }

    /// How long until a round is due; `None` if everything stays.
    pub(crate) fn due_in(&self, options: &Options) -> Option<Duration> {
        pause(options)?;
        let next = self.state.lock().next;
        Some(next.map_or(Duration::ZERO, |next| next.saturating_duration_since(Instant::now())))
    }

    /// Drops what is beyond the limits; `in_turns`: if a round is due, and as much as fits in one.
    pub(crate) fn run(&self, log: &LogState, in_turns: bool) -> Result<()> {
        let options = &log.core.options;
        let Some(pause) = pause(options) else { return Ok(()) };
        let mut state = calls::lock(&self.state);
        let begun = Instant::now();
        if in_turns && state.next.is_some_and(|next| begun < next) {
            return Ok(());
        }
        let is_enough = || in_turns && (begun.elapsed() >= TURN || log.core.maintenance.stopped());
        let committed = log.core.watermarks.committed();
        // Without a commit no more bytes are there, and no cursor has moved.
        let is_new = state.committed != Some(committed);
        let State { live, up_to_cursors, past_cursors, .. } = &mut *state;
        let kinds = [
            (&options.retention_up_to_cursors, up_to_cursors, false),
            (&options.retention_past_cursors, past_cursors, true),
        ];
        let live = live.get_or_insert_with(|| {
            StreamSizes::new(&[options.retention_up_to_cursors, options.retention_past_cursors])
        });
        let (mut whole, mut any) = (Ok(true), false);
        for (retention, beyond, past_cursors) in kinds {
            let dropped = Dropped::default();
            let mut oldest = Oldest { log, past_cursors, only: None, beyond, is_enough: &is_enough, dropped };
            let applied = oldest.apply(retention, is_new.then_some(&mut *live));
            self.dropped.fetch_add(oldest.dropped.records, Ordering::Relaxed);
            self.unapplied.fetch_add(oldest.dropped.unapplied, Ordering::Relaxed);
            any |= oldest.dropped.records > 0;
            whole = whole.and_then(|whole| Ok(applied? && whole));
        }
        state.committed = matches!(whole, Ok(true)).then_some(committed);
        let taken = begun.elapsed() * PAUSES;
        state.next = begun.checked_add(if matches!(whole, Ok(false)) { taken } else { taken.max(pause) });
        drop(state);
        // This waits for the disk. Were that a part of the round, a slow disk would put off the next one, and fill up.
        let freed = if any { log.free_dead() } else { Ok(()) };
        whole.and(freed)
    }
}

/// How often it is looked whether anything is beyond the limits; `None` if there are none.
fn pause(options: &Options) -> Option<Duration> {
    let kinds = [options.retention_up_to_cursors, options.retention_past_cursors];
    let of_age = kinds.iter().filter_map(|kind| kind.max_age).map(|age| age / AGE_CHECKED);
    let of_bytes = kinds.iter().filter_map(|kind| kind.max_bytes()).map(|_| BYTES_CHECKED);
    of_age.chain(of_bytes).min()
}

/// A cursor that retention passed: its consumer lost records. See [`Log::passed_cursors`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PassedCursor {
    /// The cursor, where its consumer left it.
    pub cursor: Cursor,
    /// Up to here its stream is purged.
    pub purged: PurgePoint,
    /// Records between the two.
    pub lost_records: u64,
}

impl Log {
    /// The cursors that [`Options::retention_past_cursors`] passed: their consumers lost records. Each is here until its
    /// consumer has advanced it to the purge point of its stream or further. Costs a look at every cursor.
    #[must_use]
    pub fn passed_cursors(&self) -> Vec<PassedCursor> {
        let passed = |cursor: Cursor| {
            let purged = self.purge_point(cursor.stream).filter(|purged| cursor.seq_id < purged.seq_id)?;
            let lost_records = purged.log_offset.0.saturating_sub(cursor.log_offset.0);
            Some(PassedCursor { cursor, purged, lost_records })
        };
        self.cursors().into_iter().filter_map(passed).collect()
    }

    /// Purges once what `retention` does not keep, of one stream or of all. Never passes a cursor. Returns how many
    /// records went. To have it done all the time, see [`Options::retention_up_to_cursors`].
    ///
    /// # Errors
    /// [`Error::OutOfRange`] for a limit of 0, [`Error::Invalid`] for a limit of the whole log on one stream; and as
    /// [`purge`](Log::purge), but for `Held`.
    pub fn purge_beyond(&self, retention: &Retention, stream: Option<StreamId>) -> Result<u64> {
        let log = self.state();
        log.appender.check_running()?;
        retention.validate()?;
        if stream.is_some() && retention.max_log_bytes.is_some() {
            return Err(Error::Invalid(
                "max_log_bytes: expected no stream, found one; use max_stream_bytes".to_owned(),
            ));
        }
        let mut oldest = Oldest {
            log,
            past_cursors: false,
            only: stream,
            beyond: &mut Beyond::default(),
            is_enough: &|| false,
            dropped: Dropped::default(),
        };
        oldest.apply(retention, Some(&mut StreamSizes::new(&[*retention])))?;
        let dropped = oldest.dropped.records;
        // An earlier purge may have been interrupted before it freed its space.
        if dropped > 0 || log.core.reserve.is_low() {
            log.free_dead()?;
        }
        Ok(dropped)
    }
}
