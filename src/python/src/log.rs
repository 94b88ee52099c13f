//! The native handle to an open log.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use stratalog::ingest::{Ingest, IngestOptions, LogRecord};
use stratalog::internal::{Cancellation, PAGE_BYTES, PAGE_RECORDS};
use stratalog::{Error, LogOffset, ProducerId, SeqId, Start, SubscriptionId};

use crate::batch::Batch;
use crate::callback::{Callback, Key};
use crate::cursor::{Cursor, CursorTuple, cursor_tuple};
use crate::errors::{except_failed_appends, exception, invalid_argument};
use crate::handle::{AppendedTuple, Handle, appended_tuple};
use crate::location::{Directory, reject_postgres};
use crate::options::{self, callback_timeout, timeout};
use crate::pending::Pending;
use crate::pool::{interruptible, with_timeout};
use crate::process::ProcessLocal;
use crate::pull::{Pull, Range};
use crate::read::Reader;
use crate::record::Uuid;
use crate::records::Records;
use crate::room::Room;
use crate::stream::Stream;

/// An open log and its subscriptions. `stratalog.Log` and `stratalog.Ingest` both wrap this class.
#[pyclass(frozen, weakref, module = "stratalog._native")]
pub(crate) struct Log(ProcessLocal<Arc<Handle>>);

/// A stream's ID, name, newest SeqId, and first and next log offsets.
type StreamTuple = (Uuid, Option<String>, u64, u64, u64);

#[pymethods]
impl Log {
    /// Opens the log in `directory`, or an in-memory log if it is `None`.
    #[staticmethod]
    fn open(
        py: Python<'_>,
        directory: Option<Directory>,
        read_only: bool,
        kwargs: &Bound<'_, PyDict>,
    ) -> PyResult<Log> {
        if read_only && directory.is_none() {
            return Err(invalid_argument("an in-memory log cannot be read-only"));
        }
        let log = options::for_local(kwargs, read_only)?;
        let options = IngestOptions::new();
        Log::new(py, move || {
            Ok(match directory.map(|directory| directory.0) {
                Some(directory) if read_only => options.wrap(log.open_read_only(directory)?)?,
                Some(directory) => options.log(log).open(directory)?,
                None => options.log(log).ephemeral()?,
            })
        })
    }

    /// Connects to a log service.
    #[staticmethod]
    fn connect(py: Python<'_>, address: String, kwargs: &Bound<'_, PyDict>) -> PyResult<Log> {
        reject_postgres(address.as_ref())?;
        let options = options::for_service(kwargs)?;
        Log::new(py, move || options.connect(&address))
    }

    /// Appends a batch and returns its first SeqId and record count.
    #[pyo3(signature = (stream, batch, producer=None, next_offset=None))]
    fn append(
        &self,
        py: Python<'_>,
        stream: Stream,
        batch: &Bound<'_, Batch>,
        producer: Option<(u128, u64)>,
        next_offset: Option<u64>,
    ) -> PyResult<AppendedTuple> {
        let batch = Arc::clone(&batch.get().0);
        let options = options::for_submit(producer, next_offset);
        self.handle()?.run_delivering(py, stream.0.id(), move |handle| {
            handle.ingest.collection(stream.0).append((&*batch, &options)).map(appended_tuple)
        })
    }

    /// Starts an append without blocking. Batches are written in the order of the calls.
    #[pyo3(signature = (stream, batch, producer=None, next_offset=None))]
    fn submit(
        &self,
        py: Python<'_>,
        stream: Stream,
        batch: &Bound<'_, Batch>,
        producer: Option<(u128, u64)>,
        next_offset: Option<u64>,
    ) -> PyResult<Pending> {
        Ok(self.handle()?.submit(py, stream, &batch.get().0, &options::for_submit(producer, next_offset)))
    }

    /// Opens a reader for the raw records of one stream, or of all streams.
    fn read(
        &self,
        py: Python<'_>,
        stream: Option<Stream>,
        start: Option<u64>,
        end: Option<u64>,
    ) -> PyResult<Reader> {
        let log = self.local()?;
        let range =
            (start.map(SeqId).map_or(Unbounded, Excluded), end.map(SeqId).map_or(Unbounded, Included));
        Reader::open(py, log, || match stream {
            Some(stream) => log.stream(stream.0).read(range),
            None => log.read(range),
        })
    }

