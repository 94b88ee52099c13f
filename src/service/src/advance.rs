//! Advances a collection to Chroma's position after the log has fallen behind, typically through a restore.
//!
//! Chroma reads only the offsets after its position. The uncompacted records before it are of two kinds:
//! records from the backup, which Chroma has already applied, and records acknowledged since the restore,
//! which it has never seen. Only the operator knows where the second kind begins.

use std::ops::Range;

use stratalog::ingest::{Error, Ingest, Result, SubmitOptions};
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
/// Pushes are rejected until the last step. An interrupted call resumes when it is repeated with the same
/// arguments.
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
    let initial_markers = Markers::read(ingest, id)?;
    let (stored, last_read) = (ingest.collection(id).log_offsets()?, markers::last_read(ingest, id)?);
    if position < last_read {
        return Err(invalid(
            id,
            &format!("it is already compacted up to offset {last_read}, past position {position}"),
        ));
    }
    let is_behind = position >= stored.end;
    if is_behind && initial_markers.fence() < Some(position) {
        let reason = format!(
            "Chroma is not known to have reached position {position}. Check the arguments, or run \
             `stratalogd import-positions` first"
        );
        return Err(invalid(id, &reason));
    }
    let saved_name = format!("{id} before {position}");
    let saved = StreamId::named(&saved_name);
    let saved_range = ingest.collection(saved).log_offsets()?;
    let is_resumed = initial_markers.fence().is_some() && !saved_range.is_empty();
    let unread = if is_resumed {
        // A push that was in flight when the fence was set may have committed after the fork.
        Some(saved_range.start..if is_behind { stored.end } else { saved_range.end })
    } else if let Some(Replay::From(first)) = replay
        && (stored.start..=last_read).contains(&first)
        && !is_behind
        && saved_range.end == LogOffset(1)
    {
        // Pushes filled the gap before Chroma's next report, so the records that it skipped look compacted.
        Some(first..stored.end)
    } else {
        Some(last_read.next()..stored.end).filter(|unread| !unread.is_empty() && position > last_read)
    };
    let replayed = match (&unread, replay) {
        (Some(unread), _) => replay_range(id, unread, replay)?,
        (None, Some(Replay::From(_))) => {
            return Err(invalid(id, "Chroma skips no uncompacted records, so there is nothing to replay"));
        }
        (None, _) => stored.end..stored.end,
    };
    if is_behind && !stored.is_empty() {
        check_consumers(ingest, id, stored.end.previous())?;
    }

    initial_markers.claim(ingest)?;
    initial_markers.set_fence(ingest, position)?;
    if let Some(unread) = &unread {
        if !is_resumed {
            ingest.collection(id).fork(saved_name, unread.start)?;
        }
        markers::advance_to(ingest, saved, SAVED_CURSOR, LogOffset(0))?;
        Markers::read(ingest, saved)?.release(ingest)?;
        copy(ingest, id, ingest.collection(saved).log_offsets()?.end..unread.end, saved)?;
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
    if !is_behind && !is_resumed && !replayed.is_empty() {
        warn!(
            "Chroma may also apply some of the replayed records at their original offsets, {} to {}. Upsert \
             any record that was both added and changed there",
            replayed.start,
            replayed.end.previous()
        );
    }
    Ok(AdvanceReport { saved: unread.map(|_| saved), replayed: replayed.end.0 - replayed.start.0 })
}

/// Tells the operator how to move a collection forward.
pub(crate) fn instructions(id: StreamId, position: LogOffset) -> String {
    format!(
        "confirm the position in Chroma's system database, then run `stratalogd advance --log DIR_OR_URL \
         --collection {id} --position {position}`"
    )
}

fn replay_range(id: StreamId, unread: &Range<LogOffset>, replay: Option<Replay>) -> Result<Range<LogOffset>> {
    match replay {
        Some(Replay::Nothing) => Ok(unread.end..unread.end),
        Some(Replay::From(first)) if unread.contains(&first) => Ok(first..unread.end),
        _ => {
            let (first, last) = (unread.start, unread.end.previous());
            let reason = format!(
                "Chroma may never have read the records at offsets {first} to {last}. Pass --replay-from \
                 with the first offset that was written after the restore, or --no-replay if there is none"
            );
            Err(invalid(id, &reason))
        }
    }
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
        ingest.collection(target).append_encoded(&batch, &SubmitOptions::new())?;
    }
    Ok(())
}

fn batch_records(range: &Range<LogOffset>) -> usize {
    (range.end.0 - range.start.0).min(BATCH_RECORDS as u64) as usize
}

fn invalid(id: StreamId, reason: &str) -> Error {
    LogError::Invalid(format!("cannot advance collection {id}: {reason}")).into()
}
