//! An open log, with its subscriptions.

use pyo3::prelude::*;
use pyo3::types::PyDict;
use stratalog::ingest::{Consumer as _, Error, Ingest, Producer as _};
use stratalog::{
    Appended, Error as LogError, Log, LogOffset, PullOptions, SeqId, Start, StreamId, SubscriptionId,
};

use crate::batch::Batch;
use crate::errors::{exception, wrong};
use crate::pending::Pending;
use crate::process::Here;
use crate::pull::Pull;
use crate::read::Reader;
use crate::{consume, options};

/// A log with its subscriptions: what `stratalog.Log` and `stratalog.Ingest` are made of.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Store(Here<Ingest>);

/// A cursor: its name, SeqId and log_offset.
type CursorTuple = (String, u64, u64);

#[pymethods]
impl Store {
    /// Opens what is in `directory`, or something in memory.
    #[staticmethod]
    fn open(
        py: Python<'_>,
        directory: Option<std::path::PathBuf>,
        read_only: bool,
        given: &Bound<'_, PyDict>,
    ) -> PyResult<Store> {
        let options = options::of_ingest(given)?;
        let open = || match (directory, read_only) {
            (Some(directory), false) => options.open(directory),
            (Some(directory), true) => options.wrap(stratalog::Log::open_read_only(directory)?),
            (None, _) => options.ephemeral(),
        };
        let opened = py.detach(open).map_err(exception)?;
        Ok(Store(Here::new(opened)))
    }

    /// Connects to a log service, or to a log in PostgreSQL.
    #[staticmethod]
    fn connect(py: Python<'_>, address: &str, given: &Bound<'_, PyDict>) -> PyResult<Store> {
        #[cfg(feature = "postgres")]
        if stratalog_postgres::is_address(address) {
            let options = options::of_database(given)?;
            let connected = py.detach(|| options.connect(address)).map_err(exception)?;
            return Ok(Store(Here::new(connected)));
        }
        let options = options::of_client(given)?;
        let connected = py.detach(|| options.connect(address)).map_err(exception)?;
        Ok(Store(Here::new(connected)))
    }

    /// Returns the address of a log in PostgreSQL without credentials, or `None` for any other log.
    fn database_address(&self) -> PyResult<Option<String>> {
        let address = self.get()?.address();
        Ok(address.contains("postgres://").then(|| address.to_owned()))
    }