    fn read_offsets(
        &self,
        py: Python<'_>,
        stream: Stream,
        start: u64,
        stop: Option<u64>,
    ) -> PyResult<Reader> {
        let log = self.local()?;
        let range = (Included(LogOffset(start)), stop.map(LogOffset).map_or(Unbounded, Excluded));
        Reader::open(py, log, || log.stream(stream.0).read_offsets(range))
    }

    /// Returns the first page of the decoded records with the log offsets `start..stop`.
    fn read_page(&self, py: Python<'_>, stream: Stream, start: u64, stop: Option<u64>) -> PyResult<Records> {
        let start = start.max(1);
        let count = stop.unwrap_or(u64::MAX).saturating_sub(start).min(PAGE_RECORDS as u64) as usize;
        self.run(py, move |ingest| ingest.collection(stream.0).read_page(LogOffset(start), count, PAGE_BYTES))
            .map(Records)
    }

    /// Opens a reader for the decoded records of a collection.
    fn pull(
        &self,
        py: Python<'_>,
        stream: Stream,
        start: &Bound<'_, PyAny>,
        end: Option<u64>,
        max_records: usize,
    ) -> PyResult<Pull> {
        let start = options::start(start)?;
        if let Start::Cursor(name) = &start {
            // This raises if the cursor is missing. Unlike a consumer, a read must not create it.
            self.cursor(py, Stream(stream.0.clone()), name.clone())?;
        }
        let handle = self.handle()?;
        // A read-only log cannot sync, and a read must not omit the records that its writer has acknowledged.
        let allow_unsynced = !handle.ingest.admin().is_nonblocking();
        let range = Range {
            stream: stream.0,
            start,
            end,
            max_records,
            allow_unsynced,
            purge: false,
            skip_purged: false,
        };
        Ok(Pull::new(handle.run(py, |handle| range.open(handle))?, Arc::clone(handle)))
    }

    /// Like `pull`, without blocking. With `advance_cursor`, this checks that the reader can save a cursor.
    #[allow(clippy::too_many_arguments, reason = "these are the arguments of `follow`")]
    fn pull_async(
        &self,
        stream: Stream,
        start: &Bound<'_, PyAny>,
        end: Option<u64>,
        max_records: usize,
        advance_cursor: bool,
        purge: bool,
        skip_purged: bool,
    ) -> PyResult<Pending> {
        let range = Range {
            stream: stream.0,
            start: options::start(start)?,
            end,
            max_records,
            allow_unsynced: false,
            purge,
            skip_purged,
        };
        Pull::open_async(start.py(), Arc::clone(self.handle()?), range, advance_cursor)
    }

    /// Subscribes `function` to a collection and returns the subscription ID.
    fn subscribe(
        &self,
        py: Python<'_>,
        stream: Stream,
        function: Py<PyAny>,
        kwargs: &Bound<'_, PyDict>,
    ) -> PyResult<String> {
        let handle = self.handle()?;
        let is_inline = kwargs.get_item("inline")?.map_or(Ok(false), |inline| inline.extract())?;
        let interrupt = is_inline.then(|| handle.add_inline(stream.0.id()));
        let callback = |function| Callback::new(function, interrupt.clone());
        let options = options::for_subscription(kwargs, |function| {
            let hook = callback(function);
            let name = stream.0.clone();
            move |_, record, error| hook.call(&name, (record, error))
        })?;
        let consume = callback(function);
        let name = stream.0.clone();
        let consume = move |records: &[LogRecord]| consume.call(&name, (Records(records.to_vec()),));
        let interrupt = interrupt.clone();
        handle.run_delivering(py, stream.0.id(), move |handle| {
            let id = handle.ingest.collection(stream.0).subscribe(options, consume)?.detach();
            let result = interrupt.map_or(Ok(()), |interrupt| interrupt.check());
            // An interrupted caller never receives the ID, so it could not end the subscription.
            if result.is_err() || Cancellation::current().is_cancelled() {
                handle.ingest.unsubscribe(&id)?;
            }
            Ok(result.map(|()| id.to_string()))
        })?
    }

    /// Subscribes `function` to every collection and returns the ID.
    fn subscribe_all(
        &self,
        py: Python<'_>,
        function: Py<PyAny>,
        kwargs: &Bound<'_, PyDict>,
    ) -> PyResult<String> {
        let handle = self.handle()?;
        let options = options::for_subscription(kwargs, |function| {
            let hook = Callback::new(function, None);
            move |collection, record, error| {
                hook.call(&collection.into(), (Key(collection.clone()), record, error))
            }
        })?;
        let consume = Callback::new(function, None);
        handle.run(py, move |handle| {
            let subscriptions = handle.ingest.subscribe_all(options, move |collection, records| {
                consume.call(&collection.into(), (Key(collection.clone()), Records(records.to_vec())))
            })?;
            // An interrupted caller never receives the ID, so it could not end the subscriptions.
            Cancellation::current().check()?;
            let id = subscriptions.id().to_string();
            let replaced = handle.subscriptions().insert(id.clone(), Arc::new(subscriptions));
            drop(replaced);
            Ok(id)
        })
    }

