//! Durable state about Chroma's use of a collection, stored as specially named cursors.
//!
//! Cursors survive restarts, snapshots and migrations, and all replicas see them. A fork copies its source's
//! cursors, so each marker names the collection it applies to:
//!
//! * `chroma:ID`: the collection belongs to Chroma. The marker moves with the `compaction` cursor.
//! * `chroma-ahead:ID:POSITION`: a fence. Chroma's position was past the end of the log, so pushes are
//!   rejected. The marker stays at the last compacted record, which protects unread records from purges.
//! * `chroma-compacted:ID:TIME:OFFSET`: the records up to the offset had been compacted at that time.
//! * `chroma-deleted:ID:END:FIRST:LAST`: Chroma has reported the collection as deleted from time `FIRST` to
//!   time `LAST`, and its next offset has been `END` throughout.
//!
//! Times are in milliseconds since the Unix epoch.

use std::collections::HashMap;

use stratalog::backend::{CursorState, CursorUpdate};
use stratalog::ingest::{Error, Ingest, Result};
use stratalog::{Cursor, Error as LogError, LogOffset, SeqId, StreamId};

/// The name of the cursor that tracks how far Chroma has compacted a collection.
pub const COMPACTION_CURSOR: &str = "compaction";

const OWNER: &str = "chroma";
const FENCE: &str = "chroma-ahead";
const COMPACTED: &str = "chroma-compacted";
const DELETED: &str = "chroma-deleted";

/// The largest position accepted from Chroma. Skipping to a position also skips SeqIds, so this limit
/// prevents their exhaustion.
pub(crate) const MAX_POSITION: LogOffset = LogOffset(1 << 48);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Marker {
    Owner(StreamId),
    Fence(StreamId, LogOffset),
    Compacted(StreamId, Timer),
    Deleted(StreamId, Deletion),
}

/// The records up to `offset` had been compacted by the time `millis`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Timer {
    pub(crate) millis: u64,
    pub(crate) offset: LogOffset,
}

/// An unbroken series of reports that a collection no longer exists in Chroma.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Deletion {
    pub(crate) end: LogOffset,
    pub(crate) first_reported: u64,
    pub(crate) last_reported: u64,
}

impl Marker {
    pub(crate) fn parse(name: &str) -> Option<Marker> {
        let mut fields = name.split(':');
        let (kind, id) = (fields.next()?, fields.next()?.parse().ok()?);
        let numbers: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
        match (kind, &numbers[..]) {
            (OWNER, []) => Some(Marker::Owner(id)),
            (FENCE, &[position]) => Some(Marker::Fence(id, LogOffset(position))),
            (COMPACTED, &[millis, offset]) => {
                Some(Marker::Compacted(id, Timer { millis, offset: LogOffset(offset) }))
            }
            (DELETED, &[end, first_reported, last_reported]) => {
                Some(Marker::Deleted(id, Deletion { end: LogOffset(end), first_reported, last_reported }))
            }
            _ => None,
        }
    }

    pub(crate) fn name(self) -> String {
        match self {
            Marker::Owner(id) => format!("{OWNER}:{id}"),
            Marker::Fence(id, position) => format!("{FENCE}:{id}:{position}"),
            Marker::Compacted(id, Timer { millis, offset }) => format!("{COMPACTED}:{id}:{millis}:{offset}"),
            Marker::Deleted(id, Deletion { end, first_reported, last_reported }) => {
                format!("{DELETED}:{id}:{end}:{first_reported}:{last_reported}")
            }
        }
    }

