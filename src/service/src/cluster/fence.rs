//! Prepares a collection for writes, so that Chroma will read them.
//!
//! A running compaction may have read records that the log has since lost, and would move the position past the new
//! ones at the same offsets. Chroma accepts a compaction only for the version of the collection from which it began,
//! so a *fence* raises that version before a write is acknowledged. A fence holds for one *history*, which is a period
//! in which the log cannot have gone back.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use stratalog::{Appended, StreamId};
use tokio::sync::Semaphore;
use tonic::{Code, Status};
use tracing::warn;

use super::markers::View;
use super::reconcile::Reconciler;
use super::tasks::Tasks;
use super::{status, sysdb};
use crate::chroma::Collection;
use crate::error::{RpcError, RpcResult};
use crate::state::State;
use crate::throttle::Throttle;

const MAX_ATTEMPTS: usize = 4;
/// After a restart, every collection needs a fence. Only this many run at once, so that none times out between its two calls.
const MAX_CONCURRENT: usize = sysdb::MAX_CALLS / 2;
/// A lookup in a database occupies a thread, and the other calls need their half of tokio's 512.
const MAX_LOOKUPS: usize = 256;
/// The number of unregistered collections to remember.
const MAX_UNREGISTERED: usize = 100_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Registration {
    Registered,
    Unregistered,
}

/// The state in which a fence began.
struct Begun {
    history: Option<String>,
    version: i32,
}

/// Fences collections before their first write in each history.
pub(super) struct Fences {
    state: Arc<State>,
    reconciler: Arc<Reconciler>,
    tasks: Tasks<StreamId, RpcResult<Registration>>,
    permits: Semaphore,
    lookups: Arc<Semaphore>,
    /// Any later version completes an unfinished fence. Pushes that keep failing therefore do not keep raising the
    /// version, which would fail every compaction.
    unfinished: Mutex<HashMap<StreamId, Begun>>,
    /// The collections that are not Chroma's, each with the history in which that was found out.
    unregistered: Mutex<HashMap<StreamId, Option<String>>>,
    warnings: Throttle,
}

impl Fences {
    pub(super) fn new(reconciler: Arc<Reconciler>) -> Self {
        Fences {
            state: Arc::clone(&reconciler.state),
            tasks: Tasks::new(reconciler.state.shutdown.clone()),
            permits: Semaphore::new(MAX_CONCURRENT),
            lookups: Arc::new(Semaphore::new(MAX_LOOKUPS)),
            unfinished: Mutex::default(),
            unregistered: Mutex::default(),
            warnings: Throttle::default(),
            reconciler,
        }
    }

    /// Returns the state of a collection, once it agrees with Chroma's position and has been fenced.
    pub(super) async fn prepare(self: &Arc<Self>, id: StreamId) -> RpcResult<View> {
        let view = self.read(id).await?;
        self.prepare_from(view).await?.ok_or_else(|| status::unregistered(id).into())
    }

    /// Works like [`prepare`](Self::prepare), but returns `None` for a collection that is not Chroma's.
    ///
    /// The log alone cannot tell, because it may have gone back to a time before Chroma created the collection.
    pub(super) async fn prepare_if_chromas(self: &Arc<Self>, id: StreamId) -> RpcResult<Option<View>> {
        let view = self.read(id).await?;
        let is_owned = view.markers.is_owned();
        if !is_owned && self.unregistered.lock().get(&id) == Some(&view.history) {
            return Ok(None);
        }
        match self.prepare_from(view).await? {
            None if is_owned => Err(status::unregistered(id).into()),
            prepared => Ok(prepared),
        }
    }

    /// Prepares the collection of `view`. Returns its new state, or `None` if it is not registered.
    async fn prepare_from(self: &Arc<Self>, mut view: View) -> RpcResult<Option<View>> {
        let id = view.id;
        for _ in 0..MAX_ATTEMPTS {
            if self.is_prepared(&view) {
                return Ok(Some(view));
            }
            let work = Box::pin(Arc::clone(self).run(view));
            let Some(result) = self.tasks.run(id, work).await else {
                self.state.metrics.record_failed_fence();
                return Err(status::try_again(
                    "too many collections are waiting for chroma_sysdb, or the service is stopping",
                )
                .into());
            };
            if result? == Registration::Unregistered {
                return Ok(None);
            }
            // The log may have gone back meanwhile.
            view = self.read(id).await?;
        }
        Err(status::keeps_changing().into())
    }

    fn is_prepared(&self, view: &View) -> bool {
        self.reconciler.checked.touch(view.id)
            && view.is_fenced(&self.state.instance)
            && view.markers.is_owned()
            && view.markers.refusal().is_none()
            && view.lost().is_empty()
    }

