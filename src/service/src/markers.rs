//! Durable state about Chroma's use of a collection.
//!
//! The state is stored in attributes, so it survives restarts, snapshots and migrations, and all replicas see
//! it. Their values are decimal numbers separated by spaces, and times are in milliseconds since the Unix
//! epoch. Only the positions that must hold back purges are cursors.

use std::collections::HashMap;
use std::ops::Range;

use stratalog::backend::{Attributes, CHROMA_OWNER, CursorState, CursorUpdate, RESTORED};
use stratalog::ingest::{Error, Ingest, Result};
use stratalog::{Cursor, Error as LogError, LogOffset, SeqId, StreamId};

/// The name of the cursor that tracks how far Chroma has compacted a collection.
pub const COMPACTION_CURSOR: &str = "compaction";
/// The cursor that protects the records that Chroma had not read when their collection was fenced.
pub(crate) const FENCE_CURSOR: &str = "chroma-ahead";
/// The name of a cursor that [protects rolled back records](hold_rollback) continues with their offsets.
const ROLLBACK_CURSOR_PREFIX: &str = "chroma-rollback-";

const PREFIX: &str = "stratalog.chroma.";
/// Present if Chroma has reported progress on a collection that it does not own yet.
const REPORTED: &str = "stratalog.chroma.reported";
/// Holds Chroma's position if it was past the end of the log, in which case pushes are rejected.
const FENCE: &str = "stratalog.chroma.fence";
/// Holds the position and the range of offsets of the last [replay](crate::advance).
const REPLAY: &str = "stratalog.chroma.replay";
/// Holds the first offset and the last turn of a doubtful [offer](crate::offers).
const OFFERED: &str = "stratalog.chroma.offered";
/// Holds a [`Deletion`].
const DELETED: &str = "stratalog.chroma.deleted";
/// The key of a [`Timer`] continues with its time, so that replicas do not overwrite each other's timers.
const TIMER_PREFIX: &str = "stratalog.chroma.compacted.";

/// Keeps the timers well below the number of attributes that a collection may have.
const MAX_TIMERS: usize = 64;

/// The largest position accepted from Chroma. Skipping to a position also skips SeqIds, so this limit
/// prevents their exhaustion.
pub(crate) const MAX_POSITION: LogOffset = LogOffset(1 << 48);

/// The records up to `offset` had been compacted by the time `millis`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Timer {
    pub(crate) millis: u64,
    pub(crate) offset: LogOffset,
}

impl Timer {
    fn key(self) -> String {
        format!("{TIMER_PREFIX}{}", self.millis)
    }
}

/// An unbroken series of reports that a collection no longer exists in Chroma.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Deletion {
    /// The collection's next offset throughout the series.
    pub(crate) end: LogOffset,
    pub(crate) first_reported: u64,
    pub(crate) last_reported: u64,
}

/// The state of one collection at the time it was read.
pub(crate) struct Markers {
    id: StreamId,
    attributes: Attributes,
}

impl Markers {
    pub(crate) fn read(ingest: &Ingest, id: StreamId) -> Result<Markers> {
        Ok(Markers { id, attributes: ingest.admin().peek_attributes(id)? })
    }

    /// Also reads the collection's cursors, in the same round trip.
    pub(crate) fn read_with_cursors(ingest: &Ingest, id: StreamId) -> Result<(Markers, Vec<Cursor>)> {
        let (attributes, cursors) = ingest.admin().peek_attributes_with_cursors(id)?;
        Ok((Markers { id, attributes }, cursors))
    }

    /// Reads every collection that has markers, in one round trip.
    pub(crate) fn read_all(ingest: &Ingest) -> Result<HashMap<StreamId, Markers>> {
        let all = ingest.admin().find_attributes(PREFIX)?.into_iter();
        Ok(all.map(|(id, attributes)| (id, Markers { id, attributes })).collect())
    }

    /// Returns whether the collection is Chroma's. The service purges and deletes only those.
    pub(crate) fn is_owned(&self) -> bool {
        self.attributes.contains_key(CHROMA_OWNER)
    }

    /// Returns whether the log has been restored since Chroma's positions were last imported.
    pub(crate) fn is_restored(&self) -> bool {
        self.attributes.contains_key(RESTORED)
    }

    /// Returns whether Chroma owns the collection or has reported progress on it.
    pub(crate) fn is_known(&self) -> bool {
        self.is_owned() || self.attributes.contains_key(REPORTED)
    }

