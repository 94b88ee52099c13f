//! Migrates collections between logs, for example from a directory to PostgreSQL.
//!
//! Log offsets, cursors, names and producer sequence numbers are preserved. Nothing is deleted from the
//! source until every collection has been copied and verified. Each step is idempotent, so an interrupted
//! migration resumes when it is run again.

use std::collections::BTreeMap;
use std::ops::Range;

use stratalog::backend::CollectionStart;
use stratalog::ingest::{Condition, Error, Ingest, LogRecord, Producer as _, Result, SubmitOptions};
use stratalog::{Batch, Cursor, Error as LogError, Location, Log, LogOffset, StreamId};

use crate::markers::{self, Marker};
use crate::server::producers::is_clock_cursor;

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

/// Opens or creates the log at `location`, which is a directory or a PostgreSQL address.
///
/// # Errors
/// Fails if `location` is anything else, or if the log cannot be opened.
pub fn open(location: &str, allow_single_node: bool) -> Result<Ingest> {
    open_with(location, allow_single_node, true)
}

/// Like [`open`], but never creates a log.
///
/// # Errors
/// Also fails if there is no log at `location`.
pub fn open_existing(location: &str, allow_single_node: bool) -> Result<Ingest> {
    open_with(location, allow_single_node, false)
}

#[cfg_attr(not(feature = "postgres"), expect(unused_variables))]
fn open_with(location: &str, allow_single_node: bool, create: bool) -> Result<Ingest> {
    match Location::parse(location)? {
        Location::Directory(path) => {
            if !create && Log::open_read_only(path)?.id().is_none() {
                return Err(invalid(format!("no log found in {}: the directory is empty", path.display())));
            }
            Ok(Ingest::open(path)?)
        }
        #[cfg(feature = "postgres")]
        Location::Postgres(address) => {
            let options = stratalog_postgres::PostgresOptions::new().allow_single_node(allow_single_node);
            options.create(create).connect(address)
        }
        #[cfg(not(feature = "postgres"))]
        Location::Postgres(_) => Err(invalid("stratalogd was built without the `postgres` feature")),
        Location::Service(_) => Err(invalid(
            "this command cannot use a service URL; pass the log's directory or PostgreSQL address",
        )),
    }
}

/// Migrates the `selected` collections, or all collections if the slice is empty.
///
/// `on_progress` is called after each batch with the number of records verified so far and the total.
///
/// Stop the writers first. A record that is written to the source during the migration stays there.
///
/// # Errors
/// Fails if the source and target are the same log, the source is empty or lacks a selected collection,
/// retention has overrun one of its cursors, the target has conflicting records or purges unconsumed ones, or
/// the source changes. Backend errors are also returned.
pub fn run(
    from: &Ingest,
    to: &Ingest,
    selected: &[StreamId],
    keep_source: bool,
    mut on_progress: impl FnMut(u64, u64),
) -> Result<MigrationStats> {
    check_distinct(from, to, keep_source)?;
    let (collections, targets) = (Collection::select(from, selected)?, Collection::list(to)?);
    if collections.is_empty() {
        return Err(invalid("the source has no collections; check its location"));
    }
    // Copying the offsets of a stale source would make the target reject the records of the right one.
    if !keep_source
        && collections.values().all(Collection::is_empty)
        && collections.keys().any(|id| !targets.contains_key(id))
    {
        return Err(invalid(
            "the source has no records or cursors, and may have been migrated already; check its location, or \
             use --keep-source to copy only its offsets",
        ));
    }
    let mut starts = BTreeMap::new();
    for (id, collection) in &collections {
        collection.check_cursors(from)?;
        targets.get(id).map_or(Ok(()), |target| collection.check_target(&target.offsets))?;
        starts.insert(*id, CollectionStart { next: collection.offsets.start, cursor: None });
    }
    to.continue_logs(starts)?;

    let total =
        collections.values().map(|collection| collection.offsets.end.0 - collection.offsets.start.0).sum();
    let mut records = 0;
    for collection in collections.values() {
        let mut next = collection.offsets.start;
        while next < collection.offsets.end {
            let count = collection.copy_batch(from, to, next)?;
            next.0 += count;
            records += count;
            on_progress(records, total);
        }
        collection.copy_metadata(to)?;
    }
    for copy in to.collections()? {
        let start = copy.status.log_offsets.start;
        collections.get(&copy.id).map_or(Ok(()), |collection| collection.check_retained(start))?;
    }
    let mut producers = from.producers()?;
    producers.retain(|producer| collections.contains_key(&producer.collection));
    check_unchanged(from, selected, &collections)?;
    to.restore_producers(&producers)?;

    if !keep_source {
        collections.values().try_for_each(|collection| collection.delete(from))?;
        from.reclaim()?;
        check_unchanged(from, selected, &collections)?;
    }
    Ok(MigrationStats { collections: collections.len() as u64, records })
}