    /// Appends a batch, and returns the first SeqId, the first log_offset and the count.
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
        let options = options::of_submit(producer, next_offset);
        let (stream, batch) = (self.named(stream)?, &batch.get().0);
        let submit = || ingest.submit_batch(stream, batch, &options);
        Ok(numbers(&consume::detached(py, submit)?.map_err(exception)?))
    }

    /// As `append`, without the wait. Fails if the queue is full.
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
        let options = options::of_submit(producer, next_offset).fail_if_full();
        let (stream, batch) = (self.named(stream)?, &batch.get().0);
        let submit = || ingest.submit_batch_async(stream, batch, &options);
        let pending = py.detach(submit).map_err(exception)?;
        Ok(Pending::new(async move {
            let numbers = numbers(&pending.await.map_err(exception)?);
            Python::attach(|py| Ok(numbers.into_pyobject(py)?.into_any().unbind()))
        }))
    }

    /// Reads records as bytes: of a stream, or of all.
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

    /// Reads the records of a collection, batch by batch.
    fn pull(
        &self,
        py: Python<'_>,
        stream: &Bound<'_, PyAny>,
        start: &Bound<'_, PyAny>,
        end: Option<u64>,
        most: usize,
    ) -> PyResult<Pull> {
        let ingest = self.get()?;
        let (stream, mut start) = (stream_id(stream)?, options::start(start)?);
        let pull = || {
            if start == Start::After(SeqId(0)) {
                // A reader from the beginning on gets what is left.
                let purged = ingest.collection(stream)?.purged;
                start = Start::After(purged.map_or(SeqId(0), |point| point.seq_id));
            }
            let options = PullOptions::new().start(start).end(end.map(SeqId)).max_batch_records(most);
            ingest.pull(stream, options)
        };
        py.detach(pull).map(Pull::new).map_err(exception)
    }

    /// Calls `function` with the records of a collection. Returns the subscription's id.
    fn subscribe(
        &self,
        py: Python<'_>,
        stream: &Bound<'_, PyAny>,
        function: Py<PyAny>,
        given: &Bound<'_, PyDict>,
    ) -> PyResult<String> {
        let ingest = self.get()?;
        let (stream, options) = (stream_id(stream)?, options::of_subscription(given)?);
        let consume = consume::calling(function);
        let id = consume::detached(py, || ingest.subscribe(stream, options, consume))?.map_err(exception)?;
        Ok(id.to_string())
    }

    /// Returns once the inline subscriptions of a stream were called with all that is committed.
    fn deliver(&self, py: Python<'_>, stream: &Bound<'_, PyAny>) -> PyResult<()> {
        let ingest = self.get()?;
        let stream = stream_id(stream)?;
        consume::detached(py, || ingest.deliver(stream))?.map_err(exception)
    }

    fn unsubscribe(&self, py: Python<'_>, id: &str) -> PyResult<()> {
        let ingest = self.get()?;
        py.detach(|| ingest.unsubscribe(&SubscriptionId::from(id))).map_err(exception)
    }

    fn committed(&self, py: Python<'_>) -> PyResult<u64> {
        match self.get()?.log() {
            Some(log) => Ok(log.committed().0),
            _ => {
                let ingest = self.get()?;
                Ok(py.detach(|| ingest.status()).map_err(exception)?.newest_seq_id.0)
            }
        }
    }

    /// The id of the log; the one that it is a copy of, and the last SeqId that both have.
    fn identity(&self, py: Python<'_>) -> PyResult<(String, Option<String>, u64)> {
        let ingest = self.get()?;
        let status = py.detach(|| ingest.status()).map_err(exception)?;
        let (copy_of, upto) = status.copy_of.unzip();
        Ok((status.log_id, copy_of, upto.map_or(0, |upto| upto.0)))
    }

    fn advance_cursor(
        &self,
        py: Python<'_>,
        stream: &Bound<'_, PyAny>,
        name: &str,
        seq_id: u64,
    ) -> PyResult<CursorTuple> {
        let ingest = self.get()?;
        let stream = stream_id(stream)?;
        py.detach(|| ingest.advance_cursor(stream, name, SeqId(seq_id))).map(cursor).map_err(exception)
    }

    fn rollback_cursor(
        &self,
        py: Python<'_>,
        stream: &Bound<'_, PyAny>,
        name: &str,
        seq_id: u64,
    ) -> PyResult<CursorTuple> {
        let ingest = self.get()?;
        let stream = stream_id(stream)?;
        py.detach(|| ingest.rollback_cursor(stream, name, SeqId(seq_id))).map(cursor).map_err(exception)
    }

    fn drop_cursor(&self, py: Python<'_>, stream: &Bound<'_, PyAny>, name: &str) -> PyResult<bool> {
        let ingest = self.get()?;
        let stream = stream_id(stream)?;
        py.detach(|| ingest.drop_cursor(stream, name)).map_err(exception)
    }

    /// A cursor; an error if there is none of that name.
    fn cursor(&self, py: Python<'_>, stream: &Bound<'_, PyAny>, name: &str) -> PyResult<CursorTuple> {
        let found = self.cursors(py, stream)?.into_iter().find(|cursor| cursor.0 == name);
        let stream = stream_id(stream)?;
        found.ok_or_else(|| exception(LogError::CursorNotFound { stream, name: name.to_owned() }))
    }

    fn cursors(&self, py: Python<'_>, stream: &Bound<'_, PyAny>) -> PyResult<Vec<CursorTuple>> {
        let ingest = self.get()?;
        let stream = stream_id(stream)?;
        let cursors = py.detach(|| ingest.cursors(stream)).map_err(exception)?;
        Ok(cursors.into_iter().map(cursor).collect())
    }

    fn backlog(&self, py: Python<'_>, stream: &Bound<'_, PyAny>, name: &str) -> PyResult<u64> {
        let ingest = self.get()?;
        let stream = stream_id(stream)?;
        py.detach(|| ingest.backlog(stream, name)).map_err(exception)
    }

    /// Purges up to a SeqId, or what every cursor has passed. Returns up to where the stream is purged now.
    fn purge(&self, py: Python<'_>, stream: &Bound<'_, PyAny>, upto: Option<u64>) -> PyResult<Option<u64>> {
        let ingest = self.get()?;
        let stream = stream_id(stream)?;
        let purged = py.detach(|| match upto {
            Some(upto) => ingest.purge_upto(stream, SeqId(upto)).map(Some),
            None => ingest.purge_log(stream),
        });
        Ok(purged.map_err(exception)?.map(|point| point.seq_id.0))
    }

    fn delete(&self, py: Python<'_>, stream: &Bound<'_, PyAny>) -> PyResult<()> {
        let ingest = self.get()?;
        let stream = stream_id(stream)?;
        py.detach(|| ingest.delete_log(stream)).map_err(exception)
    }

    /// Each stream by its id, and how many records it has.
    fn streams(&self, py: Python<'_>) -> PyResult<Vec<(String, u64)>> {
        let log = self.log()?;
        let streams = py.detach(|| log.streams()).map_err(exception)?;
        let count = |stream: &stratalog::stats::StreamStats| {
            let purged = log.purge_point(stream.stream).map_or(LogOffset(0), |point| point.log_offset);
            stream.last_log_offset.0.saturating_sub(purged.0)
        };
        Ok(streams.iter().map(|one| (one.stream.to_string(), count(one))).collect())
    }

    /// The names that streams were given, by their ids.
    fn stream_names(&self) -> PyResult<Vec<(String, String)>> {
        let names = self.log()?.stream_names();
        Ok(names.into_iter().map(|(stream, name)| (stream.to_string(), name)).collect())
    }

    /// Lets SeqIds go on at `next`.
    fn continue_at(&self, py: Python<'_>, next: u64) -> PyResult<()> {
        let log = self.log()?;
        py.detach(|| log.continue_at(SeqId(next))).map_err(exception)
    }

    /// Begins `target` with the records of `source`, without a copy.
    fn fork(&self, py: Python<'_>, source: &Bound<'_, PyAny>, target: &Bound<'_, PyAny>) -> PyResult<()> {
        let ingest = self.get()?;
        let (source, target) = (stream_id(source)?, self.named(target)?);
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

    /// The log of this process.
    pub(crate) fn log(&self) -> PyResult<&Log> {
        match self.get()?.log() {
            Some(log) => Ok(log),
            _ => Err(wrong("log", "one of this process for this call", "one elsewhere: ask on its machine")),
        }
    }

    /// The stream to write to. A name that is no UUID is stored, so that it can be listed.
    fn named(&self, stream: &Bound<'_, PyAny>) -> PyResult<StreamId> {
        match (self.get()?.log(), stream.extract::<&str>()) {
            (Some(log), Ok(name)) => log.name_stream(name).map_err(exception),
            _ => stream_id(stream),
        }
    }
}

/// A name, a UUID as text, or a `uuid.UUID`.
fn stream_id(stream: &Bound<'_, PyAny>) -> PyResult<StreamId> {
    if let Ok(name) = stream.extract::<&str>() {
        return Ok(StreamId::named(name));
    }
    let number = stream.getattr("int").and_then(|number| number.extract());
    number.map(StreamId::from_u128).map_err(|_| wrong("stream", "a name or a UUID", stream))
}

fn numbers(appended: &Appended) -> (u64, u64, u64) {
    (appended.first_seq_id.0, appended.first_log_offset.0, appended.count.into())
}

fn cursor(cursor: stratalog::Cursor) -> CursorTuple {
    (cursor.name, cursor.seq_id.0, cursor.log_offset.0)
}
