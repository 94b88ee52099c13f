//! The native handle to an open log.

use std::path::PathBuf;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use stratalog::ingest::{Consumer as _, Error, Ingest, Producer as _};
use stratalog::storage::DiskStorage;
use stratalog::{
    Appended, Error as LogError, Log, LogOffset, PullOptions, SeqId, Start, StreamId, SubscriptionId,
};

use crate::batch::Batch;
use crate::errors::{exception, invalid_argument, unexpected_value};
use crate::pending::Pending;
use crate::process::ProcessLocal;
use crate::pull::Pull;
use crate::read::Reader;
use crate::{callback, options};

/// An open log and its subscriptions. `stratalog.Log` and `stratalog.Ingest` both wrap this class.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Store(ProcessLocal<Ingest>);

/// A cursor's name, SeqId and log offset.
type CursorTuple = (String, u64, u64);

#[pymethods]
impl Store {
    /// Opens the log in `directory`, or an in-memory log if it is `None`.
    #[staticmethod]
    fn open(
        py: Python<'_>,
        directory: Option<PathBuf>,
        read_only: bool,
        kwargs: &Bound<'_, PyDict>,
    ) -> PyResult<Store> {
        let options = options::for_local(kwargs)?;
        let open = || match (directory, read_only) {
            (Some(directory), false) => options.open(directory),
            (Some(directory), true) => options.wrap(stratalog::Log::open_read_only(directory)?),
            (None, _) => options.ephemeral(),
        };
        let ingest = py.detach(open).map_err(exception)?;
        Ok(Store(ProcessLocal::new(ingest)))
    }

    /// Connects to a log service, or to a log in PostgreSQL.
    #[staticmethod]
    fn connect(py: Python<'_>, address: &str, kwargs: &Bound<'_, PyDict>) -> PyResult<Store> {
        #[cfg(feature = "postgres")]
        if stratalog_postgres::is_address(address) {
            let options = options::for_postgres(kwargs)?;
            let ingest = py.detach(|| options.connect(address)).map_err(exception)?;
            return Ok(Store(ProcessLocal::new(ingest)));
        }
        let options = options::for_service(kwargs)?;
        let ingest = py.detach(|| options.connect(address)).map_err(exception)?;
        Ok(Store(ProcessLocal::new(ingest)))
    }

    /// Returns the address of a log in PostgreSQL without credentials, or `None` for any other log.
    fn database_address(&self) -> PyResult<Option<String>> {
        let address = self.get()?.address();
        Ok(address.contains("postgres://").then(|| address.to_owned()))
    }

    /// Appends a batch and returns its first SeqId, first log offset and record count.
    #[pyo3(signature = (stream, batch, producer=None, next_offset=None))]
    fn append(
        &self,
        py: Python<'_>,
        stream: &Bound<'_, PyAny>,
        batch: &Bound<'_, Batch>,
        producer: Option<(u128, u64)>,
        next_offset: Option<u64>,
    ) -> PyResult<(u64, u64, u64)> {
        let ingest = self.get()?;
        let options = options::for_submit(producer, next_offset);
        let (stream, batch) = (self.register_stream(stream)?, &batch.get().0);
        let submit = || ingest.submit_batch(stream, batch, &options);
        Ok(appended_tuple(&callback::detach_interruptible(py, submit)?.map_err(exception)?))
    }

    /// Starts an append without waiting for it to commit. Fails if the write queue is full.
    #[pyo3(signature = (stream, batch, producer=None, next_offset=None))]
    fn submit(
        &self,
        py: Python<'_>,
        stream: &Bound<'_, PyAny>,
        batch: &Bound<'_, Batch>,
        producer: Option<(u128, u64)>,
        next_offset: Option<u64>,
    ) -> PyResult<Pending> {
        let ingest = self.get()?;
        let options = options::for_submit(producer, next_offset).fail_if_full();
        let (stream, batch) = (self.register_stream(stream)?, &batch.get().0);
        let submit = || ingest.submit_batch_async(stream, batch, &options);
        let pending = py.detach(submit).map_err(exception)?;
        Ok(Pending::new(async move {
            let appended = appended_tuple(&pending.await.map_err(exception)?);
            Python::attach(|py| Ok(appended.into_pyobject(py)?.into_any().unbind()))
        }))
    }

    /// Opens a reader for the raw records of one stream, or of all streams.
    fn read(
        &self,
        py: Python<'_>,
        stream: Option<&Bound<'_, PyAny>>,
        start: u64,
        end: Option<u64>,
    ) -> PyResult<Reader> {
        let log = self.log()?;
        let stream = stream.map(stream_id).transpose()?;
        py.detach(|| Reader::open(log, stream, start, end)).map_err(exception)
    }