/// Rejects migrating a log to itself, which would pass verification and then delete the only copy.
fn check_distinct(from: &Ingest, to: &Ingest, keep_source: bool) -> Result<()> {
    let (from, to) = (from.status()?.log_id, to.status()?.log_id);
    if keep_source || from != to || from.is_empty() {
        return Ok(());
    }
    Err(invalid(format!(
        "the source and target are the same log ({from}); if one is a copy of the other, use --keep-source"
    )))
}

/// Fails if a record has been written to the source since `before` was listed.
fn check_unchanged(from: &Ingest, selected: &[StreamId], before: &Collections) -> Result<()> {
    for (id, collection) in Collection::list(from)? {
        let is_changed =
            before.get(&id).map_or(selected.is_empty(), |old| old.offsets.end != collection.offsets.end);
        if is_changed {
            return Err(collection.error(
                "it was written to during the migration; stop its writers and run the command again",
            ));
        }
    }
    Ok(())
}

type Collections = BTreeMap<StreamId, Collection>;

/// The state of a collection at the time it was listed.
#[derive(Clone)]
struct Collection {
    id: StreamId,
    name: Option<String>,
    offsets: Range<LogOffset>,
    cursors: Vec<Cursor>,
}

impl Collection {
    /// Lists the collections that have a cursor or have ever had a record.
    fn list(ingest: &Ingest) -> Result<Collections> {
        // The cursors are read first, so that none of them is past the end of its collection.
        let status = ingest.status()?;
        if let Some(shard) = status.unavailable_shards.first() {
            return Err(invalid(format!(
                "cannot migrate while shard {shard:?} is unavailable; try again later"
            )));
        }
        let new = |id, name, offsets| Collection { id, name, offsets, cursors: Vec::new() };
        let listed = ingest.collections()?.into_iter();
        let mut all: Collections =
            listed.map(|info| (info.id, new(info.id, info.name, info.status.log_offsets))).collect();
        // Skip the producer expiry cursors, whose SeqIds would be meaningless in another log.
        for cursor in status.cursors.into_iter().filter(|cursor| !is_clock_cursor(&cursor.name)) {
            let id = cursor.stream;
            all.entry(id).or_insert_with(|| new(id, None, LogOffset(1)..LogOffset(1))).cursors.push(cursor);
        }
        Ok(all)
    }

    /// Lists the `selected` collections, or all collections if the slice is empty.
    fn select(ingest: &Ingest, selected: &[StreamId]) -> Result<Collections> {
        let all = Collection::list(ingest)?;
        if selected.is_empty() {
            return Ok(all);
        }
        let missing = |id| invalid(format!("collection {id} does not exist in the source"));
        selected.iter().map(|id| Ok((*id, all.get(id).ok_or_else(|| missing(id))?.clone()))).collect()
    }

    /// Returns whether the collection has no records or cursors, as is the case after its migration.
    fn is_empty(&self) -> bool {
        self.offsets.is_empty() && self.cursors.is_empty()
    }

    /// Rejects a cursor that retention has overrun. The target cannot place a cursor before its first record,
    /// so the consumer would never learn of the loss. Markers are exempt, as they have no consumer.
    fn check_cursors(&self, from: &Ingest) -> Result<()> {
        for Cursor { name, log_offset, seq_id, .. } in &self.cursors {
            if log_offset.next() < self.offsets.start
                && Marker::parse(name).is_none()
                && let Some(purged) = from.collection(self.id)?.purged
                && *seq_id < purged.seq_id
            {
                return Err(self.error(&format!(
                    "records that cursor {name:?} has not consumed were purged, and migrating would hide \
                     that from its consumer; to accept the loss, use `stratalog cursors` to advance it to \
                     SeqId {} or drop it",
                    purged.seq_id
                )));
            }
        }
        Ok(())
    }

