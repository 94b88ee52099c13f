//! Migrates collections between logs, for example from a directory to PostgreSQL.
//!
//! Offsets and cursors are preserved. A migration can be interrupted and rerun: it resumes at the end of the
//! target, and deletes a collection from the source only after verifying every record.

use stratalog::ingest::{Condition, Error, Ingest, LogRecord, Producer as _, Result, SubmitOptions};
use stratalog::{Batch, Error as LogError, Log, LogOffset, StreamId};
#[cfg(feature = "postgres")]
use stratalog_postgres::is_address;

use crate::markers;

/// Limits on each batch of copied records.
const BATCH_RECORDS: usize = 10_000;
const BATCH_BYTES: u64 = 4 << 20;

/// The maximum number of consecutive retries without progress.
const MAX_RETRIES: u32 = 10;

/// The totals of a migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MigrationStats {
    /// The number of collections migrated.
    pub collections: u64,
    /// The number of records verified in the target, including those copied by earlier runs.
    pub records: u64,
}

/// Opens or creates the log at `location`, which is a directory or a `postgres://` URL.
///
/// # Errors
/// Fails if the log cannot be opened.
pub fn open(location: &str, allow_single_node: bool) -> Result<Ingest> {
    #[cfg(feature = "postgres")]
    if is_address(location) {
        let options = stratalog_postgres::PostgresOptions::new().allow_single_node(allow_single_node);
        return options.connect(location);
    }
    let _ = allow_single_node;
    Ok(Ingest::open(location)?)
}

/// Like [`open`], but does not create a log directory.
///
/// # Errors
/// Fails if the directory contains no log or the log cannot be opened.
pub fn open_existing(location: &str, allow_single_node: bool) -> Result<Ingest> {
    if !is_address(location) && Log::open_read_only(location)?.id().is_none() {
        return Err(LogError::Invalid(format!("no log found in {location}: the directory is empty")).into());
    }
    open(location, allow_single_node)
}

/// Returns every collection that has a cursor or has ever had a record.
fn collections(ingest: &Ingest) -> Result<Vec<StreamId>> {
    let mut ids: Vec<_> = ingest.collections()?.iter().map(|collection| collection.id).collect();
    ids.extend(ingest.status()?.cursors.into_iter().map(|cursor| cursor.stream));
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

#[cfg(not(feature = "postgres"))]
fn is_address(_: &str) -> bool {
    false
}

/// Migrates the `selected` collections, or all collections if the slice is empty.
///
/// `on_progress` is called with each migrated collection and its record count. The collections must not be
/// written to during the migration. A directory is protected by its lock, but writers to a database must be
/// stopped first.
///
/// # Errors
/// Fails if the source and target are the same log, a selected collection does not exist, or the target has
/// conflicting records. Backend errors are also returned.
pub fn run(
    from: &Ingest,
    to: &Ingest,
    selected: &[StreamId],
    keep_source: bool,
    mut on_progress: impl FnMut(StreamId, u64),
) -> Result<MigrationStats> {
    check_distinct(from, to, keep_source)?;
    for id in selected {
        check_exists(from, *id)?;
    }
    let ids = if selected.is_empty() { collections(from)? } else { selected.to_vec() };
    let mut stats = MigrationStats::default();
    for id in ids {
        let records = migrate_collection(from, to, id, keep_source)?;
        stats.collections += 1;
        stats.records += records;
        on_progress(id, records);
    }
    if !keep_source {
        from.reclaim()?;
    }
    Ok(stats)
}

/// Rejects migrating a log to itself, which would pass verification and then delete the only copy.
fn check_distinct(from: &Ingest, to: &Ingest, keep_source: bool) -> Result<()> {
    let (from, to) = (from.status()?.log_id, to.status()?.log_id);
    if keep_source || from != to || from.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the source and target are the same log ({from}); if one is a copy of the other, use --keep-source"
    );
    Err(LogError::Invalid(message).into())
}

