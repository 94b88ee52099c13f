//! The rule for when a collection is *whole*, which means that the records that the log still has give its rows.

use std::ops::Range;

use crate::ingest::backend::BASE_PREFIX;
use crate::ingest::handle::Collection;
use crate::ingest::record::{LogRecord, OperationRecord};
use crate::ingest::status::CollectionStatus;
use crate::log::cancellation::Cancellation;
use crate::{Error, LogOffset, Result, SeqId};

/// The ID of the record at which a feed's `keep` anchors a collection's rows.
pub(in crate::ingest) const ANCHOR_ID: &str = "stratalog:keep";
/// The number of records that a scan passes on at a time.
const SCAN_RECORDS: usize = 1024;

/// Returns whether any feed has appended the record as an anchor.
pub(in crate::ingest) fn is_anchor(LogRecord { record, .. }: &LogRecord) -> bool {
    record.id() == ANCHOR_ID && record.to_record() == OperationRecord::update(ANCHOR_ID)
}

/// What a squash has left: the records after `offset` give the rows, provided that they include the one at `end`.
///
/// It is an attribute whose key ends with `offset`, so that concurrent squashes cannot replace a later base with an earlier one. The
/// value is `end`, its SeqId and `copies`. A fork or a restored log that lacks the last copy never has that SeqId there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Base {
    /// The last log offset that the squash has made superfluous.
    pub offset: LogOffset,
    /// The log offset by which every row has been appended again.
    pub end: LogOffset,
    /// The SeqId of the record at `end`.
    pub end_seq_id: SeqId,
    /// The number of rows that were appended again.
    pub copies: u64,
}

impl Base {
    fn parse(key: &str, value: &[u8]) -> Option<Base> {
        let offset = LogOffset(key.strip_prefix(BASE_PREFIX)?.parse().ok()?);
        let mut numbers = str::from_utf8(value).ok()?.split(' ').map(|number| number.parse().ok());
        let (end, end_seq_id, copies) = (numbers.next()??, numbers.next()??, numbers.next()??);
        Some(Base { offset, end: LogOffset(end), end_seq_id: SeqId(end_seq_id), copies })
    }

    /// Returns the newest base of a collection with these unpurged records, unless a purge or a deletion has passed it.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn find(collection: &Collection, unpurged: Range<LogOffset>) -> Result<Option<Base>> {
        let attributes = collection.attributes()?;
        let mut bases: Vec<_> =
            attributes.iter().filter_map(|(key, value)| Base::parse(key, value)).collect();
        bases.retain(|base| {
            unpurged.start <= base.offset.next() && base.offset <= base.end && base.end < unpurged.end
        });
        bases.sort_unstable_by_key(|base| base.offset);
        while let Some(base) = bases.pop() {
            if collection.seq_id_at(base.end)? == Some(base.end_seq_id) {
                return Ok(Some(base));
            }
        }
        Ok(None)
    }

    /// Durably stores the base.
    ///
    /// # Errors
    /// Fails if the log cannot be written.
    pub fn store(self, collection: &Collection) -> Result<()> {
        let (key, value) = (
            format!("{BASE_PREFIX}{}", self.offset),
            format!("{} {} {}", self.end, self.end_seq_id, self.copies),
        );
        // `Collection::set_attribute` would store the name again if the collection has just been deleted.
        collection.backend()?.set_attribute(collection.id(), &key, Some(value.as_bytes()))
    }

    /// Removes the bases that precede this one.
    pub(super) fn remove_earlier(self, collection: &Collection) -> Result<()> {
        for (key, value) in collection.attributes()? {
            if Base::parse(&key, &value).is_some_and(|earlier| earlier.offset < self.offset) {
                collection.remove_attribute(&key)?;
            }
        }
        Ok(())
    }
}

/// The records that give a collection's rows at one moment.
#[derive(Debug, Clone)]
pub(in crate::ingest) struct History {
    pub(super) collection: Collection,
    pub(super) status: CollectionStatus,
    pub(super) base: Option<Base>,
    pub(super) offsets: Range<LogOffset>,
}

impl History {
    /// Fails if records that the rows depend on have been purged. Only a [scan](Self::scan) finds the other obstacles.
    pub(in crate::ingest) fn of(collection: &Collection) -> Result<History> {
        collection.ingest.log().map_or(Ok(()), |log| log.admin().check_complete())?;
        let mut status = collection.stats()?;
        loop {
            let base = Base::find(collection, status.log_offsets.clone())?;
            let start = base.map_or(status.last_deleted, |base| base.offset).next();
            if start >= status.log_offsets.start {
                let offsets = start..status.log_offsets.end;
                return Ok(History { collection: collection.clone(), status, base, offsets });
            }
            // A squash may have replaced the base since the status was read.
            let earlier = std::mem::replace(&mut status, collection.stats()?);
            if earlier.log_offsets.start == status.log_offsets.start {
                return Err(not_whole(collection, "records that its rows depend on have been purged"));
            }
        }
    }

    /// Passes the records to `visit` in order, some at a time. Fails with [`Error::Invalid`] if they do not give the rows.
    pub(in crate::ingest) fn scan(&self, mut visit: impl FnMut(&[LogRecord]) -> Result<()>) -> Result<()> {
        let mut next = self.offsets.start;
        let mut page = Vec::new();
        for entry in
            self.collection.read_offsets(self.offsets.clone()).map_err(|error| self.explain(error))?
        {
            let entry = entry.map_err(|error| self.explain(error))?;
            self.check(&entry, next)?;
            next = next.next();
            page.push(entry);
            if page.len() == SCAN_RECORDS || next == self.offsets.end {
                Cancellation::check_current()?;
                visit(&page)?;
                page.clear();
            }
        }
        if next == self.offsets.end { Ok(()) } else { Err(self.has_gap()) }
    }

    /// Fails if a record, which should have the log offset `expected`, shows that the collection is not whole.
    pub(super) fn check(&self, entry: &LogRecord, expected: LogOffset) -> Result<()> {
        if entry.log_offset != expected {
            Err(self.has_gap())
        } else if is_anchor(entry) {
            Err(not_whole(&self.collection, "a store has kept rows that the log has lost"))
        } else {
            Ok(())
        }
    }

    fn has_gap(&self) -> Error {
        not_whole(&self.collection, "a repair has removed some of its records")
    }

    /// Replaces the error of a read by log offset with its cause.
    pub(super) fn explain(&self, error: Error) -> Error {
        if !matches!(error, Error::Gone { .. } | Error::Purged { .. }) {
            return error;
        }
        match self.collection.stats() {
            Ok(now) if now.last_deleted > self.status.last_deleted => {
                Error::Deleted { stream: self.collection.name.clone() }
            }
            Ok(now) if now.log_offsets.start <= self.offsets.start => self.has_gap(),
            _ => error,
        }
    }
}

fn not_whole(collection: &Collection, reason: &str) -> Error {
    Error::Invalid(format!(
        "collection {} is not whole: {reason}, so the log cannot tell what its rows are. To make it whole, get a copy of all its \
         documents, from their source or from a store. Then delete the collection, which erases it from the stores, and append them again",
        collection.name
    ))
}
