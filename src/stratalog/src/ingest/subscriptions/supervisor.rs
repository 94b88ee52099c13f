//! Finds the collections that have records, and subscribes to them.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use super::ConsumeAll;
use super::roster::{Failure, Member, Roster};
use crate::hub::Incarnation;
use crate::ingest::{Error, Ingest, Result};
use crate::sync::{Instant, Mutex};
use crate::telemetry::{self, event};
use crate::{
    CommitObserver, Delivery, Error as LogError, ErrorKind, Start, StreamId, StreamName, SubscribeOptions,
    Subscription, SubscriptionId,
};

/// The shortest interval at which a remote log is searched for new collections.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest interval, and the delay after a failure.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval as a multiple of the previous search's duration, which limits the load on the server.
const POLL_INTERVAL_FACTOR: u32 = 20;
/// The number of subscriptions that start at once, so that their new cursors share a sync.
const CONCURRENT_STARTS: usize = 16;

/// Keeps a subscription running for every collection that has records.
pub(super) struct Supervisor {
    pub(super) ingest: Ingest,
    pub(super) cursor: String,
    /// The subscription to [`StreamId::ALL`], which receives nothing. It creates the log-wide cursor and keeps other
    /// consumers from using it. Whatever ends it, such as a reset, ends all delivery.
    pub(super) anchor: Subscription,
    pub(super) roster: Arc<Roster>,
    options: SubscribeOptions,
    consume: ConsumeAll,
    next_search: Mutex<Search>,
    /// When to try again to start a collection's subscription.
    retries: Mutex<BTreeSet<(Instant, StreamId)>>,
}

/// When to search for collections with a backlog.
#[derive(Clone, Copy)]
enum Search {
    First,
    At(Instant),
    /// A local log reports every commit.
    Never,
}

impl Supervisor {
    pub(super) fn start(ingest: Ingest, options: SubscribeOptions, consume: ConsumeAll) -> Result<Arc<Self>> {
        let (cursor, mut options) = options.for_all_streams()?;
        ingest.0.hub.check_open()?;
        if ingest.feed().is_read_only() {
            return Err(LogError::ReadOnly.into());
        }
        let pool = ingest.feed().pool().or_shared()?;
        let roster = Arc::new(Roster::default());

        let mut anchor = SubscribeOptions::from(Start::cursor(&cursor)).delivery(Delivery::Threaded);
        if let Some(id) = options.take_id() {
            anchor = anchor.id(id);
        }
        let ended = on_drop(&roster, |roster| {
            roster.end(
                LogError::Invalid("the subscriptions have ended; call subscribe_all again".into()).into(),
            );
        });
        let anchor = ingest.subscribe(StreamId::ALL, anchor, move |_| {
            let _ = &ended;
            Ok(())
        })?;
        // A buffered log could otherwise lose the cursor in a power cut, while its consumer relies on it.
        ingest.feed().sync_through(ingest.feed().log_committed())?;

        // The observer comes before the first search, so that no commit falls between the two.
        ingest.admin().observe(Arc::downgrade(&(Arc::clone(&roster) as Arc<dyn CommitObserver>)))?;
        let next_search = Mutex::new(Search::First);
        let retries = Mutex::default();
        let supervisor =
            Arc::new(Supervisor { ingest, cursor, anchor, roster, options, consume, next_search, retries });
        let worker = Arc::clone(&supervisor);
        supervisor.roster.task.start(&pool, move || worker.run());
        supervisor.roster.task.notify();
        Ok(supervisor)
    }

    /// Ends all subscriptions, and waits for their callbacks.
    pub(super) fn stop(&self) {
        self.anchor.cancel();
        self.roster.end(LogError::Closed.into());
        self.cancel_members();
        self.roster.task.join();
        let members = self.roster.members();
        members.iter().flat_map(|member| &member.subscription).for_each(Subscription::stop);
        self.roster.clear();
        self.anchor.stop();
    }

