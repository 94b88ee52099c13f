//! A feed whose process is paused in a call to its store, and loses the lease meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use stratalog::ingest::{Feed, FeedOptions, Ingest};
use stratalog::internal::CursorUpdate;
use stratalog::{SeqId, StreamId};
use testkit::store::{MemoryStore, Point};
use testkit::{TIMEOUT, wait_until};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    Paused,
    Resumed,
}

/// The paused process. Dropping it lets it finish its call, and then ends it.
pub(crate) struct Process {
    pub(crate) feed: Feed,
    ingest: Ingest,
    phase: Arc<(Mutex<Phase>, Condvar)>,
    writes: Arc<Mutex<BTreeSet<StreamId>>>,
}

impl Process {
    /// Starts a feed on its own connection to `store`, which is paused at the first point for which `is_due` holds.
    pub(crate) fn start(
        ingest: Ingest,
        store: &MemoryStore,
        options: FeedOptions,
        is_due: impl Fn(&MemoryStore, Point, StreamId) -> bool + Send + Sync + 'static,
    ) -> Process {
        let phase = Arc::new((Mutex::new(Phase::Running), Condvar::new()));
        let writes = Arc::new(Mutex::new(BTreeSet::new()));
        let (shared, shared_writes) = (Arc::clone(&phase), Arc::clone(&writes));
        let connection = store.connect();
        connection.set_hook(move |store, point, id| {
            let is_due = is_due(store, point, id);
            let mut phase = shared.0.lock();
            if is_due && *phase == Phase::Running {
                *phase = Phase::Paused;
            }
            if *phase == Phase::Paused && matches!(point, Point::Write | Point::Midway | Point::Erase) {
                shared_writes.lock().insert(id);
            }
            shared.1.wait_while_for(&mut phase, |phase| *phase == Phase::Paused, TIMEOUT);
            Ok(())
        });
        let feed = ingest.feed(connection, options.lease_timeout(Duration::from_secs(1))).unwrap();
        Process { feed, ingest, phase, writes }
    }

    pub(crate) fn is_paused(&self) -> bool {
        *self.phase.0.lock() == Phase::Paused
    }

    /// Returns the collections that the process was changing when it was paused. Each of its threads can have one.
    pub(crate) fn unfinished_writes(&self) -> BTreeSet<StreamId> {
        self.writes.lock().clone()
    }

    /// Takes the lease away, as a successor does once it has timed out. The process then starts no other call.
    pub(crate) fn lose_lease(&self, cursor: &str) {
        let (admin, lease) = (self.ingest.admin(), StreamId::lease_of(cursor));
        let take = || {
            let generation = admin.cursor_state(lease, "holder").unwrap().generation;
            // The holder's renewals contend with this.
            drop(admin.update_cursor(lease, "holder", CursorUpdate::Rollback(SeqId(0)), generation));
        };
        wait_until("the process has lost the lease", || {
            take();
            self.feed.is_standby()
        });
        self.feed.cancel();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        *self.phase.0.lock() = Phase::Resumed;
        self.phase.1.notify_all();
        self.feed.unsubscribe();
    }
}