    /// Opens a reader for the decoded records of a collection.
    fn pull(
        &self,
        py: Python<'_>,
        stream: &Bound<'_, PyAny>,
        start: &Bound<'_, PyAny>,
        end: Option<u64>,
        max_records: usize,
    ) -> PyResult<Pull> {
        let ingest = self.get()?;
        let (stream, mut start) = (stream_id(stream)?, options::start(start)?);
        let pull = || {
            if start == Start::After(SeqId(0)) {
                // Reading from the beginning skips purged records instead of failing.
                let purged = ingest.collection(stream)?.purged;
                start = Start::After(purged.map_or(SeqId(0), |point| point.seq_id));
            }
            let options = PullOptions::new().start(start).end(end.map(SeqId)).max_batch_records(max_records);
            ingest.pull(stream, options)
        };
        py.detach(pull).map(Pull::new).map_err(exception)
    }

    /// Subscribes `function` to a collection and returns the subscription ID.
    fn subscribe(
        &self,
        py: Python<'_>,
        stream: &Bound<'_, PyAny>,
        function: Py<PyAny>,
        kwargs: &Bound<'_, PyDict>,
    ) -> PyResult<String> {
        let ingest = self.get()?;
        let (stream, options) = (stream_id(stream)?, options::for_subscription(kwargs)?);
        let consume = callback::wrap(function);
        let id = callback::detach_interruptible(py, || ingest.subscribe(stream, options, consume))?
            .map_err(exception)?;
        Ok(id.to_string())
    }

    /// Blocks until the stream's inline subscriptions have been called with every committed record.
    fn deliver(&self, py: Python<'_>, stream: &Bound<'_, PyAny>) -> PyResult<()> {
        let (ingest, stream) = (self.get()?, stream_id(stream)?);
        callback::detach_interruptible(py, || ingest.deliver(stream))?.map_err(exception)
    }

    /// Returns whether the subscription consumed its records through `seq_id` within `seconds`.
    fn wait_for(&self, py: Python<'_>, id: &str, seq_id: u64, seconds: f64) -> PyResult<bool> {
        let (ingest, timeout) = (self.get()?, options::duration("timeout", seconds)?);
        py.detach(|| ingest.wait_for(&id.into(), SeqId(seq_id), Some(timeout))).map_err(exception)
    }

    /// Returns the SeqIds of the stream's purge point and newest record, and its next log offset.
    fn positions(&self, stream: &Bound<'_, PyAny>) -> PyResult<(u64, u64, u64)> {
        let status = self.with_stream(stream, Ingest::collection)?;
        let purged = status.purged.map_or(0, |point| point.seq_id.0);
        Ok((purged, status.newest_seq_id.0, status.log_offsets.end.0))
    }

    fn unsubscribe(&self, py: Python<'_>, id: &str) -> PyResult<()> {
        let ingest = self.get()?;
        py.detach(|| ingest.unsubscribe(&SubscriptionId::from(id))).map_err(exception)
    }

    fn committed(&self, py: Python<'_>) -> PyResult<u64> {
        let ingest = self.get()?;
        match ingest.log() {
            Some(log) => Ok(log.committed().0),
            None => Ok(py.detach(|| ingest.status()).map_err(exception)?.newest_seq_id.0),
        }
    }

    /// Returns the log's ID and, for a restored snapshot, the source log's ID and their last common SeqId.
    fn identity(&self, py: Python<'_>) -> PyResult<(String, Option<String>, u64)> {
        let ingest = self.get()?;
        let status = py.detach(|| ingest.status()).map_err(exception)?;
        let (source_id, last_common) = status.copy_of.unzip();
        Ok((status.log_id, source_id, last_common.map_or(0, |seq_id| seq_id.0)))
    }

    fn advance_cursor(&self, stream: &Bound<'_, PyAny>, name: &str, seq_id: u64) -> PyResult<CursorTuple> {
        self.with_stream(stream, |ingest, id| ingest.advance_cursor(id, name, SeqId(seq_id)))
            .map(cursor_tuple)
    }

    fn rollback_cursor(&self, stream: &Bound<'_, PyAny>, name: &str, seq_id: u64) -> PyResult<CursorTuple> {
        self.with_stream(stream, |ingest, id| ingest.rollback_cursor(id, name, SeqId(seq_id)))
            .map(cursor_tuple)
    }

    fn drop_cursor(&self, stream: &Bound<'_, PyAny>, name: &str) -> PyResult<bool> {
        self.with_stream(stream, |ingest, id| ingest.drop_cursor(id, name))
    }

    /// Returns the named cursor, or raises `CursorNotFoundError`.
    fn cursor(&self, stream: &Bound<'_, PyAny>, name: &str) -> PyResult<CursorTuple> {
        let cursor = self.cursors(stream)?.into_iter().find(|cursor| cursor.0 == name);
        let stream = stream_id(stream)?;
        cursor.ok_or_else(|| exception(LogError::CursorNotFound { stream, name: name.to_owned() }))
    }

    fn cursors(&self, stream: &Bound<'_, PyAny>) -> PyResult<Vec<CursorTuple>> {
        Ok(self.with_stream(stream, Ingest::cursors)?.into_iter().map(cursor_tuple).collect())
    }

    fn backlog(&self, stream: &Bound<'_, PyAny>, name: &str) -> PyResult<u64> {
        self.with_stream(stream, |ingest, id| ingest.backlog(id, name))
    }