    /// Marks the collection as Chroma's, and creates its compaction cursor.
    pub(crate) fn claim(&self, ingest: &Ingest) -> Result<()> {
        if self.is_owned() {
            return Ok(());
        }
        let cursors = ingest.collection(self.id).cursors()?;
        let exists = |name| cursors.iter().any(|cursor| cursor.name == name);
        if !exists(COMPACTION_CURSOR) {
            advance_to(ingest, self.id, COMPACTION_CURSOR, LogOffset(0))?;
        }
        // A fence outlasts its cursor, so a cursor without one was inherited from a fenced collection.
        if exists(FENCE_CURSOR) && Markers::read(ingest, self.id)?.fence().is_none() {
            ingest.collection(self.id).cursor(FENCE_CURSOR).remove()?;
        }
        mark_owned(ingest, &[self.id])?;
        self.remove(ingest, REPORTED)
    }

    /// Records that Chroma has compacted more of the collection, and claims it if that has happened before.
    /// One report is not enough to allow purging records that another program may have written.
    pub(crate) fn note_progress(&self, ingest: &Ingest) -> Result<()> {
        if self.is_known() {
            self.claim(ingest)
        } else {
            ingest.collection(self.id).set_attribute(REPORTED, "")
        }
    }

    /// Returns Chroma's position if the collection is fenced.
    pub(crate) fn fence(&self) -> Option<LogOffset> {
        self.numbers(FENCE).map(|[position]| LogOffset(position))
    }

    /// Fences the collection. Returns `false` if it already has a fence at or after `position`.
    pub(crate) fn set_fence(&self, ingest: &Ingest, position: LogOffset) -> Result<bool> {
        let is_new = self.fence() < Some(position);
        if is_new {
            ingest.collection(self.id).set_attribute(FENCE, position.to_string())?;
        }
        advance_to(ingest, self.id, FENCE_CURSOR, last_read(ingest, self.id)?)?;
        Ok(is_new)
    }

    /// Removes the fence, if there was one when the markers were read.
    pub(crate) fn remove_fence(&self, ingest: &Ingest) -> Result<()> {
        if self.fence().is_some() {
            ingest.collection(self.id).cursor(FENCE_CURSOR).remove()?;
        }
        self.remove(ingest, FENCE)
    }

    /// Returns the position and the offsets of the last replay. It is unfinished while the fence is at that position.
    pub(crate) fn last_replay(&self) -> Option<(LogOffset, Range<LogOffset>)> {
        let [position, start, end] = self.numbers(REPLAY)?.map(LogOffset);
        Some((position, start..end))
    }

    pub(crate) fn set_last_replay(
        &self,
        ingest: &Ingest,
        position: LogOffset,
        range: &Range<LogOffset>,
    ) -> Result<()> {
        ingest.collection(self.id).set_attribute(REPLAY, format!("{position} {} {}", range.start, range.end))
    }

    /// Records a turn of the job that starts at `offset`. Returns `false` if a replica has already taken it.
    pub(crate) fn claim_turn(&self, ingest: &Ingest, offset: LogOffset, turn: u64) -> Result<bool> {
        if self.numbers(OFFERED).is_some_and(|[first, taken]| first == offset.0 && taken >= turn) {
            return Ok(false);
        }
        ingest.collection(self.id).set_attribute(OFFERED, format!("{offset} {turn}")).map(|()| true)
    }

    pub(crate) fn timers(&self) -> impl Iterator<Item = Timer> {
        self.attributes.keys().filter_map(|key| {
            let millis = key.strip_prefix(TIMER_PREFIX)?.parse().ok()?;
            self.numbers(key).map(|[offset]| Timer { millis, offset: LogOffset(offset) })
        })
    }

    /// Adds a timer. If there are too many, it replaces the newest.
    pub(crate) fn add_timer(&self, ingest: &Ingest, timer: Timer) -> Result<()> {
        if let Some(newest) = self.timers().skip(MAX_TIMERS - 1).last() {
            self.remove(ingest, &newest.key())?;
        }
        ingest.collection(self.id).set_attribute(&timer.key(), timer.offset.to_string())
    }

    /// Removes timers that existed when the markers were read.
    pub(crate) fn remove_timers(&self, ingest: &Ingest, matches: impl Fn(Timer) -> bool) -> Result<()> {
        self.timers().filter(|timer| matches(*timer)).try_for_each(|timer| self.remove(ingest, &timer.key()))
    }

    /// Returns the pending deletion of the collection, unless it has since grown to end at `end`.
    pub(crate) fn deletion(&self, end: LogOffset) -> Option<Deletion> {
        let [stored_end, first_reported, last_reported] = self.numbers(DELETED)?;
        (stored_end == end.0).then_some(Deletion { end, first_reported, last_reported })
    }

