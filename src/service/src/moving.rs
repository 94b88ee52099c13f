//! Takes collections from one log to another: from a directory to PostgreSQL, back, or between databases.
//!
//! They keep their log_offsets and cursors. It can be stopped at any moment and started again: it goes on where the target
//! ends, compares all records, and only then drops them from the source.

use std::fmt;

use stratalog::ingest::{Condition, Error, Ingest, LocalIngest, LogRecord, Result, SubmitOptions};
use stratalog::{Batch, Error as LogError, Log, LogOffset, StreamId};

/// Records that are copied together, and their bytes.
const RECORDS: usize = 10_000;
const BYTES: u64 = 4 << 20;

/// After so many failures in a row, without a record between them, it gives up.
const TRIES: u32 = 10;

/// A log that collections are taken from, or to.
pub enum Place {
    /// In a directory, which is locked.
    Directory(LocalIngest),
    /// In PostgreSQL.
    #[cfg(feature = "postgres")]
    Database(stratalog_postgres::PostgresIngest),
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Place::Directory(_) => "Directory",
            #[cfg(feature = "postgres")]
            Place::Database(_) => "Database",
        })
    }
}

/// What was moved.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Moved {
    /// Collections with records or cursors.
    pub collections: u64,
    /// Records that are in the target now, those of earlier runs included.
    pub records: u64,
}

impl Place {
    /// The log in a directory, or the one at an address such as `postgres://log@north,south,west/log`.
    ///
    /// # Errors
    /// As opening it.
    pub fn open(place: &str, one_node_is_enough: bool) -> Result<Place> {
        #[cfg(feature = "postgres")]
        if is_address(place) {
            let options = stratalog_postgres::PostgresOptions::new().one_node_is_enough(one_node_is_enough);
            return Ok(Place::Database(options.connect(place)?));
        }
        let _ = one_node_is_enough;
        Ok(Place::Directory(LocalIngest::open(place)?))
    }

    /// As [`open`](Place::open), of a log that something was written to. It makes no directory.
    ///
    /// # Errors
    /// As opening it, and if there is none.
    pub fn existing(place: &str, one_node_is_enough: bool) -> Result<Place> {
        if !is_address(place) && Log::open_read_only(place)?.id().is_none() {
            return Err(
                LogError::Invalid(format!("{place}: expected a log, found an empty directory")).into()
            );
        }
        Place::open(place, one_node_is_enough)
    }

    /// Returns the open log.
    #[must_use]
    pub fn ingest(&self) -> &dyn Ingest {
        match self {
            Place::Directory(ingest) => ingest,
            #[cfg(feature = "postgres")]
            Place::Database(ingest) => ingest,
        }
    }

    /// All that ever had a record or a cursor.
    fn collections(&self) -> Result<Vec<StreamId>> {
        let mut all = match self {
            Place::Directory(ingest) => {
                let streams = ingest.log().streams()?;
                streams.into_iter().map(|stream| stream.stream).collect()
            }
            #[cfg(feature = "postgres")]
            Place::Database(ingest) => ingest.collections()?,
        };
        all.extend(self.ingest().status()?.cursors.into_iter().map(|cursor| cursor.stream));
        all.sort_unstable();
        all.dedup();
        Ok(all)
    }
}

#[cfg(feature = "postgres")]
fn is_address(place: &str) -> bool {
    stratalog_postgres::PostgresIngest::is_address(place)
}

#[cfg(not(feature = "postgres"))]
fn is_address(_: &str) -> bool {
    false
}

/// Moves these collections, or all if none is named. With `keep`, the source keeps them. `tell` is called after each.
///
/// Nothing else may write to them meanwhile. A log in a directory is locked; stop what writes to a database.
///
/// # Errors
/// As reading and writing; if both are the same log, if the source never had a collection that is named, and if the target
/// has other records of one.
pub fn run(
    from: &Place,
    to: &Place,
    only: &[StreamId],
    keep: bool,
    mut tell: impl FnMut(StreamId, u64),
) -> Result<Moved> {
    check_two_logs(from.ingest(), to.ingest(), keep)?;
    for id in only {
        check_known(from.ingest(), *id)?;
    }
    let all = if only.is_empty() { from.collections()? } else { only.to_vec() };
    let mut moved = Moved::default();
    for id in all {
        let records = move_one(from.ingest(), to.ingest(), id, keep)?;
        moved.collections += 1;
        moved.records += records;
        tell(id, records);
    }
    #[cfg(feature = "postgres")]
    if let (Place::Database(source), false) = (from, keep) {
        source.remove_purged()?;
    }
    Ok(moved)
}

