//! The collections, as subscriptions read them.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use stratalog::ingest::Result as IngestResult;
use stratalog::{
    CommitObserver, Cursor, Feed, FeedReader, LogOffset, PurgePoint, Record, Result, SeqId, StreamId,
};
use uuid::Uuid;

use crate::backend::Core;
use crate::known::Collection;

/// Records of one answer, about, and their bytes.
const SLICE_RECORDS: usize = 10_000;
const SLICE_BYTES: u64 = 4 << 20;

/// While it is held, what is known of a collection is kept though nobody is subscribed to it.
pub(crate) struct Held {
    core: Arc<Core>,
    id: StreamId,
}

impl Held {
    /// Looks how far the collection is.
    pub(crate) fn new(core: &Arc<Core>, id: StreamId) -> IngestResult<Held> {
        core.known.hold(id);
        let held = Held { core: Arc::clone(core), id };
        core.wait(move |core| async move { core.collection(id).await })?;
        Ok(held)
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.core.known.release(self.id);
    }
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PostgresFeed")
    }
}

/// What the hub's threads hold.
#[derive(Debug)]
pub(crate) struct PostgresFeed(pub(crate) Arc<Core>);

fn newest(collection: Collection) -> Option<(SeqId, LogOffset)> {
    let newest = collection.newest();
    (newest > 0).then_some((SeqId(newest), LogOffset(newest)))
}

impl PostgresFeed {
    fn look(&self, stream: StreamId) -> Result<Collection> {
        self.0.wait(move |core| async move { core.collection(stream).await })
    }
}

impl Feed for PostgresFeed {
    fn committed(&self, stream: StreamId) -> SeqId {
        SeqId(self.0.known.collection(stream).newest())
    }

    fn committed_in_all(&self) -> SeqId {
        SeqId(0)
    }

    fn newest(&self, stream: StreamId) -> Option<(SeqId, LogOffset)> {
        newest(self.0.known.collection(stream))
    }

    fn look_for_newest(&self, stream: StreamId) -> Result<Option<(SeqId, LogOffset)>> {
        Ok(newest(self.look(stream)?))
    }

    fn read(&self, stream: StreamId, after: SeqId, end: Option<SeqId>) -> Result<Box<dyn FeedReader>> {
        let core = Arc::clone(&self.0);
        Ok(Box::new(PostgresReader { core, stream, next: after.0 + 1, end, slice: VecDeque::new() }))
    }

    fn is_fork(&self, stream: StreamId) -> bool {
        self.0.known.collection(stream).is_fork
    }

    fn purge_point(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        Ok(self.look(stream)?.purge_point())
    }

    fn cursor(&self, stream: StreamId, name: &str) -> Result<Option<Cursor>> {
        let cursors = self.0.wait(move |core| async move { core.cursors(Some(stream)).await })?;
        Ok(cursors.into_iter().find(|cursor| cursor.name == name))
    }

    fn advance_cursor(&self, stream: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        let name = name.to_owned();
        self.0.wait(move |core| async move { core.advance(stream, name, seq_id).await })
    }

    fn purge_passed(&self, stream: StreamId) -> Result<()> {
        self.0.wait(move |core| async move { core.purge(stream, None).await }).map(drop)
    }

    fn check_history(&self, stream: StreamId) -> Result<()> {
        self.0.check_history(stream)
    }

    fn observe(&self, observer: Weak<dyn CommitObserver>) {
        self.0.known.observers.add(observer);
    }

    fn random(&self) -> u64 {
        Uuid::new_v4().as_u64_pair().1
    }
}

/// Reads a collection slice by slice, up to what is known to be committed.
#[derive(Debug)]
struct PostgresReader {
    core: Arc<Core>,
    stream: StreamId,
    /// The log_offset after those that were read.
    next: u64,
    end: Option<SeqId>,
    slice: VecDeque<Record>,
}

impl FeedReader for PostgresReader {
    fn next_record(&mut self) -> Result<Option<Record>> {
        if self.end.is_some_and(|end| self.next > end.0 && self.slice.is_empty()) {
            return Ok(None);
        }
        if self.slice.is_empty() && self.next < self.core.known.collection(self.stream).next {
            let (id, from) = (self.stream, self.next);
            let read =
                move |core: Arc<Core>| async move { core.rows(id, from, SLICE_RECORDS, SLICE_BYTES).await };
            self.slice = self.core.wait(read)?.into();
            self.next += self.slice.len() as u64;
        }
        Ok(self.slice.pop_front_if(|record| self.end.is_none_or(|end| record.seq_id <= end)))
    }
}
