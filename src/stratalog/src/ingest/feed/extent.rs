//! What the log has of a collection.

use std::fmt;

use super::position::{Position, RecordId};
use crate::ingest::backend::{PageRequest, read_status};
use crate::ingest::handle::Ingest;
use crate::ingest::notes::Note;
use crate::ingest::rows::whole::Base;
use crate::ingest::status::CollectionInfo;
use crate::log::metadata::claims::ClaimedCursor;
use crate::log::metadata::cursors::deletion_waits;
use crate::{Cursor, Error, LogOffset, Result, StreamId, StreamName};

/// What the log has written, purged and deleted of a collection, and how much of it the feed has consumed.
#[derive(Debug, Clone)]
pub(super) struct Extent {
    pub(super) collection: StreamName,
    pub(super) last_deleted: LogOffset,
    /// The purge point, which a deletion also moves.
    pub(super) purged: RecordId,
    pub(super) last: RecordId,
    /// The feed's cursor, if the collection has it.
    pub(super) cursor: Option<RecordId>,
    is_fork: bool,
}

impl Extent {
    pub(super) fn new(info: &CollectionInfo, cursor: Option<&Cursor>) -> Extent {
        let status = &info.status;
        let purged = status.purged.map(|point| RecordId { offset: point.log_offset, seq_id: point.seq_id });
        Extent {
            collection: info.existing_name().unwrap_or(info.id.into()),
            last_deleted: status.last_deleted,
            purged: purged.unwrap_or_default(),
            last: RecordId { offset: status.log_offsets.end.previous(), seq_id: status.last_seq_id },
            cursor: cursor.map(|cursor| RecordId { offset: cursor.log_offset, seq_id: cursor.seq_id }),
            is_fork: status.is_fork,
        }
    }

    /// Looks a collection and its cursor up with one request. Neither needs to exist.
    pub(super) fn read(ingest: &Ingest, id: StreamId, cursor: &str) -> Result<Extent> {
        let request = PageRequest { cursor: Some(cursor.to_owned()), ..PageRequest::status(id) };
        let page = read_status(ingest.backend()?, request)?;
        Ok(Extent::new(&page.collection, page.cursor.and_then(|state| state.cursor).as_ref()))
    }

    pub(super) fn id(&self) -> StreamId {
        self.collection.id()
    }

    /// Returns whether the collection has had a record since it was last deleted.
    pub(super) fn exists(&self) -> bool {
        self.last.offset > self.last_deleted
    }

    /// Returns whether any record has been purged since the collection was last deleted.
    pub(super) fn is_purged(&self) -> bool {
        self.purged.offset > self.last_deleted
    }

    /// Returns whether the feed has yet to follow the collection's last deletion, or has consumed nothing since.
    pub(super) fn has_waiting_deletion(&self) -> bool {
        self.cursor.is_some_and(|cursor| deletion_waits(cursor.offset, self.last_deleted, true))
    }

    /// Returns whether the collection may have been deleted since the store got the rows of a lost position.
    pub(super) fn may_have_deleted(&self, ingest: &Ingest, lost: Position) -> Result<bool> {
        if lost.is_mark() || self.has_delivered_after(self.last_deleted) {
            return Ok(false);
        }
        Ok(self.has_waiting_deletion()
            || lost.deleted < self.last_deleted
            || Note::empty_deletion(ingest.backend()?, self.id()).get()? == [self.last_deleted])
    }

    /// Returns the mark of the last deletion. It also covers an `earlier` one, which may belong to another history.
    pub(super) fn mark(&self, earlier: Option<Position>) -> Position {
        let earlier = earlier.map(|mark| mark.anchor).unwrap_or_default();
        let offset = self.last_deleted.max(earlier.offset);
        Position::mark(RecordId { offset, seq_id: self.purged.seq_id.max(earlier.seq_id) })
    }

    /// Returns whether the collection has been deleted again since the store got `mark`.
    pub(super) fn is_deleted_since(&self, mark: Position) -> bool {
        self.last_deleted > mark.deleted || !self.exists() && self.purged.seq_id > mark.anchor.seq_id
    }

    /// Returns the log offset through which the records are deleted, by this log or by the deletion that `position` follows.
    ///
    /// If the log has lost that deletion, it may have reused some of the deleted log offsets for newer records.
    pub(super) fn deleted_through(&self, ingest: &Ingest, position: Position) -> Result<LogOffset> {
        let is_older = |seq_id| seq_id <= position.anchor.seq_id;
        let mut high = position.deleted.min(self.last.offset);
        if high <= self.last_deleted || self.is_purged() && !is_older(self.purged.seq_id) {
            return Ok(self.last_deleted);
        }
        let mut low = if is_older(self.last.seq_id) { high } else { self.purged.offset.min(high) };
        while low < high {
            let middle = LogOffset(low.0.midpoint(high.0)).next();
            if ingest.collection(self.id()).seq_id_at(middle)?.is_none_or(is_older) {
                low = middle;
            } else {
                high = middle.previous();
            }
        }
        Ok(low)
    }

    /// Returns the base that a squash has set, unless a purge or a deletion has passed it.
    pub(super) fn base(&self, ingest: &Ingest) -> Result<Option<Base>> {
        Base::find(&ingest.collection(self.id()), self.purged.offset.next()..self.last.offset.next())
    }