    pub(crate) fn set_deletion(&self, ingest: &Ingest, deletion: Deletion) -> Result<()> {
        let Deletion { end, first_reported, last_reported } = deletion;
        ingest.collection(self.id).set_attribute(DELETED, format!("{end} {first_reported} {last_reported}"))
    }

    /// Records that the collection is still in use. Writes nothing unless a deletion is pending.
    pub(crate) fn cancel_deletion(&self, ingest: &Ingest) -> Result<()> {
        self.remove(ingest, DELETED)
    }

    /// Removes all markers and Chroma's cursors, so that the collection is no longer Chroma's.
    pub(crate) fn release(&self, ingest: &Ingest) -> Result<()> {
        let mut keys = self.attributes.keys().filter(|key| key.starts_with(PREFIX));
        keys.try_for_each(|key| self.remove(ingest, key))?;
        remove_cursors(ingest, self.id, is_chroma_cursor)
    }

    fn numbers<const N: usize>(&self, key: &str) -> Option<[u64; N]> {
        let fields = str::from_utf8(self.attributes.get(key)?).ok()?.split(' ');
        fields.map(|field| field.parse().ok()).collect::<Option<Vec<_>>>()?.try_into().ok()
    }

    fn remove(&self, ingest: &Ingest, key: &str) -> Result<()> {
        if self.attributes.contains_key(key) {
            ingest.collection(self.id).remove_attribute(key)
        } else {
            Ok(())
        }
    }
}

/// Marks collections as Chroma's. They must have a compaction cursor.
pub(crate) fn mark_owned(ingest: &Ingest, ids: &[StreamId]) -> Result<()> {
    ingest.admin().set_attribute_of_all(ids, CHROMA_OWNER, Some(b""))
}

pub(crate) fn is_chroma_cursor(name: &str) -> bool {
    [COMPACTION_CURSOR, FENCE_CURSOR].contains(&name) || name.starts_with(ROLLBACK_CURSOR_PREFIX)
}

/// Keeps the records after `position`, to which Chroma was rolled back, until it has compacted newer ones.
///
/// A report cannot be ignored after a rollback, because Chroma's compactor repeats its last one to correct a
/// rollback that its system database does not reflect. But it looks the same as one that was delayed, and
/// therefore purges, forks and compaction jobs still start from `position`. Only a report past the current end of
/// the log must have been sent later.
pub(crate) fn hold_rollback(ingest: &Ingest, id: StreamId, position: LogOffset) -> Result<()> {
    let last = ingest.collection(id).log_offsets()?.end.previous();
    advance_to(ingest, id, &format!("{ROLLBACK_CURSOR_PREFIX}{position}-{last}"), position)
}

/// Ends the protection of the rollbacks that a report of `position` must have followed.
pub(crate) fn release_rollbacks(ingest: &Ingest, id: StreamId, position: LogOffset) -> Result<()> {
    let last = |name: &str| name.strip_prefix(ROLLBACK_CURSOR_PREFIX)?.split_once('-')?.1.parse().ok();
    remove_cursors(ingest, id, |name| last(name).is_some_and(|last| LogOffset(last) < position))
}

fn remove_cursors(ingest: &Ingest, id: StreamId, matches: impl Fn(&str) -> bool) -> Result<()> {
    let mut cursors = ingest.collection(id).cursors()?.into_iter().filter(|cursor| matches(&cursor.name));
    cursors.try_for_each(|cursor| ingest.collection(id).cursor(cursor.name).remove().map(drop))
}

/// Purges the records up to `last`, whether or not Chroma has compacted them.
pub(crate) fn purge(ingest: &Ingest, id: StreamId, last: LogOffset) -> Result<()> {
    let seq_id = ingest.collection(id).seq_id_at(last)?.unwrap_or_default();
    for cursor in ingest.collection(id).cursors()?.iter().filter(|cursor| is_chroma_cursor(&cursor.name)) {
        advance_cursor(ingest, id, &cursor.name, seq_id)?;
    }
    ingest.collection(id).purge(seq_id).map(drop)
}

/// Returns the offset of the last record that is compacted or purged.
pub(crate) fn compacted(ingest: &Ingest, id: StreamId) -> Result<LogOffset> {
    Ok(compacted_in(&ingest.collection(id).cursors()?, &ingest.collection(id).log_offsets()?))
}

/// Like [`compacted`], for a collection whose cursors and offsets have already been read.
pub(crate) fn compacted_in(cursors: &[Cursor], offsets: &Range<LogOffset>) -> LogOffset {
    let cursor = cursors.iter().find(|cursor| cursor.name == COMPACTION_CURSOR);
    let purged = offsets.start.previous();
    cursor.map_or(purged, |cursor| cursor.log_offset.max(purged))
}