fn check_exists(from: &Ingest, id: StreamId) -> Result<()> {
    if from.log_offsets(id)?.end <= LogOffset(1) && from.cursors(id)?.is_empty() {
        let message = format!("collection {id} does not exist in the source");
        return Err(LogError::Invalid(message).into());
    }
    Ok(())
}

fn migrate_collection(from: &Ingest, to: &Ingest, id: StreamId, keep_source: bool) -> Result<u64> {
    let source = from.log_offsets(id)?;
    let target = to.log_offsets(id)?;
    if target.end < source.start {
        to.continue_log(id, source.start)?;
    } else if target.end > source.end {
        let (source_last, target_last) = (source.end.previous(), target.end.previous());
        return Err(migration_error(
            id,
            format!("the target ends at offset {target_last}, past the source at {source_last}"),
        ));
    }
    let target_start = to.log_offsets(id)?.start;
    if target_start > source.start && !source.is_empty() {
        return Err(migration_error(
            id,
            format!("the target has purged the offsets before {target_start}, and they cannot be reused"),
        ));
    }
    copy(from, to, id, source.end)?;
    for cursor in from.cursors(id)? {
        // A cursor cannot be placed before the target's purge point.
        let start = to.log_offsets(id)?.start.previous();
        let seq_id = to.seq_id_at(id, cursor.log_offset.max(start))?.unwrap_or_default();
        // An earlier run may have copied the cursor, and its consumer may have advanced it since.
        markers::advance_cursor(to, id, &cursor.name, seq_id)?;
    }
    let records = compare(from, to, id, source.start, source.end)?;
    if !keep_source {
        let current_end = from.log_offsets(id)?.end;
        if current_end != source.end {
            return Err(migration_error(
                id,
                format!("a record was written at offset {} during the migration", source.end),
            ));
        }
        from.delete_log(id)?;
    }
    Ok(records)
}

/// Copies the records that the target does not have yet.
fn copy(from: &Ingest, to: &Ingest, id: StreamId, end: LogOffset) -> Result<()> {
    let mut failures = 0;
    loop {
        let next = to.log_offsets(id)?.end;
        let records =
            if next < end { from.read_log(id, next, BATCH_RECORDS, BATCH_BYTES)? } else { Vec::new() };
        if records.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::new();
        records.iter().for_each(|record| batch.push(record.record.payload()));
        // The condition prevents duplicates if an attempt with an unknown outcome was applied.
        let options = SubmitOptions::new().condition(Condition::NextOffset(next));
        match to.submit_batch(id, &batch, &options) {
            Ok(_) => failures = 0,
            Err(Error::OutcomeUnknown { .. } | Error::Log(LogError::Conflict { .. }))
                if failures < MAX_RETRIES =>
            {
                failures += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Compares the source and target byte for byte, and returns the number of records.
fn compare(from: &Ingest, to: &Ingest, id: StreamId, start: LogOffset, end: LogOffset) -> Result<u64> {
    let mut next = start;
    while next < end {
        let expected = from.read_log(id, next, BATCH_RECORDS, BATCH_BYTES)?;
        let actual = to.read_log(id, next, expected.len(), u64::MAX)?;
        let is_equal = |(a, b): (&LogRecord, &LogRecord)| {
            a.log_offset == b.log_offset && a.record.payload() == b.record.payload()
        };
        let matching = expected.iter().zip(&actual).take_while(|pair| is_equal(*pair)).count();
        if matching < expected.len() || matching == 0 {
            let offset = LogOffset(next.0 + matching as u64);
            return Err(migration_error(
                id,
                format!("the record at offset {offset} is missing or different in the target"),
            ));
        }
        next = LogOffset(next.0 + matching as u64);
    }
    Ok(next.0 - start.0)
}

fn migration_error(id: StreamId, reason: String) -> Error {
    LogError::Invalid(format!("cannot migrate collection {id}: {reason}; it was not deleted from the source"))
        .into()
}