    /// Like `wait_for`, for one collection of `subscribe_all`.
    fn wait_for_collection(
        &self,
        py: Python<'_>,
        id: String,
        stream: Stream,
        seq_id: u64,
        seconds: Option<f64>,
    ) -> PyResult<()> {
        let timeout = timeout(seconds)?;
        self.handle()?
            .run(py, move |handle| handle.find_subscriptions(&id)?.wait_for(stream.0, SeqId(seq_id), timeout))
    }

    /// Lists the collections of `subscribe_all` that lag, fail or have stopped.
    fn progress<'py>(&self, py: Python<'py>, id: String) -> PyResult<Vec<Bound<'py, PyDict>>> {
        let listed = self.handle()?.run(py, move |handle| handle.find_subscriptions(&id)?.status())?;
        listed.into_iter().map(|progress| crate::reports::progress_dict(py, progress)).collect()
    }

    fn skipped_records(&self, py: Python<'_>, id: String) -> PyResult<u64> {
        self.handle()?.run(py, move |handle| Ok(handle.find_subscriptions(&id)?.skipped_records()))
    }

    fn dead_letters(&self, py: Python<'_>, id: String) -> PyResult<u64> {
        self.handle()?.run(py, move |handle| Ok(handle.find_subscriptions(&id)?.dead_letters()))
    }

    fn is_standby(&self, py: Python<'_>, id: String) -> PyResult<bool> {
        self.handle()?.run(py, move |handle| Ok(handle.find_subscriptions(&id)?.is_standby()))
    }

    fn retire_cursor(&self, py: Python<'_>, name: String) -> PyResult<bool> {
        self.run_slow(py, move |ingest| ingest.retire_cursor(&name))
    }

    fn open_flush_cursor(
        &self,
        py: Python<'_>,
        name: String,
        positions: Vec<(Stream, String)>,
    ) -> PyResult<()> {
        let positions = positions.into_iter().map(|(stream, position)| (stream.0.id(), position)).collect();
        self.run_slow(py, move |ingest| ingest.open_flush_cursor(&name, &positions))
    }

    fn move_flush_cursor(
        &self,
        py: Python<'_>,
        name: String,
        stream: Stream,
        position: Option<String>,
    ) -> PyResult<()> {
        self.run_slow(py, move |ingest| ingest.move_flush_cursor(&name, stream.0.id(), position.as_deref()))
    }

    /// Blocks until the stream's inline subscriptions have been called with every committed record.
    fn deliver(&self, py: Python<'_>, stream: Stream) -> PyResult<()> {
        self.handle()?
            .run_delivering(py, stream.0.id(), move |handle| handle.ingest.admin().deliver(stream.0.id()))
    }

    /// Waits up to `seconds` until the subscription has consumed its records through `seq_id`.
    fn wait_for(&self, py: Python<'_>, id: &str, seq_id: u64, seconds: Option<f64>) -> PyResult<()> {
        let id = SubscriptionId::from(id);
        let timeout = timeout(seconds)?;
        self.run(py, move |ingest| ingest.wait_for(&id, SeqId(seq_id), timeout))
    }

    /// Ends a subscription, and returns whether its callback returned within `timeout` seconds.
    #[pyo3(signature = (id, timeout=None))]
    fn unsubscribe(&self, py: Python<'_>, id: String, timeout: Option<f64>) -> PyResult<bool> {
        let handle = Arc::clone(self.handle()?);
        let result = with_timeout(py, callback_timeout(timeout)?, move || handle.unsubscribe(&id))?;
        Ok(result.transpose().map_err(exception)?.is_some())
    }

    fn committed(&self, py: Python<'_>) -> PyResult<u64> {
        self.run(py, |ingest| match ingest.log() {
            Some(log) => Ok(log.committed().0),
            None => Ok(ingest.status()?.committed.0),
        })
    }

    fn check_takeover(&self, py: Python<'_>) -> PyResult<()> {
        self.run(py, |ingest| ingest.log().map_or(Ok(()), |log| log.admin().check_takeover()))
    }

    fn unconfirmed_records(&self, py: Python<'_>) -> PyResult<u64> {
        self.run(py, |ingest| match ingest.log() {
            Some(log) => Ok(log.admin().unconfirmed_records()?),
            None => Ok(0),
        })
    }

    /// Raises an exception if a read through `end` lacks the last commit of a writer that has crashed.
    fn check_complete(&self, py: Python<'_>, end: Option<u64>) -> PyResult<()> {
        let Some(log) = self.get()?.log() else { return Ok(()) };
        let is_open = end.is_none_or(|end| end > log.committed().0);
        py.detach(|| if is_open { log.admin().check_complete() } else { Ok(()) }).map_err(exception)
    }

    /// Raises an exception unless a batch can have this many records and bytes.
    fn check_room(&self, records: usize, bytes: u128) -> PyResult<()> {
        let mut room = self.room()?;
        room.check_count(records).and_then(|()| room.take(bytes.try_into().unwrap_or(usize::MAX), 1))
    }

    fn last_sequence(&self, py: Python<'_>, producer: u128) -> PyResult<Option<u64>> {
        self.run(py, move |ingest| ingest.last_sequence(ProducerId::from_u128(producer)))
    }

    fn forget_producers(&self, py: Python<'_>, upto: u64) -> PyResult<u64> {
        self.run(py, move |ingest| match ingest.log() {
            Some(log) => log.admin().forget_producers(SeqId(upto)),
            // Remote backends have no such call.
            None => Ok(0),
        })
    }

    fn cursor_handle(&self, stream: Stream, name: String) -> PyResult<Cursor> {
        Ok(Cursor::new(self.handle()?, &stream.0, name))
    }

    /// Returns the named cursor, or raises `CursorNotFoundError`.
    fn cursor(&self, py: Python<'_>, stream: Stream, name: String) -> PyResult<CursorTuple> {
        let cursor = self.cursors(py, Stream(stream.0.clone()))?.into_iter().find(|cursor| cursor.0 == name);
        cursor.ok_or_else(|| exception(Error::CursorNotFound { stream: stream.0, name }))
    }

    fn cursors(&self, py: Python<'_>, stream: Stream) -> PyResult<Vec<CursorTuple>> {
        Ok(self
            .run(py, move |ingest| ingest.collection(stream.0).cursors())?
            .into_iter()
            .map(cursor_tuple)
            .collect())
    }

    fn set_attribute(&self, py: Python<'_>, stream: Stream, key: String, value: &[u8]) -> PyResult<()> {
        let value = value.to_vec();
        self.run(py, move |ingest| ingest.collection(stream.0).set_attribute(&key, value))
    }

    fn remove_attribute(&self, py: Python<'_>, stream: Stream, key: String) -> PyResult<()> {
        self.run(py, move |ingest| ingest.collection(stream.0).remove_attribute(&key))
    }

    fn attributes(&self, py: Python<'_>, stream: Stream) -> PyResult<BTreeMap<String, Vec<u8>>> {
        self.run(py, move |ingest| ingest.collection(stream.0).attributes())
    }

    /// Purges through `upto`, and returns the SeqId of the purge point.
    fn purge(&self, py: Python<'_>, stream: Stream, upto: u64) -> PyResult<u64> {
        let point = self.run(py, move |ingest| ingest.collection(stream.0).purge(SeqId(upto)))?;
        Ok(point.seq_id.0)
    }

    /// Purges through the slowest cursor, and returns the SeqId of the purge point.
    fn purge_consumed(&self, py: Python<'_>, stream: Stream) -> PyResult<Option<u64>> {
        let point = self.run(py, move |ingest| ingest.purge_log(stream.0.id()))?;
        Ok(point.map(|point| point.seq_id.0))
    }

    fn delete(&self, py: Python<'_>, stream: Stream) -> PyResult<()> {
        self.run(py, move |ingest| ingest.collection(stream.0).delete())
    }

    /// Returns the SeqIds of the stream's purge point and newest record, and its first and next log offsets.
    fn stats(&self, py: Python<'_>, stream: Stream) -> PyResult<(u64, u64, u64, u64)> {
        let status = self.run(py, move |ingest| ingest.collection(stream.0).stats())?;
        let purged = status.purged.map_or(0, |point| point.seq_id.0);
        let offsets = status.log_offsets;
        Ok((purged, status.last_seq_id.0, offsets.start.0, offsets.end.0))
    }

    /// Returns the ID of a stream, without accessing the log.
    #[staticmethod]
    fn stream_id(stream: Stream) -> Uuid {
        Uuid(stream.0.id())
    }

    /// Lists the streams that have held a record and are not deleted.
    fn streams(&self, py: Python<'_>) -> PyResult<Vec<StreamTuple>> {
        let streams = self.run(py, Ingest::collections)?.into_iter().map(|info| {
            let offsets = info.status.log_offsets;
            (Uuid(info.id), info.name, info.status.last_seq_id.0, offsets.start.0, offsets.end.0)
        });
        Ok(streams.collect())
    }

    /// Raises an exception unless `seq_id` is in the history of a local log.
    fn check_position(&self, py: Python<'_>, seq_id: u64) -> PyResult<()> {
        let log = self.local()?;
        py.detach(|| log.check_position(SeqId(seq_id))).map_err(exception)
    }

    /// Creates `target` with the records of `source`, without copying them.
    fn fork(&self, py: Python<'_>, source: Stream, target: Stream) -> PyResult<()> {
        self.run(py, move |ingest| ingest.collection(source.0).fork(target.0, LogOffset(1)).map(drop))
    }

    fn sync(&self, py: Python<'_>) -> PyResult<()> {
        self.run(py, |ingest| except_failed_appends(ingest.sync()))
    }

    fn reset(&self, py: Python<'_>) -> PyResult<()> {
        let handle = Arc::clone(self.handle()?);
        self.run_slow(py, move |ingest| ingest.reset().map(|()| handle.release_subscriptions()))
    }

    /// Closes the log, and returns whether its callbacks and requests finished within `timeout` seconds.
    #[pyo3(signature = (timeout=None))]
    fn close(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<bool> {
        let handle = Arc::clone(self.handle()?);
        let close = move || {
            let result = except_failed_appends(handle.ingest.close());
            handle.release_subscriptions();
            result
        };
        match with_timeout(py, callback_timeout(timeout)?, close) {
            Ok(Some(result)) => result.map(|()| true).map_err(exception),
            unfinished => {
                // A blocked callback must not prevent syncing the log and unlocking its directory.
                let closed = self.get()?.log().map_or(Ok(()), |log| py.detach(|| log.admin().force_close()));
                unfinished?;
                except_failed_appends(closed).map(|()| false).map_err(exception)
            }
        }
    }

    fn is_remote(&self) -> PyResult<bool> {
        Ok(self.get()?.log().is_none())
    }

    pub(crate) fn is_closed(&self) -> PyResult<bool> {
        Ok(matches!(self.get()?.subscription(&"".into()), Err(Error::Closed)))
    }
}

