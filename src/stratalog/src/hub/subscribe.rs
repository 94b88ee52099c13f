//! Begins a subscription.

use std::sync::Arc;

use super::callback::{Consume, discard};
use super::feed::Feed;
use super::id::SubscriptionId;
use super::options::{Start, SubscribeOptions};
use super::reentrancy::Entered;
use super::run::{self, Upto};
use super::scheduler::{Rest, Rested};
use super::slot::Terminal;
use super::state::HubState;
use super::subscription::Subscription;
use crate::error::{Error, Result};
use crate::ids::{SeqId, StreamId};

impl HubState {
    /// The SeqId after which delivery begins. Only looks.
    fn range(&self, stream: StreamId, start: &Start, end: Option<SeqId>) -> Result<SeqId> {
        self.check_open()?;
        let start = match start {
            Start::Now => self.feed.committed(stream),
            Start::After(seq_id) => check_start(self.feed.as_ref(), stream, *seq_id)?,
            Start::Cursor(name) => cursor_start(self.feed.as_ref(), stream, name)?,
        };
        match end {
            Some(end) if start >= end => {
                Err(Error::out_of_range("end", format_args!("a SeqId after the start, {start}"), end))
            }
            _ => Ok(start),
        }
    }

    /// As [`range`](Self::range), and makes the cursor if it is new: the last thing that may fail, because
    /// a cursor holds every purge from then on.
    pub(super) fn begin_range(&self, stream: StreamId, start: &Start, end: Option<SeqId>) -> Result<SeqId> {
        loop {
            let after = self.range(stream, start, end)?;
            let Start::Cursor(name) = start else { return Ok(after) };
            if self.feed.cursor(stream, name)?.is_some() {
                return Ok(after);
            }
            match self.feed.advance_cursor(stream, name, after) {
                // Another thread purged meanwhile, and its point is known by now; or it made the cursor
                // and advanced it.
                Err(Error::Purged { .. }) => {}
                Err(_) if self.feed.cursor(stream, name)?.is_some() => {}
                made => return made.map(|cursor| cursor.seq_id),
            }
        }
    }

    pub(super) fn subscribe(
        &self,
        stream: StreamId,
        options: &SubscribeOptions,
        consume: Consume,
    ) -> Result<SubscriptionId> {
        options.validate()?;
        if options.advance_cursor && self.feed.is_read_only() {
            return Err(Error::ReadOnly);
        }
        let start = self.range(stream, &options.start, options.end)?;
        let key = self.new_key();
        let id = options.id.clone().unwrap_or_else(|| self.unused_name());
        let subscription = Arc::new(Subscription::new(key, id, stream, start, options, consume));
        let needs_timer = !subscription.is_inline() || self.feed.is_read_only();
        // From here on it counts as running on this thread: nothing else calls it or takes it away.
        if let Err(error) = self.scheduler().admit(&subscription, needs_timer) {
            let work = subscription.work.lock().take();
            discard(work);
            return Err(error);
        }
        // What the feed calls meanwhile may close the hub, and is not to wait for this thread.
        let _entered = Entered::callback();
        match self.begin_range(stream, &options.start, options.end) {
            Ok(start) => self.begin(&subscription, start),
            Err(error) => {
                let work = subscription.work.lock().take();
                self.retire(&subscription, work, Terminal::Unsubscribed);
                return Err(error);
            }
        }
        Ok(subscription.id.clone())
    }

    /// No other subscription has it, of this process or of an earlier one.
    fn unused_name(&self) -> SubscriptionId {
        loop {
            let name = SubscriptionId::from(format!("subscription-{:016x}", self.feed.random()));
            if self.scheduler().find(&name).is_none() {
                return name;
            }
        }
    }

    /// The first look, unless there is nothing to see.
    fn begin(&self, subscription: &Arc<Subscription>, start: SeqId) {
        subscription.starts_after(start);
        // Before the first look: what is committed after that look notifies it.
        self.dispatcher.interest.add(subscription);
        let committed = self.feed.committed(subscription.stream);
        let (newest, last) = self.feed.newest(subscription.stream).unwrap_or_default();
        let nothing = newest <= start;
        let mut rest = Rest::Queued;
        if nothing && subscription.config.end.is_none() && !self.feed.is_read_only() {
            subscription.starts_caught_up(last, committed);
            rest = Rest::Idle;
        } else if subscription.is_inline() {
            return run::serve(self, subscription, Upto::SeqId(committed));
        }
        let mut work = subscription.work.lock().take();
        while let Some(held) = work.take() {
            match self.scheduler().rest(self.feed.as_ref(), subscription, held, &rest) {
                Rested::Done => {}
                // Something was committed since the look.
                Rested::RunOn(again) => (work, rest) = (Some(again), Rest::Queued),
                Rested::Leave(work) => self.retire(subscription, Some(work), Terminal::Closed),
            }
        }
    }
}

fn check_start(feed: &dyn Feed, stream: StreamId, start: SeqId) -> Result<SeqId> {
    let committed = feed.committed(stream);
    if start > committed {
        return Err(Error::NotCommitted { what: "start", seq_id: start, committed });
    }
    feed.check_unpurged(stream, start).map(|()| start)
}

/// Where a cursor stands, unless retention has passed it; one that is to be made: before what is left of the stream.
fn cursor_start(feed: &dyn Feed, stream: StreamId, name: &str) -> Result<SeqId> {
    match feed.cursor(stream, name)? {
        Some(cursor) => feed.check_unpurged(stream, cursor.seq_id).map(|()| cursor.seq_id),
        None if feed.is_read_only() => Err(Error::NoCursor { stream, name: name.to_owned() }),
        None => Ok(feed.purge_point(stream)?.map_or(SeqId(0), |point| point.seq_id)),
    }
}