/// What is compared with itself is always there: it would be dropped from the only place that has it.
fn check_two_logs(from: &dyn Ingest, to: &dyn Ingest, keep: bool) -> Result<()> {
    let (from, to) = (from.status()?.log_id, to.status()?.log_id);
    if keep || from != to || from.is_empty() {
        return Ok(());
    }
    let text = format!(
        "move: expected two logs, found log {from} in both places; nothing was dropped. If one is a copy of the other, keep \
         the records in the source"
    );
    Err(LogError::Invalid(text).into())
}

fn check_known(from: &dyn Ingest, id: StreamId) -> Result<()> {
    if from.log_offsets(id)?.end <= LogOffset(1) && from.cursors(id)?.is_empty() {
        let text = format!("collection {id}: expected one that the source has or had, found no trace of it");
        return Err(LogError::Invalid(text).into());
    }
    Ok(())
}

fn move_one(from: &dyn Ingest, to: &dyn Ingest, id: StreamId, keep: bool) -> Result<u64> {
    let source = from.log_offsets(id)?;
    let there = to.log_offsets(id)?;
    if there.end < source.start {
        to.continue_log(id, source.start)?;
    } else if there.end > source.end {
        let (expected, found) = (source.end.previous(), there.end.previous());
        return Err(wrong(
            id,
            format!("up to log_offset {expected} in the target, found them up to {found}"),
        ));
    }
    let begins = to.log_offsets(id)?.start;
    if begins > source.start && !source.is_empty() {
        // It had these numbers, and they are gone there: they are not given out again.
        let expected = format!(
            "records from log_offset {} on in the target, or none ever, found them from {begins} on",
            source.start
        );
        return Err(wrong(id, expected));
    }
    copy(from, to, id, source.end)?;
    for cursor in from.cursors(id)? {
        // Up to where the target begins there is nothing to apply.
        let start = to.log_offsets(id)?.start.previous();
        let at = to.seq_id_at(id, cursor.log_offset.max(start))?.unwrap_or_default();
        match to.advance_cursor(id, &cursor.name, at) {
            // It was moved before, and went on.
            Ok(_) | Err(Error::Log(LogError::CursorDirection { .. })) => {}
            Err(error) => return Err(error),
        }
    }
    let records = compare(from, to, id, source.start, source.end)?;
    if !keep {
        let now = from.log_offsets(id)?.end;
        if now != source.end {
            return Err(wrong(
                id,
                format!("that nothing else writes to it, found a new one at log_offset {}", source.end),
            ));
        }
        from.delete_log(id)?;
    }
    Ok(records)
}

/// Copies what the target does not have yet.
fn copy(from: &dyn Ingest, to: &dyn Ingest, id: StreamId, end: LogOffset) -> Result<()> {
    let mut failures = 0;
    loop {
        let next = to.log_offsets(id)?.end;
        let records = if next < end { from.read_log(id, next, RECORDS, BYTES)? } else { Vec::new() };
        if records.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::new();
        records.iter().for_each(|record| batch.push(record.record.payload()));
        // So nothing is written twice, whatever became of the last try.
        let options = SubmitOptions::new().condition(Condition::NextOffset(next));
        match to.submit_batch(id, &batch, &options) {
            Ok(_) => failures = 0,
            Err(Error::OutcomeUnknown { .. } | Error::Log(LogError::Conflict { .. })) if failures < TRIES => {
                failures += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Compares all records, byte by byte. Returns how many there are.
fn compare(
    from: &dyn Ingest,
    to: &dyn Ingest,
    id: StreamId,
    start: LogOffset,
    end: LogOffset,
) -> Result<u64> {
    let (mut next, mut count) = (start, 0);
    while next < end {
        let expected = from.read_log(id, next, RECORDS, BYTES)?;
        let found = to.read_log(id, next, expected.len(), u64::MAX)?;
        let same = |(a, b): (&LogRecord, &LogRecord)| {
            a.log_offset == b.log_offset && a.record.payload() == b.record.payload()
        };
        let equal = expected.iter().zip(&found).take_while(|both| same(*both)).count();
        if equal < expected.len() || equal == 0 {
            let at = LogOffset(next.0 + equal as u64);
            return Err(wrong(
                id,
                format!("the same record at log_offset {at} in the target, found another or none"),
            ));
        }
        count += equal as u64;
        next = LogOffset(next.0 + equal as u64);
    }
    Ok(count)
}

fn wrong(id: StreamId, expected: String) -> Error {
    LogError::Invalid(format!(
        "collection {id}: expected {expected}; nothing of it was dropped from the source"
    ))
    .into()
}
