//! The collections of a service, as subscriptions read them.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Instant;

use stratalog::ingest::{CollectionStatus, Result as IngestResult};
use stratalog::{
    CommitObserver, Cursor, ErrorKind, Feed, FeedReader, LogOffset, PurgePoint, Record, Result, SeqId,
    StreamId,
};
use tokio::sync::mpsc;

use crate::calls::{Calls, Repeated};
use crate::known::Known;
use stratalog_proto::v1::{self, read_request::Start};

/// Records of one answer, at most, and their bytes.
const SLICE_RECORDS: u32 = 10_000;
const SLICE_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub(crate) struct RemoteFeed {
    pub(crate) calls: Arc<Calls>,
    pub(crate) known: Known,
    /// Asks the service to tell of a collection.
    pub(crate) watch: mpsc::UnboundedSender<StreamId>,
}

impl RemoteFeed {
    /// Before a subscription: from here on the service tells of the collection.
    pub(crate) fn begin(self: &Arc<Self>, id: StreamId) -> IngestResult<Beginning> {
        self.calls.history.check()?;
        let until = Instant::now() + self.calls.deadline;
        let is_new = self.known.begin(id)?;
        let beginning = Beginning { feed: Arc::clone(self), id };
        if is_new {
            let _ = self.watch.send(id);
        }
        if !self.known.wait_for(id, until) {
            let (address, why) = (self.calls.address.clone(), "no word of the collection".to_owned());
            return Err(stratalog::ingest::Error::Unreachable { address, reason: why }.into());
        }
        // Others may have written to it a moment ago.
        let offsets = self.look(id, false)?.0.log_offsets;
        if is_new && !offsets.is_empty() {
            // A consumer that starts at the end reads nothing, but detecting a rollback takes a record's timestamp. An
            // unreadable record must not prevent subscribing after it.
            let _ = self.read(id, Start::FromLogOffset(offsets.end.previous().0), 1, 1);
        }
        Ok(beginning)
    }

    /// Asks how far a collection is.
    pub(crate) fn look(&self, id: StreamId, with_cursors: bool) -> Result<(CollectionStatus, Vec<Cursor>)> {
        let message = v1::GetCollectionRequest { collection: id.to_string(), with_cursors };
        let found =
            self.ask(message, |mut client, request| async move { client.get_collection(request).await })?;
        let status = found.status();
        self.calls.history.record_collection(id, &status);
        self.known.looked(id, status.clone());
        Ok((status, found.cursors.into_iter().map(stratalog::Cursor::try_from).collect::<Result<_, _>>()?))
    }

    /// A call that writes nothing.
    pub(crate) fn ask<Q, A, F>(
        &self,
        message: Q,
        call: impl Fn(v1::ingest_client::IngestClient<tonic::transport::Channel>, tonic::Request<Q>) -> F
        + Send
        + Sync
        + 'static,
    ) -> Result<A>
    where
        Q: Clone + Send + Sync + 'static,
        A: Send + 'static,
        F: Future<Output = Result<tonic::Response<A>, tonic::Status>> + Send,
    {
        self.calls.call(Repeated::Harmless, message, call).map_err(Calls::unreachable)
    }
}

/// While it is held, the service tells of the collection though nobody is subscribed to it.
pub(crate) struct Beginning {
    feed: Arc<RemoteFeed>,
    id: StreamId,
}

impl Drop for Beginning {
    fn drop(&mut self) {
        self.feed.known.begun(self.id);
    }
}

/// What the hub's threads hold.
#[derive(Debug)]
pub(crate) struct FeedHandle(pub(crate) Arc<RemoteFeed>);

impl Feed for FeedHandle {
    fn committed(&self, stream: StreamId) -> SeqId {
        self.0.known.status(stream).map_or(SeqId(0), |status| status.committed)
    }

    fn committed_in_all(&self) -> SeqId {
        self.0.known.committed()
    }

    fn newest(&self, stream: StreamId) -> Option<(SeqId, LogOffset)> {
        newest(&self.0.known.status(stream)?)
    }

    fn look_for_newest(&self, stream: StreamId) -> Result<Option<(SeqId, LogOffset)>> {
        Ok(newest(&self.0.look(stream, false)?.0))
    }

    fn read(&self, stream: StreamId, after: SeqId, end: Option<SeqId>) -> Result<Box<dyn FeedReader>> {
        let feed = Arc::clone(&self.0);
        Ok(Box::new(RemoteReader {
            feed,
            stream,
            start: Start::AfterSeqId(after.0),
            end,
            slice: VecDeque::new(),
        }))
    }