    /// Runs one fence once it has a permit, and counts its failure even if no push is waiting any more.
    async fn run(self: Arc<Self>, before: View) -> RpcResult<Registration> {
        let id = before.id;
        let _permit = self.permits.acquire().await;
        let result = self.check_and_fence(before).await;
        if let Err(RpcError::Status(status)) = &result
            && status.code() == Code::Unavailable
        {
            self.state.metrics.record_failed_fence();
            if let Some(suppressed) = self.warnings.admit() {
                warn!(suppressed, "collection {id} rejects pushes until it is fenced: {}", status.message());
            }
        }
        result
    }

    /// Checks a collection, and fences it unless that has been done in the history of `before`.
    async fn check_and_fence(&self, before: View) -> RpcResult<Registration> {
        let id = before.id;
        let Some((_, collection)) = self.reconciler.check(id).await? else {
            self.note_unregistered(before);
            return Ok(Registration::Unregistered);
        };
        self.unregistered.lock().remove(&id);

        let is_needed = |view: &View| view.history == before.history && !view.is_fenced(&self.state.instance);
        if is_needed(&self.read(id).await?) {
            if collection.version <= self.begin(&before, collection.version) {
                self.raise_version(id, collection).await?;
            }
            // The collection has a new end if a compaction has won the race.
            let view = self.read(id).await?;
            if is_needed(&view) {
                self.state
                    .blocking(move |state| Ok(view.set_fenced(&state.ingest, &state.instance)?))
                    .await?;
            }
        }
        self.unfinished.lock().remove(&id);
        Ok(Registration::Registered)
    }

    fn note_unregistered(&self, view: View) {
        let mut unregistered = self.unregistered.lock();
        if unregistered.len() >= MAX_UNREGISTERED {
            unregistered.clear();
        }
        unregistered.insert(view.id, view.history);
    }

    /// Begins a fence at `version`, unless one has begun in the history of `view`. Returns the version to exceed.
    fn begin(&self, view: &View, version: i32) -> i32 {
        let mut unfinished = self.unfinished.lock();
        match unfinished.get(&view.id) {
            Some(begun) if begun.history == view.history => begun.version,
            _ => {
                unfinished.insert(view.id, Begun { history: view.history.clone(), version });
                version
            }
        }
    }

    /// Makes the compactions fail that began at the version of `collection`, or before.
    async fn raise_version(&self, id: StreamId, collection: Collection) -> RpcResult<()> {
        let version = collection.version;
        let Err(error) = self.reconciler.sysdb()?.raise_version(collection).await else { return Ok(()) };
        if error.code() == Code::FailedPrecondition {
            return Err(status::unregistered(id).into());
        }
        // A compaction that has won the race has raised the version too, but may have moved the position.
        if let Ok(Some((_, newer))) = self.reconciler.check(id).await
            && newer.version > version
        {
            return Ok(());
        }
        let message = format!("cannot fence collection {id} at chroma_sysdb: {}", sysdb::describe(&error));
        Err(status::try_again(message).into())
    }

    /// Fails if Chroma may never read a batch, because the database was restored after the collection was prepared.
    ///
    /// An append outlasts an outage of the database, and a compaction can pass it until the collection is fenced again.
    pub(super) async fn confirm(
        self: &Arc<Self>,
        id: StreamId,
        batch: Appended,
        history: String,
    ) -> Result<(), Status> {
        let reason = match self.will_be_read(id, batch, history).await {
            Ok(true) => return Ok(()),
            Ok(false) => "the database may have been restored meanwhile".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(Status::internal(format!("the outcome of the push is unknown: {reason}")))
    }

    async fn will_be_read(
        self: &Arc<Self>,
        id: StreamId,
        batch: Appended,
        history: String,
    ) -> RpcResult<bool> {
        if self.read(id).await?.history == Some(history) {
            return Ok(true);
        }
        self.prepare(id).await?;
        let Some((progress, _)) = self.reconciler.check(id).await? else { return Ok(false) };
        let first = batch.first_log_offset;
        let stored =
            self.state.lookup(move |state| Ok(state.ingest.collection(id).seq_id_at(first)?)).await?;
        Ok(progress.position < first && stored == Some(batch.first_seq_id))
    }

    async fn read(&self, id: StreamId) -> RpcResult<View> {
        let permit = Arc::clone(&self.lookups).acquire_owned().await;
        let read = move |state: &State| {
            let _permit = permit;
            Ok(View::read(&state.ingest, id)?)
        };
        self.state.lookup(read).await
    }
}