impl Log {
    fn new(py: Python<'_>, open: impl FnOnce() -> Result<Ingest, Error> + Send + 'static) -> PyResult<Log> {
        let ingest = interruptible(py, open)?.map_err(exception)?;
        Ok(Log(ProcessLocal::new(Handle::new(ingest)?)))
    }

    pub(crate) fn handle(&self) -> PyResult<&Arc<Handle>> {
        self.0.get()
    }

    /// Returns the room in an empty batch.
    pub(crate) fn room(&self) -> PyResult<Room> {
        self.get().map(Room::of)
    }

    fn get(&self) -> PyResult<&Ingest> {
        Ok(&self.handle()?.ingest)
    }

    /// Returns the underlying log, or an error if the backend is remote.
    pub(crate) fn local(&self) -> PyResult<&stratalog::Log> {
        self.get()?.log().ok_or_else(|| invalid_argument("this operation is available only on a local log"))
    }

    /// Runs an operation that is short unless the log is remote. See [`Handle::run`].
    pub(crate) fn run<T: Send + 'static>(
        &self,
        py: Python<'_>,
        operation: impl FnOnce(&Ingest) -> Result<T, Error> + Send + 'static,
    ) -> PyResult<T> {
        self.handle()?.run(py, |handle| operation(&handle.ingest))
    }

    /// Runs an operation that can take long on any backend, so that signals can interrupt it.
    pub(crate) fn run_slow<T: Send + 'static>(
        &self,
        py: Python<'_>,
        operation: impl FnOnce(&Ingest) -> Result<T, Error> + Send + 'static,
    ) -> PyResult<T> {
        let handle = Arc::clone(self.handle()?);
        let ingest = self.get()?;
        interruptible(py, move || handle.refresh().and_then(|()| operation(&handle.ingest)))
            .inspect_err(|_| ingest.admin().fence())?
            .map_err(exception)
    }
}
