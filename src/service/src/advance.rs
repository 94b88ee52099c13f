//! Advances a collection to Chroma's position after the log has fallen behind, typically through a restore.
//!
//! Chroma reads only the offsets after its position. The uncompacted records before it are of two kinds:
//! records from the backup, which Chroma has already applied, and records acknowledged since the restore,
//! which it has never seen. Only the operator knows where the second kind begins.

use std::ops::Range;

use stratalog::ingest::{Error, Ingest, Result};
use stratalog::{Batch, Cursor, Error as LogError, LogOffset, StreamId};
use tracing::warn;

use crate::markers::{self, COMPACTION_CURSOR, Markers};

/// Limits on each batch of copied records.
const BATCH_RECORDS: usize = 1_000;
const BATCH_BYTES: u64 = 4 << 20;
/// Keeps saved records from counting as consumed.
const SAVED_CURSOR: &str = "saved";

/// Selects the uncompacted records to append again after Chroma's position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Replay {
    /// The record at this offset and all later ones.
    From(LogOffset),
    /// No records.
    Nothing,
}

/// The result of [`run`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdvanceReport {
    /// The collection that holds a copy of the uncompacted records, if there were any.
    pub saved: Option<StreamId>,
    /// The number of records that were appended again.
    pub replayed: u64,
}

/// Makes collection `id` accept pushes again, starting after `position`, Chroma's last compacted offset.
///
/// Uncompacted records are first saved in a fork named `ID before POSITION`, where a cursor protects them.
/// Pushes are rejected until the last step. An interrupted call must be repeated with the same arguments.
/// No offset is replayed twice.
///
/// # Errors
/// Fails without changing anything if Chroma would skip records and `replay` is `None`, if `position` or
/// `replay` is out of range, or if another consumer has yet to read records that must be purged. Skipping
/// offsets cannot be undone, so a position past the end must first have been reported by Chroma or
/// [imported](crate::positions::import). Backend errors are also returned.
pub fn run(
    ingest: &Ingest,
    id: StreamId,
    position: LogOffset,
    replay: Option<Replay>,
) -> Result<AdvanceReport> {
    let saved_name = format!("{id} before {position}");
    let saved = StreamId::named(&saved_name);
    let before = State::read(ingest, id, saved)?;
    let replayed = before.check(position, replay).map_err(|reason| invalid(id, &reason))?;
    let (stored, unread) = (&before.stored, before.unread(position));
    let is_behind = position >= stored.end;
    if is_behind && !stored.is_empty() {
        check_consumers(ingest, id, stored.end.previous())?;
    }

    before.markers.claim(ingest)?;
    before.markers.set_fence(ingest, position)?;
    if !replayed.is_empty() {
        before.markers.set_last_replay(ingest, position, &replayed)?;
    }
    let saves = !(unread.is_empty() && replayed.is_empty() || before.is_copy_deleted());
    if saves {
        if !before.was_copied() {
            ingest.collection(id).fork(saved_name, unread.start.min(replayed.start))?;
        }
        markers::advance_to(ingest, saved, SAVED_CURSOR, LogOffset(0))?;
        Markers::read(ingest, saved)?.release(ingest)?;
        copy(ingest, id, ingest.collection(saved).log_offsets()?.end..replayed.end, saved)?;
    }
    let fenced = Markers::read(ingest, id)?;
    if is_behind {
        if !stored.is_empty() {
            markers::purge(ingest, id, stored.end.previous())?;
        }
        ingest.collection(id).continue_at(position.next())?;
    }
    let next = skip_copied(ingest, saved, replayed.clone(), id, position.next().max(replayed.end))?;
    copy(ingest, saved, next..replayed.end, id)?;
    markers::advance_to(ingest, id, COMPACTION_CURSOR, position)?;
    fenced.remove_fence(ingest)?;
    if replayed.contains(&position) {
        warn!(
            "Chroma may also apply some of the replayed records at their original offsets, {} to {}. Upsert \
             any record that was both added and changed there",
            replayed.start,
            replayed.end.previous()
        );
    }
    Ok(AdvanceReport { saved: saves.then_some(saved), replayed: replayed.end.0 - replayed.start.0 })
}

/// A collection at the start of [`run`].
struct State {
    markers: Markers,
    stored: Range<LogOffset>,
    last_read: LogOffset,
    /// The offsets of the copy that an earlier run has saved for the same position.
    saved: Range<LogOffset>,
}

impl State {
    fn read(ingest: &Ingest, id: StreamId, saved: StreamId) -> Result<State> {
        Ok(State {
            markers: Markers::read(ingest, id)?,
            stored: ingest.collection(id).log_offsets()?,
            last_read: markers::last_read(ingest, id)?,
            saved: ingest.collection(saved).log_offsets()?,
        })
    }

    fn was_copied(&self) -> bool {
        self.saved.end > LogOffset(1)
    }

    fn is_copy_deleted(&self) -> bool {
        self.was_copied() && self.saved.is_empty()
    }