    /// Returns the name without the collection ID, for use as a metric label.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Marker::Owner(_) => OWNER,
            Marker::Fence(..) => FENCE,
            Marker::Compacted(..) => COMPACTED,
            Marker::Deleted(..) => DELETED,
        }
    }

    fn collection(self) -> StreamId {
        let (Marker::Owner(id) | Marker::Fence(id, _) | Marker::Compacted(id, _) | Marker::Deleted(id, _)) =
            self;
        id
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ownership {
    /// Marked as Chroma's. The service purges and deletes only these collections.
    Chroma,
    /// Has a `compaction` cursor but no marker, as Chroma's collections do in logs of earlier versions.
    Unconfirmed,
    /// Has neither a marker nor a `compaction` cursor.
    Unmarked,
    /// Forked from one of Chroma's collections, but not by Chroma.
    ForeignFork,
}

/// The markers of one collection at the time they were read.
pub(crate) struct Markers {
    id: StreamId,
    cursors: Vec<String>,
}

impl Markers {
    pub(crate) fn new(id: StreamId, cursors: Vec<String>) -> Markers {
        Markers { id, cursors }
    }

    pub(crate) fn read(ingest: &Ingest, id: StreamId) -> Result<Markers> {
        Ok(Markers::new(id, ingest.admin().cursor_names(id)?))
    }

    /// Groups the cursors of a whole log by collection, which avoids a round trip for each.
    pub(crate) fn by_collection(cursors: &[Cursor]) -> HashMap<StreamId, Markers> {
        let mut all = HashMap::new();
        for Cursor { stream, name, .. } in cursors {
            all.entry(*stream)
                .or_insert_with(|| Markers::new(*stream, Vec::new()))
                .cursors
                .push(name.clone());
        }
        all
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Marker> {
        self.cursors.iter().filter_map(|name| Marker::parse(name))
    }

    pub(crate) fn ownership(&self) -> Ownership {
        if self.iter().any(|marker| marker == Marker::Owner(self.id)) {
            Ownership::Chroma
        } else if self.iter().any(|marker| marker.collection() != self.id) {
            Ownership::ForeignFork
        } else if self.cursors.iter().any(|name| name == COMPACTION_CURSOR) {
            Ownership::Unconfirmed
        } else {
            Ownership::Unmarked
        }
    }

    /// Returns Chroma's position if the collection is fenced.
    pub(crate) fn fence(&self) -> Option<LogOffset> {
        let positions = self.iter().filter_map(|marker| match marker {
            Marker::Fence(id, position) if id == self.id => Some(position),
            _ => None,
        });
        positions.max()
    }

    pub(crate) fn timers(&self) -> impl Iterator<Item = Timer> {
        self.iter().filter_map(|marker| match marker {
            Marker::Compacted(id, timer) if id == self.id => Some(timer),
            _ => None,
        })
    }

    pub(crate) fn add_timer(&self, ingest: &Ingest, timer: Timer) -> Result<()> {
        self.write(ingest, Marker::Compacted(self.id, timer), timer.offset)
    }

    /// Removes timers that existed when the markers were read.
    pub(crate) fn remove_timers(&self, ingest: &Ingest, matches: impl Fn(Timer) -> bool) -> Result<()> {
        self.remove(ingest, |marker| matches!(marker, Marker::Compacted(_, timer) if matches(timer)))
    }

    /// Returns the pending deletion of the collection, unless it has since grown to end at `end`.
    pub(crate) fn deletion(&self, end: LogOffset) -> Option<Deletion> {
        let deletions = self.iter().filter_map(|marker| match marker {
            Marker::Deleted(id, deletion) if id == self.id && deletion.end == end => Some(deletion),
            _ => None,
        });
        deletions.max_by_key(|deletion| (deletion.first_reported, deletion.last_reported))
    }

    /// Records that the collection is still in use. Writes nothing unless a deletion is pending.
    pub(crate) fn cancel_deletion(&self, ingest: &Ingest) -> Result<()> {
        self.remove(ingest, |marker| matches!(marker, Marker::Deleted(..)))
    }

    pub(crate) fn has_other_consumers(&self) -> bool {
        self.cursors.iter().any(|name| !is_chroma_cursor(name))
    }

    /// Marks the collection as Chroma's, and drops the markers that it inherited as a fork.
    pub(crate) fn claim(&self, ingest: &Ingest) -> Result<()> {
        if self.ownership() != Ownership::Chroma {
            self.write(ingest, Marker::Owner(self.id), compacted(ingest, self.id)?)?;
        }
        // This is the only cursor that `retention.past_cursors` respects.
        if !self.cursors.iter().any(|name| name == COMPACTION_CURSOR) {
            let seq_id =
                ingest.collection(self.id).seq_id_at(compacted(ingest, self.id)?)?.unwrap_or_default();
            advance_cursor(ingest, self.id, COMPACTION_CURSOR, seq_id)?;
        }
        self.remove(ingest, |marker| marker.collection() != self.id)
    }

    /// Fences the collection. Returns `false` if it already has a fence at or after `position`.
    pub(crate) fn set_fence(&self, ingest: &Ingest, position: LogOffset) -> Result<bool> {
        if self.fence() >= Some(position) {
            return Ok(false);
        }
        self.write(ingest, Marker::Fence(self.id, position), last_read(ingest, self.id)?)?;
        self.remove_fences(ingest)?;
        Ok(true)
    }

    /// Removes the fences that existed when the markers were read.
    pub(crate) fn remove_fences(&self, ingest: &Ingest) -> Result<()> {
        self.remove(ingest, |marker| matches!(marker, Marker::Fence(..)))
    }

    /// Purges the records up to `last`, whether or not Chroma has compacted them.
    pub(crate) fn purge(&self, ingest: &Ingest, last: LogOffset) -> Result<()> {
        let seq_id = ingest.collection(self.id).seq_id_at(last)?.unwrap_or_default();
        for name in self.cursors.iter().filter(|name| is_chroma_cursor(name)) {
            advance_cursor(ingest, self.id, name, seq_id)?;
        }
        ingest.collection(self.id).purge(seq_id).map(drop)
    }

    /// Drops all of Chroma's cursors, so that the collection is no longer Chroma's.
    pub(crate) fn release(&self, ingest: &Ingest) -> Result<()> {
        ingest.collection(self.id).cursor(COMPACTION_CURSOR).remove()?;
        self.remove(ingest, |_| true)
    }

    pub(crate) fn write(&self, ingest: &Ingest, marker: Marker, offset: LogOffset) -> Result<()> {
        let seq_id = ingest.collection(self.id).seq_id_at(offset)?.unwrap_or_default();
        advance_cursor(ingest, self.id, &marker.name(), seq_id)
    }

    pub(crate) fn remove(&self, ingest: &Ingest, matches: impl Fn(Marker) -> bool) -> Result<()> {
        let mut names = self.cursors.iter().filter(|name| Marker::parse(name).is_some_and(&matches));
        names.try_for_each(|name| ingest.collection(self.id).cursor(name).remove().map(drop))
    }
}

pub(crate) fn is_chroma_cursor(name: &str) -> bool {
    name == COMPACTION_CURSOR || Marker::parse(name).is_some()
}

/// Returns the offset of the last record that is compacted or purged.
pub(crate) fn compacted(ingest: &Ingest, id: StreamId) -> Result<LogOffset> {
    Ok(compacted_in(&ingest.collection(id).cursors()?, &ingest.collection(id).log_offsets()?))
}

/// Like [`compacted`], for a collection whose cursors and offsets have already been read.
pub(crate) fn compacted_in(cursors: &[stratalog::Cursor], offsets: &std::ops::Range<LogOffset>) -> LogOffset {
    let cursor = cursors.iter().find(|cursor| cursor.name == COMPACTION_CURSOR);
    let purged = offsets.start.previous();
    cursor.map_or(purged, |cursor| cursor.log_offset.max(purged))
}

/// Like [`compacted`], but ignores progress that Chroma reported after the collection was fenced.
pub(crate) fn last_read(ingest: &Ingest, id: StreamId) -> Result<LogOffset> {
    let cursors = ingest.collection(id).cursors()?.into_iter();
    let fences = cursors.filter(|cursor| matches!(Marker::parse(&cursor.name), Some(Marker::Fence(..))));
    let last = fences.map(|cursor| cursor.log_offset).fold(compacted(ingest, id)?, LogOffset::min);
    Ok(last.max(ingest.collection(id).log_offsets()?.start.previous()))
}

/// Records that the collection is Chroma's and is compacted at least up to `seq_id`.
pub(crate) fn set_compacted(ingest: &Ingest, id: StreamId, seq_id: SeqId) -> Result<()> {
    // The marker moves first, so that an interruption never leaves it holding back a purge.
    advance_cursor(ingest, id, &Marker::Owner(id).name(), seq_id)?;
    advance_cursor(ingest, id, COMPACTION_CURSOR, seq_id)
}

/// Creates or advances a cursor, unless it is already further ahead.
///
/// Replicas create and remove the same markers, so this does not rely on what the handle last saw of them.
pub(crate) fn advance_cursor(ingest: &Ingest, id: StreamId, name: &str, seq_id: SeqId) -> Result<()> {
    advance_cursor_from(ingest, id, name, seq_id, ingest.admin().cursor_state(id, name)?)
}

/// Like [`advance_cursor`], but fails if the cursor has been rolled back since it was in `state`.
pub(crate) fn advance_cursor_from(
    ingest: &Ingest,
    id: StreamId,
    name: &str,
    seq_id: SeqId,
    mut state: CursorState,
) -> Result<()> {
    loop {
        match ingest.admin().update_cursor(id, name, CursorUpdate::Advance(seq_id), state.generation) {
            Err(Error::Log(LogError::CursorDirection { .. })) => return Ok(()),
            Err(error @ Error::Log(LogError::CursorReset { .. })) => {
                let existed = state.cursor.is_some();
                state = ingest.admin().cursor_state(id, name)?;
                // Only the compaction cursor is ever rolled back, and a concurrent removal of any marker
                // changes the generation of a missing cursor.
                let is_behind = state.cursor.as_ref().map_or(existed, |cursor| cursor.seq_id < seq_id);
                if name == COMPACTION_CURSOR && is_behind {
                    return Err(error);
                }
            }
            result => return result.map(drop),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use stratalog::ingest::{OperationRecord, Producer as _};

    use super::*;

    #[test]
    fn slow_progress_report_does_not_undo_a_rollback() {
        let (ingest, id) = (Ingest::ephemeral().unwrap(), StreamId::from_u128(1));
        ingest.submit_embeddings(id, &vec![OperationRecord::delete("a"); 100]).unwrap();
        let missing = ingest.admin().cursor_state(id, COMPACTION_CURSOR).unwrap();
        // The removal of a marker does not fail a report.
        ingest.collection(id).cursor(&Marker::Owner(id).name()).remove().unwrap();
        advance_cursor_from(&ingest, id, COMPACTION_CURSOR, SeqId(100), missing.clone()).unwrap();
        let existing = ingest.admin().cursor_state(id, COMPACTION_CURSOR).unwrap();
        ingest.collection(id).cursor(COMPACTION_CURSOR).rollback(SeqId(10)).unwrap();
        for state in [missing, existing] {
            advance_cursor_from(&ingest, id, COMPACTION_CURSOR, SeqId(100), state).unwrap_err();
        }
        assert_eq!(compacted(&ingest, id).unwrap(), LogOffset(10));
    }
}