    /// Checks that a collection with the offsets `target` can be extended to a copy of this one.
    fn check_target(&self, target: &Range<LogOffset>) -> Result<()> {
        let (source, last) = (&self.offsets, target.end.previous());
        // Once a collection has been migrated, writers may add to it in the target.
        let problem = if target.end > source.end && !self.is_empty() {
            format!("the target ends at offset {last}, past the source at {}", source.end.previous())
        } else if target.start > source.start && !source.is_empty() {
            format!("the target has purged the offsets before {}, and they cannot be reused", target.start)
        } else if target.end < source.start && !target.is_empty() {
            format!("the target has records up to offset {last}, but the source starts at {}", source.start)
        } else {
            return Ok(());
        };
        Err(self.error(&format!("{problem}; migrate to a new directory or schema")))
    }

    /// Checks that a copy that starts at `start` still has every unconsumed record. The target's retention
    /// limits can purge verified records before the cursors that protect them have been copied.
    fn check_retained(&self, start: LogOffset) -> Result<()> {
        let slowest = self.cursors.iter().map(|cursor| cursor.log_offset.next()).min();
        let unconsumed = slowest.unwrap_or_default().max(self.offsets.start)..self.offsets.end;
        if unconsumed.is_empty() || start <= unconsumed.start {
            return Ok(());
        }
        Err(self.error(&format!(
            "the target purged the offsets before {start} during the migration; the source is unchanged, so \
             migrate to a new directory or schema that has no retention limits"
        )))
    }

    /// Copies one batch that starts at `first`, unless the target already has that offset, and compares the
    /// two logs byte for byte. Returns the number of records that were verified.
    fn copy_batch(&self, from: &Ingest, to: &Ingest, first: LogOffset) -> Result<u64> {
        let limit = (self.offsets.end.0 - first.0).min(BATCH_RECORDS.min(to.max_batch_size()) as u64);
        let records = from.read_log(self.id, first, limit as usize, BATCH_BYTES)?;
        let mut batch = Batch::new();
        records.iter().for_each(|record| batch.push(record.record.payload()));
        // The condition prevents duplicates if an attempt with an unknown outcome was applied.
        let options = SubmitOptions::new().condition(Condition::NextOffset(first));
        let mut retries = 0;
        while to.log_offsets(self.id)?.end == first {
            match to.submit_batch(self.id, &batch, &options) {
                Ok(_) => break,
                Err(Error::OutcomeUnknown { .. } | Error::Log(LogError::Conflict { .. }))
                    if retries < MAX_RETRIES =>
                {
                    retries += 1;
                }
                Err(error) => return Err(error),
            }
        }
        let copies = to.read_log(self.id, first, records.len(), BATCH_BYTES)?;
        let is_equal = |(a, b): &(&LogRecord, &LogRecord)| {
            a.log_offset == b.log_offset && a.record.payload() == b.record.payload()
        };
        match records.iter().zip(&copies).take_while(is_equal).count() {
            0 => {
                Err(self
                    .error(&format!("the record at offset {first} is missing or different in the target")))
            }
            count => Ok(count as u64),
        }
    }

    /// Copies the name and the cursors.
    fn copy_metadata(&self, to: &Ingest) -> Result<()> {
        if let Some(name) = &self.name {
            to.name_collection(name)?;
        }
        let id = self.id;
        for Cursor { name, log_offset, .. } in &self.cursors {
            // An earlier run may have copied the cursor, and its consumer may have advanced it since.
            markers::advance_cursor(to, id, name, to.seq_id_at(id, *log_offset)?.unwrap_or_default())?;
        }
        Ok(())
    }

    /// Removes only the cursors and records that were listed, so that a concurrent write is not lost.
    fn delete(&self, from: &Ingest) -> Result<()> {
        for cursor in &self.cursors {
            from.drop_cursor(self.id, &cursor.name)?;
        }
        if !self.offsets.is_empty() {
            let last = from.seq_id_at(self.id, self.offsets.end.previous())?;
            from.purge_upto(self.id, last.unwrap_or_default())?;
        }
        Ok(())
    }

    fn error(&self, reason: &str) -> Error {
        let name = self.name.as_ref().map_or_else(|| self.id.to_string(), |name| format!("{name:?}"));
        invalid(format!("cannot migrate collection {name}: {reason}"))
    }
}

fn invalid(message: impl Into<String>) -> Error {
    LogError::Invalid(message.into()).into()
}