    /// Returns the uncompacted offsets, unless Chroma reads all of them from `position`.
    fn unread(&self, position: LogOffset) -> Range<LogOffset> {
        let first = if position > self.last_read { self.last_read.next() } else { self.stored.end };
        first..self.stored.end
    }

    /// Returns the offsets to replay, or the reason why the arguments do not fit the collection.
    fn check(
        &self,
        position: LogOffset,
        replay: Option<Replay>,
    ) -> std::result::Result<Range<LogOffset>, String> {
        let (last_read, end) = (self.last_read, self.stored.end);
        let (fence, last_replay) = (self.markers.fence(), self.markers.last_replay());
        let is_behind = position >= end;
        if let Some((target, range)) = &last_replay
            && fence == Some(*target)
            && !(position == *target && self.is_copy_deleted())
        {
            let first = range.start;
            if (position, replay) != (*target, Some(Replay::From(first))) {
                return Err(format!(
                    "finish the interrupted `stratalogd advance` with --position {target} --replay-from {first}"
                ));
            }
            // A push that was in flight when the fence was set may have committed since.
            return Ok(first..if is_behind { end } else { range.end });
        }
        if position < last_read {
            return Err(format!(
                "it is already compacted up to offset {last_read}, past position {position}"
            ));
        }
        let is_replay = matches!(replay, Some(Replay::From(_)));
        if fence != Some(position) && (is_behind || is_replay && fence.is_some()) {
            return Err(format!(
                "Chroma is not known to be at position {position}. Check the arguments, or run \
                 `stratalogd import-positions` first"
            ));
        }
        let unread = self.unread(position);
        // If pushes filled the gap before Chroma's next report, the records that it skipped look compacted.
        let oldest = if is_behind { unread.start } else { self.stored.start };
        match replay {
            Some(Replay::From(first))
                if self.was_copied() || last_replay.is_some_and(|(_, range)| first < range.end) =>
            {
                Err("an earlier advance has dealt with those records, so there is nothing to replay"
                    .to_owned())
            }
            Some(Replay::From(first)) if (oldest..end).contains(&first) && first <= position => {
                Ok(first..end)
            }
            Some(Replay::From(first)) if unread.is_empty() || first > position => {
                Err(format!("Chroma skips no stored record at offset {first}, so there is nothing to replay"))
            }
            _ if unread.is_empty() || replay == Some(Replay::Nothing) => Ok(end..end),
            _ => Err(format!(
                "Chroma may never have read the records at offsets {} to {}. Pass --replay-from with the first \
                 offset that was written after the restore, or --no-replay if there is none",
                unread.start,
                end.previous()
            )),
        }
    }
}

/// Tells the operator how to move a collection forward.
pub(crate) fn instructions(id: StreamId, position: LogOffset) -> String {
    format!(
        "confirm the position in Chroma's system database, then run `stratalogd advance --log DIR_OR_URL \
         --collection {id} --position {position}`"
    )
}

fn check_consumers(ingest: &Ingest, id: StreamId, last: LogOffset) -> Result<()> {
    let mut cursors = ingest.collection(id).cursors()?.into_iter();
    let blocker = cursors.find(|cursor| cursor.log_offset < last && !markers::is_chroma_cursor(&cursor.name));
    let Some(Cursor { name, .. }) = blocker else { return Ok(()) };
    let reason =
        format!("cursor {name:?} has not reached offset {last}; let its consumer catch up, or drop it");
    Err(invalid(id, &reason))
}

/// Returns the first offset in `range` that an interrupted run has not yet copied to `target`.
fn skip_copied(
    ingest: &Ingest,
    source: StreamId,
    mut range: Range<LogOffset>,
    target: StreamId,
    mut target_offset: LogOffset,
) -> Result<LogOffset> {
    while !range.is_empty() {
        let originals =
            ingest.collection(source).read_page(range.start, batch_records(&range), BATCH_BYTES)?;
        let copies = ingest.collection(target).read_page(target_offset, originals.len(), BATCH_BYTES)?;
        let pairs = originals.iter().zip(&copies);
        let Some((original, copy)) =
            pairs.take_while(|(a, b)| a.record.payload() == b.record.payload()).last()
        else {
            break;
        };
        (range.start, target_offset) = (original.log_offset.next(), copy.log_offset.next());
    }
    Ok(range.start)
}

fn copy(ingest: &Ingest, source: StreamId, mut range: Range<LogOffset>, target: StreamId) -> Result<()> {
    while !range.is_empty() {
        let records = ingest.collection(source).read_page(range.start, batch_records(&range), BATCH_BYTES)?;
        let missing = || invalid(source, &format!("the record at offset {} is missing", range.start));
        range.start = records.last().ok_or_else(missing)?.log_offset.next();
        let mut batch = Batch::new();
        records.iter().for_each(|record| batch.push(record.record.payload()));
        ingest.collection(target).append(&batch)?;
    }
    Ok(())
}

fn batch_records(range: &Range<LogOffset>) -> usize {
    (range.end.0 - range.start.0).min(BATCH_RECORDS as u64) as usize
}

fn invalid(id: StreamId, reason: &str) -> Error {
    LogError::Invalid(format!("cannot advance collection {id}: {reason}")).into()
}