    /// Prevents further callbacks. This does not wait, so that no collection continues while another finishes.
    fn cancel_members(&self) {
        let members = self.roster.members();
        members.iter().flat_map(|member| &member.subscription).for_each(Subscription::cancel);
    }

    /// Does the work that is due, and returns the delay until there is more.
    fn run(&self) -> Option<Duration> {
        let result = self.search().and_then(|()| self.visit_queued());
        if self.roster.check_running().is_err() {
            self.anchor.cancel();
            self.cancel_members();
            return None;
        }
        if let Err(error) = result {
            telemetry::report_background_error("search for collections", &error);
            return Some(MAX_POLL_INTERVAL);
        }
        let next_retry = self.retries.lock().first().map(|(time, _)| *time);
        let next_search = if let Search::At(time) = *self.next_search.lock() { Some(time) } else { None };
        let next = next_retry.into_iter().chain(next_search).min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    /// Queues the collections that have a backlog and no member, if a search is due, and those to retry.
    fn search(&self) -> Result<()> {
        self.roster.check_running()?;
        let start = Instant::now();
        let due: Vec<_> = self.retries.lock().extract_if(.., |(time, _)| *time <= start).collect();
        due.into_iter().for_each(|(_, id)| self.roster.request_visit(id));
        let search = *self.next_search.lock();
        match search {
            Search::First => {}
            Search::At(time) if time <= start => {}
            Search::At(_) | Search::Never => return Ok(()),
        }
        for backlog in self.ingest.backlogs(&self.cursor, 1)? {
            self.roster.discover(backlog.stream);
        }
        let interval = (start.elapsed() * POLL_INTERVAL_FACTOR).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        if matches!(search, Search::First) {
            self.discover_unfinished()?;
        }
        *self.next_search.lock() =
            if self.ingest.log().is_some() { Search::Never } else { Search::At(Instant::now() + interval) };
        Ok(())
    }

    /// Queues the collections that need a subscription although they may have no backlog: an earlier run has consumed
    /// records without purging them, or retention has purged some that it has not consumed.
    fn discover_unfinished(&self) -> Result<()> {
        let cursors = self.ingest.status()?.cursors.into_iter().filter(|cursor| cursor.name == self.cursor);
        let consumed: HashMap<_, _> = cursors.map(|cursor| (cursor.stream, cursor.log_offset)).collect();
        for info in self.ingest.collections()? {
            let unpurged = info.status.log_offsets;
            let is_overrun = consumed.get(&info.id).is_some_and(|consumed| consumed.next() < unpurged.start);
            if is_overrun || self.options.purges() && !unpurged.is_empty() {
                self.roster.discover(info.id);
            }
        }
        Ok(())
    }

    /// Visits the queued collections, several at a time.
    fn visit_queued(&self) -> Result<()> {
        loop {
            let ids = self.roster.take_visits(CONCURRENT_STARTS);
            let Some((&first, others)) = ids.split_first() else { return Ok(()) };
            thread::scope(|scope| {
                for &id in others {
                    if thread::Builder::new().spawn_scoped(scope, move || self.visit(id)).is_err() {
                        self.visit(id);
                    }
                }
                self.visit(first);
            });
        }
    }

    /// Drops the member of a deleted collection, and starts a subscription if the collection needs one.
    fn visit(&self, id: StreamId) {
        let feed = self.ingest.feed();
        match self.roster.member(id).as_deref() {
            None => self.replace(id, 0),
            Some(member) if member.is_deleted(feed) => match &member.subscription {
                // Waiting for a running callback would delay other collections. Its end leads to another visit.
                Ok(subscription) if !self.roster.is_inactive(id) => subscription.cancel(),
                subscription => {
                    subscription.iter().for_each(Subscription::stop);
                    self.replace(id, 0);
                }
            },
            Some(Member { subscription: Err(Failure { attempts, retry_at: Some(time), .. }), .. })
                if *time <= Instant::now() =>
            {
                self.replace(id, *attempts);
            }
            Some(_) => {}
        }
    }

    /// Gives a collection a new member, or none if it does not exist. `failures` earlier attempts have failed.
    fn replace(&self, id: StreamId, failures: u32) {
        // From now on, a commit leads to another visit.
        self.roster.remove_member(id);
        let watch = self.ingest.watch(id);
        let incarnation = Incarnation::current(self.ingest.feed(), id);
        let found =
            watch.as_ref().map_err(Error::clone).and_then(|_| self.ingest.admin().find_collection(id));
        let (collection, result) = match found {
            Ok(Some(collection)) => (collection.clone(), self.subscribe(collection)),
            Ok(None) => {
                // If the cursor remains, it only duplicates the log-wide one.
                let _ = self.remove_stray_cursor(id);
                return self.roster.forget(id);
            }
            Err(error) => (id.into(), Err(error)),
        };
        let subscription = result.map_err(|error| self.record_failure(&collection, error, failures + 1));
        self.roster.add_member(Member { collection, incarnation, subscription });
    }

    /// Removes the cursor that a subscription has created again by starting while its collection was being deleted.
    fn remove_stray_cursor(&self, id: StreamId) -> Result<()> {
        let cursor = self.ingest.collection(id).cursor(&self.cursor);
        // The cursor is read first, because a new fork brings its own. No fork can be created while one exists.
        if cursor.get()?.is_some() && self.ingest.admin().find_collection(id)?.is_none() {
            cursor.remove()?;
        }
        Ok(())
    }

    fn subscribe(&self, collection: StreamName) -> Result<Subscription> {
        // A cursor that is created after the log-wide one was retired would hold back purges unnoticed.
        if self.ingest.admin().cursor_state(StreamId::ALL, &self.cursor)?.cursor.is_none() {
            let error = Error::from(LogError::cursor_reset(StreamId::ALL, &self.cursor));
            self.roster.end(error.clone());
            return Err(error);
        }
        let id = collection.id();
        let options = self.options.clone().id(self.id_of(&collection));
        let consume = Arc::clone(&self.consume);
        let ended = on_drop(&self.roster, move |roster| roster.deactivate(id));
        self.roster.activate(id);
        self.ingest.subscribe(collection.clone(), options, move |entries| {
            let _ = &ended;
            consume(&collection, entries)
        })
    }

    fn id_of(&self, collection: &StreamName) -> SubscriptionId {
        format!("{}/{}", self.anchor.id(), collection.id()).into()
    }

    /// Reports that a subscription did not start, and schedules another attempt if that can help.
    fn record_failure(&self, collection: &StreamName, error: Error, attempts: u32) -> Failure {
        let id = self.id_of(collection);
        let is_retired = matches!(error, Error::Log(LogError::CursorReset { .. }));
        if is_retired || matches!(error.kind(), ErrorKind::Skip | ErrorKind::Repair) {
            self.options.report_stop(&id, collection, &error.to_string());
            return Failure { error, attempts, retry_at: None };
        }
        telemetry::subscription_failures(1);
        if attempts.is_power_of_two() && self.roster.check_running().is_ok() {
            event!(
                WARN,
                "a subscription failed to start",
                subscription = id,
                stream = collection,
                error = error
            );
        }
        let retry_at = Instant::now() + self.options.backoff(attempts);
        self.retries.lock().insert((retry_at, collection.id()));
        Failure { error, attempts, retry_at: Some(retry_at) }
    }
}

/// Returns a value that calls `action` when it is dropped. A callback that owns it thereby reports the end of its
/// subscription.
fn on_drop<F: Fn(&Roster) + Send + 'static>(roster: &Arc<Roster>, action: F) -> impl Send + use<F> {
    struct Guard<F: Fn(&Roster)>(Weak<Roster>, F);

    impl<F: Fn(&Roster)> Drop for Guard<F> {
        fn drop(&mut self) {
            if let Some(roster) = self.0.upgrade() {
                self.1(&roster);
            }
        }
    }

    Guard(Arc::downgrade(roster), action)
}