    fn is_fork(&self, stream: StreamId) -> bool {
        self.0.known.status(stream).is_some_and(|status| status.is_fork)
    }

    fn purge_point(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        Ok(self.0.look(stream, false)?.0.purged)
    }

    fn cursor(&self, stream: StreamId, name: &str) -> Result<Option<Cursor>> {
        Ok(self.0.look(stream, true)?.1.into_iter().find(|cursor| cursor.name == name))
    }

    fn advance_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        let (collection, name) = (stream.to_string(), name.to_owned());
        let message = v1::MoveCursorRequest { collection, name, seq_id: seq_id.0 };
        self.0.call_for_subscription(stream, || {
            let moved =
                self.0.calls.call(Repeated::Harmless, message.clone(), |mut client, request| async move {
                    client.advance_cursor(request).await
                });
            moved.and_then(Cursor::try_from).map_err(Calls::of_log)
        })
    }

    fn purge_passed(&self, stream: StreamId) -> Result<()> {
        let message = v1::PurgeRequest { collection: stream.to_string(), upto_seq_id: 0 };
        let purged = self.0.calls.call(Repeated::Harmless, message, |mut client, request| async move {
            client.purge(request).await
        });
        purged.map(drop).map_err(Calls::of_log)
    }

    fn check_history(&self, _stream: StreamId) -> Result<()> {
        self.0.calls.history.check()
    }

    fn observe(&self, observer: Weak<dyn CommitObserver>) {
        self.0.known.observe(observer);
    }

    fn random(&self) -> u64 {
        uuid::Uuid::new_v4().as_u64_pair().1
    }
}

fn newest(status: &CollectionStatus) -> Option<(SeqId, LogOffset)> {
    let last = status.log_offsets.end.previous();
    (status.newest_seq_id > SeqId(0)).then_some((status.newest_seq_id, last))
}

/// Reads a collection slice by slice. It holds no connection: what is asked for says all.
#[derive(Debug)]
struct RemoteReader {
    feed: Arc<RemoteFeed>,
    stream: StreamId,
    start: Start,
    end: Option<SeqId>,
    slice: VecDeque<Record>,
}

impl RemoteReader {
    /// The next slice begins with what is not committed yet.
    fn is_at_end(&self) -> bool {
        let known = || self.feed.known.status(self.stream);
        match self.start {
            Start::FromLogOffset(next) => known().is_some_and(|status| status.log_offsets.end.0 <= next),
            Start::AfterSeqId(_) => false,
        }
    }
}

impl FeedReader for RemoteReader {
    fn next_record(&mut self) -> Result<Option<Record>> {
        if self.slice.is_empty() && !self.is_at_end() {
            let read = || self.feed.read(self.stream, self.start, SLICE_RECORDS, SLICE_BYTES);
            self.slice = self.feed.call_for_subscription(self.stream, read)?.into();
            if let Some(last) = self.slice.back() {
                self.start = Start::FromLogOffset(last.log_offset.next().0);
            }
        }
        let next = self.slice.pop_front_if(|record| self.end.is_none_or(|end| record.seq_id <= end));
        Ok(next)
    }
}

impl RemoteFeed {
    pub(crate) fn read(
        &self,
        id: StreamId,
        start: Start,
        max_records: u32,
        max_bytes: u64,
    ) -> Result<Vec<Record>> {
        let collection = id.to_string();
        let message =
            v1::ReadRequest { collection, start: Some(start), max_records, max_bytes, operations: false };
        let found = self.ask(message, |mut client, request| async move { client.read(request).await })?;
        let record = |one: v1::Record| {
            Record::new(SeqId(one.seq_id), id, LogOffset(one.log_offset), one.unix_micros, one.record)
        };
        let records: Vec<_> = found.records.into_iter().map(record).collect();
        if let Some(last) = records.last() {
            self.calls.history.record_read(last);
        }
        Ok(records)
    }

    /// Makes a call for a subscription. If the service refuses every call, it no longer accepts the token. That may change,
    /// so the subscription waits as it does for a lost connection.
    fn call_for_subscription<T>(&self, id: StreamId, call: impl Fn() -> Result<T>) -> Result<T> {
        match call() {
            Err(error) if error.kind() == ErrorKind::InvalidArgument => match self.look(id, false) {
                Err(refused) => Err(stratalog::ingest::Error::Unreachable {
                    address: self.calls.address.clone(),
                    reason: refused.to_string(),
                }
                .into()),
                // The token may have become valid between the two calls.
                Ok(_) => call(),
            },
            outcome => outcome,
        }
    }
}
