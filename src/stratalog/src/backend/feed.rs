//! Connects a remote [`Backend`] to the hub.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Weak};

use super::{Backend, CursorState, CursorUpdate, PAGE_BYTES, PAGE_RECORDS, ReadFrom, StatusCache};
use crate::hub::{BatchLimits, Feed, FeedReader};
use crate::log::metadata::claims::{Claims, CursorStore};
use crate::outcome::{self, CollectionStatus};
use crate::{CommitObserver, ErrorKind, LogOffset, PurgePoint, Record, Result, SeqId, StreamId};

/// A feed that serves the hub's non-blocking queries from a [`StatusCache`].
#[derive(Clone)]
pub(crate) struct CachedFeed {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) cache: Arc<StatusCache>,
    pub(crate) claims: Arc<Claims>,
}

impl CachedFeed {
    /// Runs a request for a subscription.
    ///
    /// A server that also rejects a status query no longer accepts our credentials. That can be fixed, so it
    /// is reported as an outage and the subscription keeps retrying.
    fn request<T>(&self, id: StreamId, request: impl Fn() -> outcome::Result<T>) -> outcome::Result<T> {
        match request() {
            Err(error) if error.kind() == ErrorKind::InvalidArgument => {
                self.backend.check_open()?;
                self.backend.collection(id).map_err(|error| outcome::Error::Unreachable {
                    address: self.backend.info().address.clone(),
                    reason: error.to_string(),
                })?;
                // The credentials may have become valid between the two requests.
                request()
            }
            result => result,
        }
    }
}

impl CursorStore for CachedFeed {
    fn claims(&self) -> &Claims {
        &self.claims
    }

    fn cursor_state(&self, stream: StreamId, name: &str) -> Result<CursorState> {
        Ok(self.backend.cursor_state(stream, name)?)
    }

    fn update_cursor(
        &self,
        stream: StreamId,
        name: &str,
        update: CursorUpdate,
        generation: u64,
    ) -> Result<CursorState> {
        Ok(self.backend.update_cursor(stream, name, update, generation)?)
    }

    fn purge_point(&self, stream: StreamId) -> Result<Option<PurgePoint>> {
        Ok(self.backend.collection(stream)?.purged)
    }
}

impl Feed for CachedFeed {
    fn committed(&self, stream: StreamId) -> SeqId {
        self.cache.get(stream).map_or(SeqId(0), |status| status.committed)
    }

    fn log_committed(&self) -> SeqId {
        self.cache.committed()
    }

    fn newest(&self, stream: StreamId) -> Option<(SeqId, LogOffset)> {
        newest(&self.cache.get(stream)?)
    }

    fn fetch_newest(&self, stream: StreamId) -> Result<Option<(SeqId, LogOffset)>> {
        Ok(newest(&self.backend.collection(stream)?))
    }

    fn read(&self, stream: StreamId, after: SeqId, end: Option<SeqId>) -> Result<Box<dyn FeedReader>> {
        let end = end.unwrap_or(SeqId::MAX);
        let limits = BatchLimits { records: 1, bytes: PAGE_BYTES };
        Ok(Box::new(PagedReader {
            feed: self.clone(),
            stream,
            position: after,
            end,
            page: VecDeque::new(),
            limits,
        }))
    }

    fn is_fork(&self, stream: StreamId) -> bool {
        self.cache.get(stream).is_some_and(|status| status.is_fork)
    }

    fn last_deleted(&self, stream: StreamId) -> LogOffset {
        self.cache.get(stream).map_or(LogOffset(0), |status| status.last_deleted)
    }

    fn check_not_purged(&self, stream: StreamId, position: SeqId) -> Result<()> {
        match self.purge_point(stream)? {
            Some(PurgePoint { seq_id, log_offset }) if position < seq_id => {
                let past_cursor = self.backend.cursors(stream)?.iter().any(|cursor| cursor.seq_id < seq_id);
                Err(crate::Error::Purged { stream: stream.into(), seq_id, log_offset, past_cursor })
            }
            _ => Ok(()),
        }
    }

    fn check_position(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        match self.backend.log_offset_at(stream, seq_id) {
            // The position is checked before the lookup, and a corrupt record must not keep a consumer from
            // starting after it.
            Err(error) if error.kind() == ErrorKind::Repair => Ok(()),
            result => Ok(result.map(drop)?),
        }
    }

    fn store_position(
        &self,
        stream: StreamId,
        name: &str,
        seq_id: SeqId,
        generation: u64,
        _purge: bool,
    ) -> Result<()> {
        let advance = || self.backend.update_cursor(stream, name, CursorUpdate::Advance(seq_id), generation);
        Ok(self.request(stream, advance).map(drop)?)
    }

    fn purge_consumed(&self, stream: StreamId) -> Result<LogOffset> {
        Ok(self.backend.purge(stream, None)?.map_or(LogOffset(0), |purged| purged.log_offset))
    }

    fn invalidations(&self) -> u64 {
        self.cache.invalidations()
    }

    fn observe(&self, observer: Weak<dyn CommitObserver>) {
        self.cache.observers.add(observer);
    }

    fn random(&self) -> u64 {
        uuid::Uuid::new_v4().as_u64_pair().1
    }
}

impl fmt::Debug for CachedFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.backend.info().fmt(f)
    }
}

fn newest(status: &CollectionStatus) -> Option<(SeqId, LogOffset)> {
    (status.newest_seq_id > SeqId(0)).then(|| (status.newest_seq_id, status.log_offsets.end.previous()))
}

/// Reads a collection one page at a time. It keeps no state on the server, so it survives reconnects.
#[derive(Debug)]
struct PagedReader {
    feed: CachedFeed,
    stream: StreamId,
    /// All records up to this SeqId have been fetched.
    position: SeqId,
    end: SeqId,
    page: VecDeque<Record>,
    /// The size of the next page. It doubles with each page, so that a fast consumer makes few requests, while one that
    /// has to give up its reader discards no more than it has consumed.
    limits: BatchLimits,
}

impl PagedReader {
    fn is_caught_up(&self) -> bool {
        self.position >= self.end
            || self.feed.cache.get(self.stream).is_some_and(|status| status.newest_seq_id <= self.position)
    }
}

impl FeedReader for PagedReader {
    fn next_record(&mut self) -> Result<Option<Record>> {
        if self.needs_request() {
            let records = self.limits.records.min(PAGE_RECORDS);
            let bytes = self.limits.bytes.min(PAGE_BYTES);
            let read = || self.feed.backend.read(self.stream, ReadFrom::After(self.position), records, bytes);
            self.page = self.feed.request(self.stream, read)?.into();
            self.limits = BatchLimits { records: 2 * records, bytes: 2 * bytes };
            if let Some(last) = self.page.back() {
                self.position = last.seq_id;
            }
        }
        Ok(self.page.pop_front_if(|record| record.seq_id <= self.end))
    }

    fn expect_batch(&mut self, limits: BatchLimits) {
        self.limits = limits;
    }

    fn needs_request(&self) -> bool {
        self.page.is_empty() && !self.is_caught_up()
    }
}