/// Like [`compacted`], but ignores progress that Chroma reported after a fence or a [rollback](hold_rollback).
pub(crate) fn last_read(ingest: &Ingest, id: StreamId) -> Result<LogOffset> {
    let cursors = ingest.collection(id).cursors()?.into_iter();
    let holds = cursors.filter(|cursor| is_chroma_cursor(&cursor.name));
    let last = holds.map(|cursor| cursor.log_offset).fold(compacted(ingest, id)?, LogOffset::min);
    Ok(last.max(ingest.collection(id).log_offsets()?.start.previous()))
}

/// Like [`advance_cursor`], but moves the cursor to a log offset, or to the purge point if that is later.
pub(crate) fn advance_to(ingest: &Ingest, id: StreamId, name: &str, offset: LogOffset) -> Result<()> {
    advance_cursor(ingest, id, name, ingest.collection(id).seq_id_at(offset)?.unwrap_or_default())
}

/// Creates or advances a cursor, unless it is already further ahead.
///
/// Replicas create and remove the same cursors, so this does not rely on what the handle last saw of them.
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
                // Only the compaction cursor is ever rolled back, and a concurrent removal of any cursor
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

    /// Later releases must still read these keys, values and cursors.
    #[test]
    fn stored_state_matches_version_1() {
        let (ingest, id) = (Ingest::ephemeral().unwrap(), StreamId::from_u128(1));
        let markers = || Markers::read(&ingest, id).unwrap();
        let stored = || {
            let (markers, cursors) = Markers::read_with_cursors(&ingest, id).unwrap();
            let attributes = markers.attributes.into_iter();
            let attributes = attributes.map(|(key, value)| format!("{key}={}", value.escape_ascii()));
            attributes.chain(cursors.into_iter().map(|cursor| cursor.name)).collect::<Vec<_>>()
        };
        markers().note_progress(&ingest).unwrap();
        assert_eq!(stored(), ["stratalog.chroma.reported="]);

        let timer = Timer { millis: 1_000, offset: LogOffset(2) };
        let deletion = Deletion { end: LogOffset(3), first_reported: 4_000, last_reported: 5_000 };
        markers().claim(&ingest).unwrap();
        markers().add_timer(&ingest, timer).unwrap();
        markers().set_deletion(&ingest, deletion).unwrap();
        markers().set_fence(&ingest, LogOffset(6)).unwrap();
        markers().claim_turn(&ingest, LogOffset(7), 1).unwrap();
        markers().set_last_replay(&ingest, LogOffset(6), &(LogOffset(1)..LogOffset(3))).unwrap();
        hold_rollback(&ingest, id, LogOffset(0)).unwrap();
        let expected = [
            "stratalog.chroma.compacted.1000=2",
            "stratalog.chroma.deleted=3 4000 5000",
            "stratalog.chroma.fence=6",
            "stratalog.chroma.offered=7 1",
            "stratalog.chroma.owner=",
            "stratalog.chroma.replay=6 1 3",
            "chroma-ahead",
            "chroma-rollback-0-0",
            "compaction",
        ];
        assert_eq!(stored(), expected);
        assert!(markers().is_owned() && markers().timers().eq([timer]));
        assert_eq!(
            (markers().deletion(deletion.end), markers().fence()),
            (Some(deletion), Some(LogOffset(6)))
        );
    }

    #[test]
    fn slow_progress_report_does_not_undo_a_rollback() {
        let (ingest, id) = (Ingest::ephemeral().unwrap(), StreamId::from_u128(1));
        let seq_ids = ingest.submit_embeddings(id, &vec![OperationRecord::delete("a"); 100]).unwrap();
        let missing = ingest.admin().cursor_state(id, COMPACTION_CURSOR).unwrap();
        // The removal of another cursor does not fail a report.
        ingest.collection(id).cursor(FENCE_CURSOR).remove().unwrap();
        advance_cursor_from(&ingest, id, COMPACTION_CURSOR, seq_ids[99], missing.clone()).unwrap();
        let existing = ingest.admin().cursor_state(id, COMPACTION_CURSOR).unwrap();
        ingest.collection(id).cursor(COMPACTION_CURSOR).rollback(seq_ids[9]).unwrap();
        for state in [missing, existing] {
            advance_cursor_from(&ingest, id, COMPACTION_CURSOR, seq_ids[99], state).unwrap_err();
        }
        assert_eq!(compacted(&ingest, id).unwrap(), LogOffset(10));
    }
}
