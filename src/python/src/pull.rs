//! Pull-based reading of a collection.

use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use stratalog::{Error as LogError, PullOptions, SeqId, Start, StreamName, ingest};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::errors::{exception, invalid_argument};
use crate::follower::Follower;
use crate::handle::Handle;
use crate::pending::Pending;
use crate::process::ProcessLocal;
use crate::records::Records;

/// Reads a collection in batches, first existing records and then new ones.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Pull(ProcessLocal<Reader>);

struct Reader {
    /// This is `None` once the reader has been stopped. A call that has been cancelled may still be using the state.
    state: std::sync::Mutex<Option<Arc<Mutex<ReaderState>>>>,
    /// The state owns the follower, if there is one.
    follower: Weak<Follower>,
    handle: Arc<Handle>,
}

impl Reader {
    /// Ends the reader. If it advances a cursor, this returns what the last save needs: the follower, and the state,
    /// whose lease keeps the save from undoing a rollback.
    fn end(&self) -> Option<(Arc<Follower>, Arc<Mutex<ReaderState>>)> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner).take()?;
        Some((self.follower.upgrade()?, state))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let Some((follower, lease)) = self.end() {
            self.handle.followers.stop(&follower, lease);
        }
    }
}

struct ReaderState {
    pull: ingest::Pull,
    /// Set if the reader advances a cursor.
    follower: Option<Arc<Follower>>,
    /// The end of the last batch, which counts as consumed once the next one is requested.
    returned: Option<SeqId>,
}

impl ReaderState {
    /// Returns the next batch without waiting.
    fn try_next(&mut self) -> ingest::Result<Records> {
        let Some(follower) = self.follower.clone() else { return self.read() };
        if let Some(returned) = self.returned {
            follower.consume(returned).map_err(|error| self.explain(error))?;
        }
        let result = self.read();
        self.returned = result.as_ref().ok().and_then(|records| Some(records.0.last()?.seq_id));
        match result {
            _ if self.returned.is_some() => {}
            Ok(_) => follower.save().map_err(|error| self.explain(error))?,
            // The reader may not report its error twice, whereas a failed save is repeated.
            Err(_) => _ = follower.save(),
        }
        result
    }

    fn read(&mut self) -> ingest::Result<Records> {
        self.pull.next_batch(Duration::ZERO).map(Records)
    }

    /// Replaces the error of a save if the collection was deleted, which only the reader can tell.
    fn explain(&self, error: ingest::Error) -> ingest::Error {
        match error {
            ingest::Error::Log(LogError::CursorReset { .. }) => {
                self.pull.check_not_deleted().err().unwrap_or(error)
            }
            error => error,
        }
    }
}

/// The records that a [`Pull`] reads.
pub(crate) struct Range {
    pub(crate) stream: StreamName,
    pub(crate) start: Start,
    pub(crate) end: Option<u64>,
    pub(crate) max_records: usize,
    pub(crate) allow_unsynced: bool,
}

impl Range {
    pub(crate) fn open(self, handle: &Handle) -> ingest::Result<ingest::Pull> {
        let Range { stream, start, end, max_records, allow_unsynced } = self;
        if matches!(start, Start::Cursor(_)) {
            handle.followers.save(Some(stream.id()));
        }
        let options = PullOptions::new().start(start).end(end.map(SeqId)).max_batch_records(max_records);
        handle
            .ingest
            .collection(stream)
            .pull(options.allow_unsynced(allow_unsynced).on_report(crate::callback::report))
    }
}

impl Pull {
    pub(crate) fn new(pull: ingest::Pull, follower: Option<Arc<Follower>>, handle: Arc<Handle>) -> Self {
        Pull(ProcessLocal::new(Reader {
            follower: follower.as_ref().map(Arc::downgrade).unwrap_or_default(),
            state: Some(Arc::new(Mutex::new(ReaderState { pull, follower, returned: None }))).into(),
            handle,
        }))
    }

    /// Opens a reader without blocking. If it reads only new records, it sees all later asynchronous appends.
    pub(crate) fn open_async(
        py: Python<'_>,
        handle: Arc<Handle>,
        mut range: Range,
        advance_cursor: Option<bool>,
    ) -> PyResult<Pending> {
        let is_read_only = handle.ingest.log().is_some() && !handle.ingest.admin().is_nonblocking();
        let cursor = match (&range.start, advance_cursor) {
            (_, Some(false)) => None,
            (Start::Cursor(name), _) if is_read_only => {
                return Err(invalid_argument(format!(
                    "cannot advance cursor {name:?} of a read-only log; to start from it without moving it, pass \
                     advance_cursor=False"
                )));
            }
            (Start::Cursor(name), _) => Some(handle.ingest.collection(&range.stream).cursor(name)),
            (_, Some(true)) => {
                return Err(invalid_argument("advance_cursor requires starting from a cursor"));
            }
            (_, None) => None,
        };
        let follower = cursor.map(|cursor| handle.followers.add(range.stream.clone(), cursor));
        if range.start == Start::Now
            && let Some(log) = handle.ingest.log().filter(|_| handle.ingest.admin().is_nonblocking())
        {
            range.start = Start::After(py.detach(|| log.committed()));
        }
        let is_now = range.start == Start::Now;
        let opener = Arc::clone(&handle);
        let open = move || opener.refresh().and_then(|()| range.open(&opener));
        Ok(if is_now {
            let opened = handle.ingest.admin().in_order(Box::new(open)).map_err(exception)?;
            Pending::new(async move { Ok(Pull::new(opened.await.map_err(exception)?, follower, handle)) })
        } else {
            let opened = handle.reads.run(open);
            Pending::new(async move { Ok(Pull::new(opened.await?.map_err(exception)?, follower, handle)) })
        })
    }

    fn lock(&self) -> PyResult<(OwnedMutexGuard<ReaderState>, &Arc<Handle>)> {
        let Reader { state, handle, .. } = self.0.get()?;
        let state = state.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let state = state.ok_or_else(|| PyRuntimeError::new_err("the reader has been stopped"))?;
        let busy = |_| PyRuntimeError::new_err("the reader is in use by another call");
        Ok((state.try_lock_owned().map_err(busy)?, handle))
    }
}

#[pymethods]
impl Pull {
    /// Returns the next batch without waiting. It is empty if no records are available.
    fn try_next(&self, py: Python<'_>) -> PyResult<Records> {
        let (mut state, handle) = self.lock()?;
        handle.run(py, move |_| state.try_next())
    }

    /// Ends the reader and saves its cursor, or logs why it could not.
    fn stop(&self, py: Python<'_>) -> PyResult<Pending> {
        let reader = self.0.get()?;
        let last_save = py.detach(|| reader.end());
        let handle = Arc::clone(&reader.handle);
        Ok(Pending::new(async move {
            if let Some((follower, lease)) = last_save {
                handle.followers.stop_async(follower, lease, &handle.reads).await;
            }
            Ok(())
        }))
    }

    /// Waits for the next batch. It is empty at the end of the range. Cancelling the result may lose a batch.
    fn next(&self) -> PyResult<Pending> {
        let (mut state, handle) = self.lock()?;
        let reads = handle.reads.clone();
        Ok(Pending::new(async move {
            loop {
                let result;
                (result, state) = reads.run(move || (state.try_next(), state)).await?;
                let records = result.map_err(exception)?;
                if !records.0.is_empty() || state.pull.is_finished() {
                    return Ok(records);
                }
                state.pull.readable().await;
            }
        }))
    }
}
