//! Reads one collection of a remote log, a page at a time.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use stratalog::ingest::{CollectionStatus, Ingest, LogRecord};
use stratalog::internal::{PAGE_RECORDS, Page, PageLimits, PageRequest};
use stratalog::{Error, ErrorKind, LogOffset, Record, Result, SeqId, StreamId, StreamName};

use super::is_lost;

/// Pages start small and double in size, because many commands need only a few records.
const FIRST_PAGE_RECORDS: u64 = 64;

/// The records of a collection that have yet to be read. The first of those that have been fetched is its *head*.
pub(super) struct Pages {
    name: StreamName,
    /// The offsets that have yet to be fetched.
    offsets: Range<LogOffset>,
    /// The last fetched record, or at first the newest one. If the log loses it, `offsets` are meaningless.
    seen: SeqId,
    /// The SeqId after which `offsets` start, if it is known. A shared request needs that.
    after: Option<SeqId>,
    fetched: VecDeque<Record>,
    fetched_bytes: u64,
    page_records: u64,
    /// Whether the previous record was lost. Consecutive lost records are reported once.
    in_gap: bool,
}

impl Pages {
    pub(super) fn new(name: StreamName, first: LogOffset, status: &CollectionStatus) -> Self {
        let purged = status.purged.map_or(SeqId(0), |point| point.seq_id);
        Pages {
            name,
            offsets: first..status.log_offsets.end,
            seen: status.last_seq_id,
            after: (first == status.log_offsets.start).then_some(purged),
            fetched: VecDeque::new(),
            fetched_bytes: 0,
            page_records: FIRST_PAGE_RECORDS,
            in_gap: false,
        }
    }

    /// Moves the end to the one that `status` shows.
    pub(super) fn extend(&mut self, log: &Ingest, status: &CollectionStatus) -> Result<()> {
        self.offsets.end = status.log_offsets.end;
        if self.offsets.is_empty() && self.seen != status.last_seq_id {
            check_position(log, self.name.id(), self.seen)?;
            self.seen = status.last_seq_id;
        }
        Ok(())
    }

    pub(super) fn unfetched(&self) -> u64 {
        self.offsets.end.0.saturating_sub(self.offsets.start.0)
    }

    pub(super) fn has_head(&self) -> bool {
        !self.fetched.is_empty()
    }

    fn bytes_after_head(&self) -> u64 {
        self.fetched_bytes - self.fetched.front().map_or(0, size)
    }

    /// Returns the part of a shared request that brings the records after the head up to `bytes`, unless half of them are here.
    pub(super) fn request(&self, bytes: u64) -> Option<PageRequest> {
        let present = self.bytes_after_head();
        if self.offsets.is_empty() || 2 * present >= bytes {
            return None;
        }
        let records = self.page_records.min(self.unfetched()) as usize;
        let limits = PageLimits { records, bytes: bytes - present };
        Some(PageRequest { id: self.name.id(), after: self.after?, limits, cursor: None })
    }

    /// Takes the answer to a shared request. Anything unusual is left to [`head`](Self::head), which reports it.
    pub(super) fn accept(&mut self, page: Result<Page>) {
        let after = self.after.take();
        let Ok(Page { records, collection, .. }) = page else { return };
        let is_in_history = after == Some(self.seen) || collection.status.last_seq_id == self.seen;
        let is_next = |(record, offset): &(Record, u64)| record.log_offset.0 == *offset;
        let records = records.into_iter().zip(self.offsets.start.0..self.offsets.end.0).take_while(is_next);
        if is_in_history {
            self.store(records.map_while(|(record, _)| LogRecord::decode(record).ok()));
        }
    }

    fn store(&mut self, page: impl IntoIterator<Item = LogRecord>) {
        for LogRecord { seq_id, log_offset, unix_micros, record, .. } in page {
            // A slice would keep the whole response in memory for as long as this record waits.
            let payload = Bytes::copy_from_slice(record.payload());
            self.fetched_bytes += payload.len() as u64;
            self.fetched.push_back(Record::new(seq_id, self.name.id(), log_offset, unix_micros, payload));
            self.continue_after(log_offset, seq_id);
            self.in_gap = false;
        }
        self.page_records = (self.page_records * 2).min(PAGE_RECORDS as u64);
    }

    fn continue_after(&mut self, log_offset: LogOffset, seq_id: SeqId) {
        (self.offsets.start, self.seen, self.after) = (log_offset.next(), seq_id, Some(seq_id));
    }

    /// Keeps at most `bytes` after the head. The other records will be fetched again.
    pub(super) fn trim(&mut self, bytes: u64) {
        let count = self.fetched.len();
        while self.bytes_after_head() > bytes {
            self.fetched_bytes -= self.fetched.pop_back().as_ref().map_or(0, size);
        }
        if self.fetched.len() < count
            && let Some(&Record { log_offset, seq_id, .. }) = self.fetched.back()
        {
            self.continue_after(log_offset, seq_id);
        }
        if self.fetched.capacity() > 4 * self.fetched.len() {
            self.fetched.shrink_to_fit();
        }
    }

    /// Returns the head, and fetches a page if there is none.
    pub(super) fn head(&mut self, log: &Ingest, page_bytes: u64) -> Result<Option<&Record>> {
        while self.fetched.is_empty() && !self.offsets.is_empty() {
            let count = self.page_records.min(self.unfetched());
            let page = log.collection(&self.name).read_page(self.offsets.start, count as usize, page_bytes);
            // This follows the read, during which the log may have been restored.
            if page.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::InvalidArgument) {
                check_position(log, self.name.id(), self.seen)?;
            }
            match page {
                Ok(page) if page.is_empty() => break,
                Ok(page) => self.store(page),
                Err(error @ Error::Purged { log_offset, .. }) => {
                    self.offsets.start = log_offset.max(self.offsets.start).next();
                    return Err(error);
                }
                // A lost record fails its whole page, so find it with smaller ones.
                Err(error) if is_lost(&error) && count > 1 => self.page_records = count / 2,
                Err(error) if is_lost(&error) => {
                    self.offsets.start = self.offsets.start.next();
                    if !std::mem::replace(&mut self.in_gap, true) {
                        return Err(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(self.fetched.front())
    }

    pub(super) fn take_head(&mut self) -> Option<Record> {
        let head = self.fetched.pop_front()?;
        self.fetched_bytes -= size(&head);
        Some(head)
    }
}

fn size(record: &Record) -> u64 {
    record.payload.len() as u64
}

/// Fails unless `seq_id` is in the history of a collection.
pub(super) fn check_position(log: &Ingest, id: StreamId, seq_id: SeqId) -> Result<()> {
    match log.collection(id).log_offset_at(seq_id) {
        // The lookup follows the check, and the read reports missing records.
        Err(error) if matches!(error.kind(), ErrorKind::Skip | ErrorKind::Repair) => Ok(()),
        result => Ok(result.map(drop)?),
    }
}