    /// Fails unless the log can deliver the whole collection again.
    pub(super) fn check_rebuildable(&self, ingest: &Ingest) -> Result<()> {
        if self.is_purged() && self.base(ingest)?.is_none() {
            return Err(Error::Invalid(format!(
                "cannot rebuild collection {self}, because the log has purged some of its records; keep it instead, or, if you \
                 can load all of its documents again, delete it and then rebuild it"
            )));
        }
        Ok(())
    }

    /// Returns whether the feed's cursor has passed a record after `offset`.
    pub(super) fn has_delivered_after(&self, offset: LogOffset) -> bool {
        self.cursor.is_some_and(|cursor| cursor.offset > offset)
    }

    /// Returns the log offset after which a store with this position needs records.
    pub(super) fn needed_after(&self, position: Option<Position>) -> LogOffset {
        position.map_or(self.last_deleted, |position| position.complete.max(self.last_deleted))
    }

    /// Returns the log offset through which a store with a lost position is known to have this log's records, or 0.
    ///
    /// The feed saves its cursor after the store's position, so one that precedes the lost record in both of its numbers was
    /// saved before the two histories parted.
    pub(super) fn shared_with(&self, lost: Position) -> LogOffset {
        let precedes =
            |cursor: &RecordId| cursor.offset < lost.anchor.offset && cursor.seq_id <= lost.anchor.seq_id;
        self.cursor.filter(precedes).map_or(LogOffset(0), |cursor| cursor.offset.min(lost.complete))
    }

    /// Moves the cursor back to `offset` or the purge point, and creates it there if it is missing. Even if it is there
    /// already, the process that delivers then gives the collection a new subscription.
    pub(super) fn roll_back(&self, ingest: &Ingest, cursor: &str, offset: LogOffset) -> Result<()> {
        let collection = ingest.collection(self.id());
        let cursor = ClaimedCursor::new(ingest.any_log(), self.id(), cursor);
        let target = match self.cursor {
            None if !self.exists() => return Ok(()),
            None => Some(cursor.open()?.0.seq_id),
            Some(current) if current.offset <= offset => Some(current.seq_id),
            Some(_) if offset <= self.purged.offset => Some(self.purged.seq_id),
            Some(_) => collection.seq_id_at(offset)?,
        };
        match target.map(|seq_id| cursor.restart_at(seq_id)).transpose() {
            // A purge, a deletion or another rollback has come first. The next comparison sees the result.
            Err(Error::Purged { .. } | Error::CursorNotFound { .. } | Error::CursorDirection { .. }) => {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Advances the cursor to the purge point if retention has passed it, but not the base. Returns whether it has.
    pub(super) fn pass_squashed_records(&self, ingest: &Ingest, cursor: &str) -> Result<bool> {
        let is_overrun = self.cursor.is_some_and(|cursor| cursor.offset < self.purged.offset);
        if !is_overrun || self.has_waiting_deletion() || self.base(ingest)?.is_none() {
            return Ok(false);
        }
        ClaimedCursor::new(ingest.any_log(), self.id(), cursor).advance(self.purged.seq_id).map(|_| true)
    }

    /// Returns whether each collection has the record that comes with it, or had it before a purge or a deletion.
    ///
    /// The records share their requests, except that each one in the middle of a collection's history takes one of its own.
    pub(super) fn have_records(ingest: &Ingest, records: &[(&Extent, RecordId)]) -> Result<Vec<bool>> {
        let mut found: Vec<_> = records.iter().map(|(extent, record)| extent.is_at_an_end(*record)).collect();
        let mut unknown: Vec<_> = (records.iter().zip(&mut found))
            .filter(|((extent, record), is_found)| !**is_found && extent.may_have_had(record.offset))
            .collect();
        if unknown.is_empty() {
            return Ok(found);
        }
        // A migration keeps the log offsets and the deletions of its source, but not the SeqIds.
        let migrated = ingest.admin().migrated_seq_id()?;
        unknown.retain_mut(|((_, record), is_found)| {
            **is_found = record.seq_id <= migrated;
            !**is_found
        });
        let seq_ids: Vec<_> =
            unknown.iter().map(|((extent, record), _)| (extent.id(), record.seq_id)).collect();
        let are_in_history = ingest.admin().are_in_history(&seq_ids)?;
        for ((&(extent, record), is_found), is_in_history) in unknown.into_iter().zip(are_in_history) {
            *is_found = is_in_history && !extent.has_another_at(ingest, record)?;
        }
        Ok(found)
    }

    fn is_at_an_end(&self, record: RecordId) -> bool {
        self.may_have_had(record.offset) && (record == self.last || record == self.purged)
    }

    /// A fork inherits the last deletion of its source, although it has never had the records that this has removed.
    fn may_have_had(&self, offset: LogOffset) -> bool {
        offset <= self.last.offset && (offset > self.last_deleted || !self.is_fork)
    }

    /// Returns whether the collection is known to have another record at the same log offset. The SeqIds of a fork that the
    /// log has lost remain in its history, because they also belong to the fork's source.
    fn has_another_at(&self, ingest: &Ingest, record: RecordId) -> Result<bool> {
        if record.offset <= self.last_deleted || record.offset < self.purged.offset {
            return Ok(false);
        }
        Ok(record.offset == self.purged.offset
            || ingest.collection(self.id()).seq_id_at(record.offset)? != Some(record.seq_id))
    }
}

/// Displays the collection's name in quotes, or else its ID.
impl fmt::Display for Extent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.collection.name() {
            Some(name) => write!(f, "'{}'", name.escape_debug()),
            None => self.id().fmt(f),
        }
    }
}
