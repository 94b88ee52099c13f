//! State shared by all request handlers, and helpers that run backend calls on the blocking thread pool.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use stratalog::ingest::Ingest;
use stratalog::internal::Cancellation;
use stratalog::{ErrorKind, SeqId};
use tokio::sync::{Notify, OwnedRwLockReadGuard, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::commits::CommitNotifier;
use crate::config::Config;
use crate::epochs::Epochs;
use crate::error::{RpcResult, internal};
use crate::limits::{Budget, CALL, CallResources};
use crate::locks::CollectionLocks;
use crate::telemetry::metrics::Metrics;

/// Batches up to this size are cheap enough to encode on an async worker thread.
pub(crate) const MAX_INLINE_RECORDS: usize = 256;

pub(crate) struct State {
    pub(crate) ingest: Ingest,
    pub(crate) config: Config,
    pub(crate) budget: Budget,
    /// Identifies this process.
    pub(crate) instance: String,
    pub(crate) commits: Arc<CommitNotifier>,
    /// A backend evaluates a condition optimistically and retries if another batch arrives first, which on a busy
    /// collection is nearly always. A conditional push therefore takes an exclusive lock, while others share it.
    pub(crate) push_locks: CollectionLocks,
    /// A failed write sets this, because nothing else shows that a database is out of space.
    pub(crate) is_database_full: AtomicBool,
    epochs: Epochs,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) readiness: Mutex<Readiness>,
    /// Signals that the log can no longer accept writes.
    pub(crate) log_failed: Notify,
    /// Signals that streaming calls must end.
    pub(crate) shutdown: CancellationToken,
}

impl State {
    pub(crate) fn new(ingest: Ingest, config: Config) -> stratalog::Result<Self> {
        let shutdown = CancellationToken::new();
        Ok(State {
            budget: Budget::new(&config.limits, shutdown.clone()),
            instance: uuid::Uuid::new_v4().simple().to_string(),
            commits: CommitNotifier::register(&ingest)?,
            push_locks: CollectionLocks::default(),
            is_database_full: AtomicBool::new(false),
            epochs: Epochs::default(),
            metrics: Arc::new(Metrics::new()),
            readiness: Mutex::new(Readiness::Starting),
            log_failed: Notify::new(),
            shutdown,
            ingest,
            config,
        })
    }

    pub(crate) fn note_if_database_full(&self, error: &stratalog::Error) {
        if matches!(error, stratalog::Error::DatabaseFull { .. }) {
            self.is_database_full.store(true, Ordering::Relaxed);
        }
    }

    /// Starts a shutdown if `error` means that the log must be reopened, and notes a full database.
    pub(crate) fn shut_down_if_fatal(&self, error: &stratalog::Error) {
        self.note_if_database_full(error);
        // Whether to serve a database's new log, or to restore the old one, is the operator's decision.
        if error.kind() == ErrorKind::Reopen && self.ingest.log().is_some() {
            self.log_failed.notify_one();
        }
    }

    /// Checks the epoch of a write to a log directory. Hold the guard until the write is committed or
    /// enqueued.
    pub(crate) async fn admit(
        &self,
        token: &Cancellation,
    ) -> stratalog::Result<Option<OwnedRwLockReadGuard<u64>>> {
        let Some(epoch) = token.epoch().filter(|_| self.ingest.log().is_some()) else { return Ok(None) };
        self.epochs.admit(epoch).await.map(Some)
    }

    /// Runs a metadata lookup: inline if the backend serves it from memory, otherwise on the blocking pool.
    pub(crate) async fn lookup<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&State) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        if self.ingest.admin().is_nonblocking() { call(self) } else { self.blocking(call).await }
    }

    /// Waits until the committed records up to `seq_id` are durable.
    ///
    /// Only errors and the acknowledgement of an append may precede a sync. A client may store any other position
    /// that it is told, which a power loss must not take back.
    pub(crate) async fn sync_through(self: &Arc<Self>, seq_id: SeqId) -> RpcResult<()> {
        if self.ingest.log().is_none_or(|log| log.durable() >= seq_id.min(log.committed())) {
            return Ok(());
        }
        self.blocking(move |state| Ok(state.ingest.admin().sync_through(seq_id)?)).await
    }

    /// Runs `handler`, and makes the state that it has seen durable. See [`sync_through`](Self::sync_through).
    pub(crate) fn durably<T>(&self, handler: impl FnOnce() -> RpcResult<T>) -> RpcResult<T> {
        let response = handler()?;
        self.ingest.admin().sync_through(SeqId::MAX)?;
        Ok(response)
    }

    /// Runs `call` on the blocking pool, and cancels it if the returned future is dropped.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&State) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        let guard = CancelOnDrop::default();
        self.blocking_with(guard.token(), call).await
    }

    /// Runs `call` on the blocking pool under `token`. Use this if `call` starts work that completes later.
    pub(crate) async fn blocking_with<T: Send + 'static>(
        self: &Arc<Self>,
        token: Cancellation,
        call: impl FnOnce(&State) -> RpcResult<T> + Send + 'static,
    ) -> RpcResult<T> {
        let state = Arc::clone(self);
        let resources = CallResources::current();
        let admitted = self.admit(&token).await?;
        let (tx, rx) = oneshot::channel();
        // Boxing avoids instantiating the runtime's task code for every closure.
        let task: Box<dyn FnOnce() + Send> = Box::new(move || {
            let _held = (admitted, resources);
            // The request may have ended while the task waited for a thread.
            let active = token.check().map_err(|error| Status::cancelled(error.to_string()).into());
            let _ = tx.send(active.and_then(|()| token.scope(|| call(&state))));
        });
        tokio::task::spawn_blocking(task).await.map_err(internal)?;
        rx.await.map_err(internal)?
    }
}

/// Indicates whether the service accepts writes, according to its latest check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    Starting,
    Ready,
    VolumeFull,
    BackendUnavailable,
    /// Another writer has the log. The service keeps running, because a supervisor's restart would take the log back.
    TakenOver,
    ShuttingDown,
}

impl Readiness {
    /// Returns whether to route requests here. On a full disk, consumers must get through in order to free space.
    pub(crate) fn is_serving(self) -> bool {
        matches!(self, Readiness::Ready | Readiness::VolumeFull)
    }

    /// Returns a description that is safe to show without authentication.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Readiness::Starting => "the backend has not accepted a write yet",
            Readiness::Ready => "ready",
            Readiness::VolumeFull => "the disk is full, or the log has reached max_disk_bytes",
            Readiness::BackendUnavailable => "the backend is not accepting writes",
            Readiness::TakenOver => {
                "the log's directory has two writers; restart this service only after the other has stopped"
            }
            Readiness::ShuttingDown => "the service is shutting down",
        }
    }
}

/// Cancels its token when dropped. The server drops a request's future when the deadline expires, the client
/// cancels the call, or the connection closes.
pub(crate) struct CancelOnDrop(Cancellation);

impl Default for CancelOnDrop {
    fn default() -> Self {
        let (deadline, epoch) = CALL.try_with(|call| *call).unwrap_or_default();
        CancelOnDrop(Cancellation::default().expiring_at(deadline).in_epoch(epoch))
    }
}

impl CancelOnDrop {
    pub(crate) fn token(&self) -> Cancellation {
        self.0.clone()
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Returns the current time in microseconds since the Unix epoch, the unit of record timestamps.
pub(crate) fn now_micros() -> i64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(elapsed.as_micros()).unwrap_or(i64::MAX)
}