    /// Purges through `upto`, or through the slowest cursor, and returns the SeqId of the purge point.
    fn purge(&self, stream: &Bound<'_, PyAny>, upto: Option<u64>) -> PyResult<Option<u64>> {
        let point = self.with_stream(stream, |ingest, id| match upto {
            Some(upto) => ingest.purge_upto(id, SeqId(upto)).map(Some),
            None => ingest.purge_log(id),
        })?;
        Ok(point.map(|point| point.seq_id.0))
    }

    fn delete(&self, stream: &Bound<'_, PyAny>) -> PyResult<()> {
        self.with_stream(stream, Ingest::delete_log)
    }

    /// Returns the ID and record count of each stream.
    fn streams(&self, py: Python<'_>) -> PyResult<Vec<(String, u64)>> {
        let log = self.log()?;
        let streams = py.detach(|| log.streams()).map_err(exception)?;
        let count = |stream: &stratalog::stats::StreamStats| {
            let purged = log.purge_point(stream.stream).map_or(LogOffset(0), |point| point.log_offset);
            stream.last_log_offset.0.saturating_sub(purged.0)
        };
        Ok(streams.iter().map(|stats| (stats.stream.to_string(), count(stats))).collect())
    }

    /// Returns the ID and name of each named stream.
    fn stream_names(&self) -> PyResult<Vec<(String, String)>> {
        let names = self.log()?.stream_names();
        Ok(names.into_iter().map(|(stream, name)| (stream.to_string(), name)).collect())
    }

    /// Skips ahead so that the next record is assigned SeqId `next`.
    fn continue_at(&self, py: Python<'_>, next: u64) -> PyResult<()> {
        let log = self.log()?;
        py.detach(|| log.continue_at(SeqId(next))).map_err(exception)
    }

    /// Creates `target` with the records of `source`, without copying them.
    fn fork(&self, py: Python<'_>, source: &Bound<'_, PyAny>, target: &Bound<'_, PyAny>) -> PyResult<()> {
        let ingest = self.get()?;
        let (source, target) = (stream_id(source)?, self.register_stream(target)?);
        py.detach(|| ingest.fork_log(source, target, LogOffset(1))).map(drop).map_err(exception)
    }

    fn sync(&self, py: Python<'_>) -> PyResult<()> {
        let log = self.log()?;
        py.detach(|| log.sync()).map_err(exception)
    }

    fn reset(&self, py: Python<'_>) -> PyResult<()> {
        let ingest = self.get()?;
        py.detach(|| ingest.reset()).map_err(exception)
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let ingest = self.get()?;
        py.detach(|| ingest.close()).map_err(exception)
    }

    fn is_closed(&self) -> PyResult<bool> {
        Ok(matches!(self.get()?.subscription(&"".into()), Err(Error::Log(LogError::Closed))))
    }
}

impl Store {
    pub(crate) fn get(&self) -> PyResult<&Ingest> {
        self.0.get()
    }

    /// Returns the underlying log, or an error if the backend is remote.
    pub(crate) fn log(&self) -> PyResult<&Log> {
        self.get()?.log().ok_or_else(|| invalid_argument("this operation is available only on a local log"))
    }

    /// Resolves `stream` and runs `operation` on it with the GIL released.
    fn with_stream<T: Send>(
        &self,
        stream: &Bound<'_, PyAny>,
        operation: impl FnOnce(&Ingest, StreamId) -> Result<T, Error> + Send,
    ) -> PyResult<T> {
        let (ingest, id) = (self.get()?, stream_id(stream)?);
        stream.py().detach(|| operation(ingest, id)).map_err(exception)
    }

    /// Resolves the target of a write. A local log also stores the stream's name so that it can be listed.
    fn register_stream(&self, stream: &Bound<'_, PyAny>) -> PyResult<StreamId> {
        match (self.get()?.log(), stream.extract::<&str>()) {
            (Some(log), Ok(name)) => log.name_stream(name).map_err(exception),
            _ => stream_id(stream),
        }
    }
}

/// Raises `InvalidArgumentError` if `path` is a URL or connection string. Creates nothing.
#[pyfunction]
pub(crate) fn check_path(py: Python<'_>, path: PathBuf) -> PyResult<()> {
    match py.detach(|| DiskStorage::existing(&path)) {
        Err(error @ LogError::Invalid(_)) => Err(exception(error)),
        // The directory need not exist yet, and opening the log reports any other failure.
        _ => Ok(()),
    }
}

/// Converts a name, a UUID string or a `uuid.UUID` into a stream ID.
fn stream_id(stream: &Bound<'_, PyAny>) -> PyResult<StreamId> {
    if let Ok(name) = stream.extract::<&str>() {
        return Ok(StreamId::named(name));
    }
    let number = stream.getattr("int").and_then(|number| number.extract());
    number.map(StreamId::from_u128).map_err(|_| unexpected_value("stream", "a name or a UUID", stream))
}

fn appended_tuple(appended: &Appended) -> (u64, u64, u64) {
    (appended.first_seq_id.0, appended.first_log_offset.0, appended.count.into())
}

fn cursor_tuple(cursor: stratalog::Cursor) -> CursorTuple {
    (cursor.name, cursor.seq_id.0, cursor.log_offset.0)
}
