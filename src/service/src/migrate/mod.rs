//! Copies a stopped log into a new one, for example from a directory to PostgreSQL.
//!
//! Log offsets, deletions, cursors, bases, attributes and names are preserved. At most one of the two logs accepts writes:
//! the source is marked as migrated before it is copied, and the target as [`INCOMPLETE`] until it has been verified.

mod parallel;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use stratalog::ingest::{CollectionInfo, CollectionStatus, Ingest, IngestOptions, LogRecord};
use stratalog::internal::{
    Attributes, BASE_PREFIX, Base, CHROMA_OWNER, CHROMA_RETENTION_CURSOR, CollectionStart, INCOMPLETE,
    Location, MIGRATED, MIGRATED_SEQ_ID,
};
use stratalog::{Batch, Condition, Cursor, Error, ErrorKind, Log, LogOffset, Result, SeqId, StreamId};
use tempfile::TempDir;

use crate::cluster::markers::{self, CHROMA_CURSORS, Markers};
use crate::cluster::timers;
use parallel::Report;

/// Limits on each batch of copied records. Every thread can have one in memory.
const BATCH_RECORDS: usize = 10_000;
const BATCH_BYTES: u64 = 1 << 20;

/// The prefix of the attributes that describe one particular log, and are therefore not copied.
const LOCAL_PREFIX: &str = "stratalog.local.";
const HAS_LOG: &str = "it already has a log; migrate to a new directory or schema";
const START_AGAIN: &str = "remove the target's directory or drop its schema, and migrate again";

/// The totals of a migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MigrationStats {
    /// The number of collections migrated.
    pub collections: u64,
    /// The number of records copied and verified.
    pub records: u64,
}

/// Opens or creates the log at `location`, which is a directory or a PostgreSQL address.
///
/// # Errors
/// Fails if `location` is anything else, or if the log cannot be opened.
pub fn open(location: &str, allow_single_node: bool) -> Result<Ingest> {
    open_with(location, allow_single_node, true)
}

/// Works like [`open`], but creates a log in a database only if `create` is set.
#[cfg_attr(not(feature = "postgres"), expect(unused_variables))]
fn open_with(location: &str, allow_single_node: bool, create: bool) -> Result<Ingest> {
    match Location::parse(location)? {
        Location::Directory(path) => Ok(Ingest::open(path)?),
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

fn open_read_only(directory: &Path) -> Result<Log> {
    let log =
        stratalog::Options::new().read_mode(stratalog::ReadMode::Positioned).open_read_only(directory)?;
    if log.id().is_none() {
        return Err(invalid(format!("no log found in {}: the directory is empty", directory.display())));
    }
    Ok(log)
}

/// Copies the log at `from` to `to`, where it creates a new log. The source stays readable, but accepts no more writes.
///
/// `on_progress` is called after each batch with the number of records verified so far and the total.
///
/// # Errors
/// Fails without copying anything if the source is missing, empty, read-only, already migrated or a directory that is
/// in use, if it belongs to a `stratalog.chroma` database, if retention has overrun one of its cursors, if a cursor
/// other than Chroma's has records or a deletion left, or if `to` already has a log or is inside the source. After any later error, the
/// target cannot be opened and must be removed, and the source accepts writes again.
pub fn run(
    from: &str,
    to: &str,
    allow_single_node: bool,
    on_progress: impl FnMut(u64, u64),
) -> Result<MigrationStats> {
    let in_source = |error| invalid(format!("source: {error}"));
    let source = Source::open(from, allow_single_node).map_err(in_source)?;
    if is_inside(Path::new(to), Path::new(from)) && matches!(Location::parse(to)?, Location::Directory(_)) {
        return Err(invalid("target: it is inside the source; migrate to a new directory elsewhere"));
    }
    // Such a database stores SeqIds in its records and attributes, and the copy would have other ones.
    if source.ingest.collection("chroma/catalog").log_offsets().map_err(in_source)?.end > LogOffset(1) {
        return Err(invalid("source: it is a Chroma database's log; copy it with `stratalog-chroma backup`"));
    }
    // A mistyped target must not interrupt the source's writers.
    check_target(to, allow_single_node).map_err(in_target)?;
    if source.set_migrated(true).map_err(in_source)? {
        return Err(invalid(format!(
            "the source has been migrated before, so the new log may have later writes; migrate that log instead. \
             If nothing has used the earlier target, as after an interruption, remove it, and then delete the \
             file {MIGRATED} in the source's directory or set is_migrated to false in its table `metadata`"
        )));
    }
    let (target, stats) = fill_target(&source, to, allow_single_node, on_progress).map_err(|error| {
        let still_marked = |cause| invalid(format!("{error}. The source still rejects writes: {cause}"));
        source.set_migrated(false).map_or_else(still_marked, |_| error.clone())
    })?;
    // The mark may have been removed meanwhile.
    source.set_migrated(true).map_err(in_source)?;
    target.collection(INCOMPLETE.0).remove_attribute(INCOMPLETE.1)?;
    target.close()?;
    source.ingest.close()?;
    Ok(stats)
}

/// Creates a verified copy of `source`, which is still marked as incomplete.
fn fill_target(
    source: &Source,
    to: &str,
    allow_single_node: bool,
    mut on_progress: impl FnMut(u64, u64),
) -> Result<(Ingest, MigrationStats)> {
    let collections = source.list()?;
    if collections.is_empty() {
        return Err(invalid("the source has no collections; check its location"));
    }
    check_consumers(&collections)?;
    let target = open(to, allow_single_node).map_err(in_target)?;
    // Another process may have created the log since it was checked.
    if !Collection::list(&target)?.is_empty() {
        return Err(in_target(invalid(HAS_LOG)));
    }
    target.collection(INCOMPLETE.0).set_attribute(
        INCOMPLETE.1,
        format!("the log is the target of an unfinished migration; if that has stopped, {START_AGAIN}"),
    )?;
    let total =
        collections.values().map(|collection| collection.offsets.end.0 - collection.offsets.start.0).sum();
    copy(source, &target, &collections, |done| on_progress(done, total))
        .map_err(|error| invalid(format!("{error}; {START_AGAIN}")))?;
    let count = collections
        .values()
        .filter(|collection| collection.offsets.end > collection.last_deleted.next())
        .count();
    Ok((target, MigrationStats { collections: count as u64, records: total }))
}

/// Fails if a consumer has not caught up.
///
/// It may have applied records after its cursor, and would not recognize their copies, which have higher SeqIds. Chroma
/// goes by log offsets, which stay the same.
fn check_consumers(collections: &Collections) -> Result<()> {
    let log_wide = collections.get(&StreamId::ALL).into_iter().flat_map(|all| all.cursors.keys());
    for collection in collections.values() {
        if let Some(name) = collection.waiting_deletions.first() {
            let is_log_wide = log_wide.clone().any(|other| other == name);
            let removal = if is_log_wide { "--retire" } else { "--collection COLLECTION --remove" };
            return Err(collection.error(&format!(
                "it was deleted, and the consumer of cursor {name:?} has yet to learn of that, so its store may still \
                 have the collection's data. Let the consumer catch up, stop it, and migrate again. If it is gone for \
                 good, pass --skip-deletion to `stratalog cursors {removal} NAME`"
            )));
        }
        let mut names = collection.cursors.keys().chain(log_wide.clone());
        if let Some(name) =
            names.find(|name| collection.has_backlog(name) && !collection.is_chroma_cursor(name))
        {
            return Err(collection.error(&format!(
                "cursor {name:?} has not reached its last record. The records get new SeqIds, so its consumer \
                 could apply some of them twice. Let the consumer catch up, stop it, and migrate again. \
                 `stratalog cursors` lists all cursors that are behind. It can also advance one past records that \
                 you choose to skip, and remove or retire one that has no consumer"
            )));
        }
    }
    Ok(())
}

/// Returns whether `path` would be created in `directory` or below it.
fn is_inside(path: &Path, directory: &Path) -> bool {
    let parent = std::path::absolute(path).ok().and_then(|path| path.parent()?.canonicalize().ok());
    parent.zip(directory.canonicalize().ok()).is_some_and(|(parent, directory)| parent.starts_with(directory))
}

/// Fails if the target is unreachable or has a log.
///
/// Even an empty log is refused, because a service that has it open would serve the unfinished copy.
fn check_target(location: &str, allow_single_node: bool) -> Result<()> {
    let exists = match Location::parse(location)? {
        Location::Directory(directory) => open_read_only(directory).is_ok(),
        _ => match open_with(location, allow_single_node, false) {
            Err(error) if error.kind() != ErrorKind::InvalidArgument => return Err(error),
            result => result.is_ok(),
        },
    };
    if exists { Err(invalid(HAS_LOG)) } else { Ok(()) }
}

fn in_target(error: Error) -> Error {
    invalid(format!("target: {error}"))
}

/// Copies `collections`, and verifies that both logs then hold exactly those.
fn copy(
    source: &Source,
    to: &Ingest,
    collections: &Collections,
    mut on_progress: impl FnMut(u64),
) -> Result<()> {
    // Consumers compare new SeqIds with those that they have stored, and the source's clock may have been ahead.
    let committed = source.ingest.status()?.committed;
    to.admin().continue_seq_ids(committed.next())?;
    // A feed must not take a store that the source has fed for that of another log.
    to.collection(MIGRATED_SEQ_ID.0).set_attribute(MIGRATED_SEQ_ID.1, committed.to_string())?;
    // The deletions precede the log-wide cursors, whose consumers have learned of them already.
    let all = Vec::from_iter(collections.values());
    let deleted =
        Vec::from_iter(collections.values().filter(|collection| collection.last_deleted > LogOffset(0)));
    continue_logs(to, deleted.iter().map(|collection| (collection.id, collection.last_deleted.next())))?;
    let delete = |collection: &&Collection, _: Report<'_>| {
        tracing::info!(id = %collection.id, "copying an earlier deletion to the target, so that its offsets are not reused");
        to.admin().delete_if_empty(collection.id).map(drop)
    };
    parallel::for_each(&deleted, delete, drop)?;
    continue_logs(to, collections.values().map(|collection| (collection.id, collection.offsets.start)))?;
    let mut done = 0;
    let count = |records| {
        done += records;
        on_progress(done);
    };
    parallel::for_each(&all, |collection, report| collection.copy(&source.ingest, to, report), count)?;
    for (log, listed) in [("source", source.list()?), ("target", Collection::list(to)?)] {
        let is_changed =
            |collection: &&Collection| listed.get(&collection.id) != collections.get(&collection.id);
        if let Some(collection) = collections.values().chain(listed.values()).find(is_changed) {
            return Err(collection.error(&format!(
                "it changed in the {log} during the migration; stop every program that uses either log"
            )));
        }
    }
    Ok(())
}

/// Gives each of the empty collections its next log offset.
fn continue_logs(log: &Ingest, starts: impl Iterator<Item = (StreamId, LogOffset)>) -> Result<()> {
    let starts = starts.map(|(id, next)| (id, CollectionStart { next, cursor: None }));
    log.admin().continue_logs(starts.collect()).map(drop)
}

/// The log that is being copied.
struct Source {
    ingest: Ingest,
    directory: Option<PathBuf>,
    _locks: Vec<SharedLock>,
    _snapshot: Option<TempDir>,
}

impl Source {
    fn open(location: &str, allow_single_node: bool) -> Result<Source> {
        let Location::Directory(directory) = Location::parse(location)? else {
            let ingest = open_with(location, allow_single_node, false)?;
            return Ok(Source { ingest, directory: None, _locks: Vec::new(), _snapshot: None });
        };
        // A writer locks both of these. Shared locks exclude it without the changes that opening the log for
        // writing would make. Where locking is not possible, the final comparison still detects a writer.
        let open = |name| File::open(directory.join(name)).ok().map(SharedLock);
        let locks: Vec<_> = [".", "LOCK"].into_iter().filter_map(open).collect();
        if locks.iter().any(|lock| matches!(lock.0.try_lock_shared(), Err(TryLockError::WouldBlock))) {
            return Err(invalid(format!(
                "{} is in use; stop the program that writes to it",
                directory.display()
            )));
        }
        let mut log = open_read_only(directory)?;
        let mut snapshot = None;
        // A read-only log hides the last commit of a writer that was killed, but its snapshots include it.
        if log.admin().unconfirmed_records()? > 0 {
            let failed = |error: &dyn Display| {
                invalid(format!("cannot read its last commit ({error}); run `stratalog recover` on it first"))
            };
            let path = snapshot.insert(TempDir::new().map_err(|error| failed(&error))?).path().join("log");
            log.snapshot(&path).map_err(|error| failed(&error))?;
            log = open_read_only(&path)?;
        }
        Ok(Source {
            ingest: IngestOptions::new().wrap(log)?,
            directory: Some(directory.to_owned()),
            _locks: locks,
            _snapshot: snapshot,
        })
    }

    /// Makes the log reject writes, or accept them again. Returns the previous setting.
    fn set_migrated(&self, is_migrated: bool) -> Result<bool> {
        let Some(directory) = &self.directory else { return self.ingest.admin().set_migrated(is_migrated) };
        let marker = directory.join(MIGRATED);
        let update = || -> io::Result<bool> {
            let previous = marker.try_exists()?;
            match (previous, is_migrated) {
                (false, true) => File::create(&marker)?.sync_all()?,
                (true, false) => fs::remove_file(&marker)?,
                _ => {}
            }
            File::open(directory)?.sync_all().map(|()| previous)
        };
        update().map_err(|error| {
            invalid(format!(
                "cannot write {}, which keeps writers out of a migrated log: {error}. Run the command as the \
                 directory's owner, or restore a backup before migrating it",
                marker.display()
            ))
        })
    }

    /// Lists the collections, and fails if a copy would hide a loss of records.
    fn list(&self) -> Result<Collections> {
        self.ingest.log().map(Log::refresh).transpose()?;
        let collections = Collection::list(&self.ingest)?;
        for Cursor { stream, name, log_offset, seq_id, .. } in self.ingest.status()?.cursors {
            // The target cannot place a cursor before its first record, so its consumer would notice no gap.
            if let Some(collection) = collections.get(&stream)
                && log_offset.next() < collection.offsets.start
                && let Some(purged) = self.ingest.collection(stream).stats()?.purged
                && seq_id < purged.seq_id
            {
                if log_offset < collection.last_deleted {
                    return Err(collection.error(&format!(
                        "its deletion waits for cursor {name:?}, and migrating would hide it from that consumer; \
                         run the consumer first, or erase the deleted records from its store and run `stratalog \
                         cursors` with --collection NAME --advance CURSOR --to 0 --skip-deletion"
                    )));
                }
                return Err(collection.error(&format!(
                    "records that cursor {name:?} has not consumed were purged, and migrating would hide \
                     that from its consumer; to accept the loss, use `stratalog cursors` to advance it to \
                     SeqId {} or drop it (with `--retire` if it is log-wide and its consumer is gone for good)",
                    purged.seq_id
                )));
            }
        }
        Ok(collections)
    }
}

struct SharedLock(File);

impl Drop for SharedLock {
    /// Unlocks explicitly, because a child process shares the lock between `fork` and `exec`.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

type Collections = BTreeMap<StreamId, Collection>;

/// Everything that a migration preserves about a collection, apart from its records.
#[derive(PartialEq, Eq)]
struct Collection {
    id: StreamId,
    name: Option<String>,
    offsets: Range<LogOffset>,
    last_deleted: LogOffset,
    /// The cursors whose consumers have yet to learn of that deletion.
    waiting_deletions: Vec<String>,
    cursors: BTreeMap<String, LogOffset>,
    attributes: Attributes,
    /// The base of a squash, with 0 for its SeqId, which the copy changes.
    base: Option<Base>,
    /// The last record that awaits a purge. Its retention period starts again, because each log has its own clock.
    expiring: Option<LogOffset>,
}

impl Collection {
    /// Returns a collection that has never been used.
    fn new(id: StreamId) -> Self {
        Collection {
            id,
            name: None,
            offsets: LogOffset(1)..LogOffset(1),
            last_deleted: LogOffset(0),
            waiting_deletions: Vec::new(),
            cursors: BTreeMap::new(),
            attributes: Attributes::new(),
            base: None,
            expiring: None,
        }
    }

    /// Lists the collections that have a cursor or an attribute, or have ever had a record.
    fn list(ingest: &Ingest) -> Result<Collections> {
        let mut all = Collections::new();
        for CollectionInfo { id, name, status, .. } in ingest.collections()? {
            let CollectionStatus { log_offsets: offsets, last_deleted, .. } = status;
            all.insert(id, Collection { name, offsets, last_deleted, ..Collection::new(id) });
        }
        for (id, next) in ingest.admin().tombstones(None, usize::MAX)? {
            all.insert(
                id,
                Collection { offsets: next..next, last_deleted: next.previous(), ..Collection::new(id) },
            );
        }
        all.retain(|_, collection| collection.offsets.end > LogOffset(1));
        let cursors = ingest.status()?.cursors;
        for Cursor { stream, name, .. } in ingest.admin().waiting_deletions(&cursors, &[])? {
            all.entry(*stream)
                .or_insert_with(|| Collection::new(*stream))
                .waiting_deletions
                .push(name.clone());
        }
        for Cursor { stream, name, log_offset, .. } in cursors {
            let collection = all.entry(stream).or_insert_with(|| Collection::new(stream));
            collection.cursors.insert(name, log_offset.max(collection.offsets.start.previous()));
        }
        for (id, attributes) in ingest.admin().find_attributes("", None, usize::MAX)? {
            let markers = Markers { id, attributes };
            let expiring = markers.timers().map(|timer| timer.offset).max();
            let mut attributes = markers.attributes;
            if attributes.extract_if(.., |key, _| key.starts_with(BASE_PREFIX)).count() > 0
                && let Some(collection) = all.get_mut(&id)
            {
                let base = Base::find(&ingest.collection(id), collection.offsets.clone())?;
                collection.base = base.map(|base| Base { end_seq_id: SeqId(0), ..base });
            }
            attributes.retain(|key, _| !key.starts_with(LOCAL_PREFIX) && !markers::is_timed(key));
            if !attributes.is_empty() && !id.is_lease() {
                let collection = all.entry(id).or_insert_with(|| Collection::new(id));
                (collection.attributes, collection.expiring) = (attributes, expiring);
            }
        }
        Ok(all)
    }

    /// Returns whether there are records after a cursor. A log-wide cursor that the collection lacks has passed none.
    fn has_backlog(&self, cursor: &str) -> bool {
        self.cursors.get(cursor).map_or(self.offsets.start, |offset| offset.next()) < self.offsets.end
    }

    /// Any consumer can call its cursor `compaction`, but only the service creates both of Chroma's cursors.
    fn is_chroma_cursor(&self, name: &str) -> bool {
        CHROMA_CURSORS.contains(&name) && self.cursors.contains_key(CHROMA_RETENTION_CURSOR)
    }

    /// Copies the records, and then everything else.
    fn copy(&self, from: &Ingest, to: &Ingest, report: Report<'_>) -> Result<()> {
        let mut next = self.offsets.start;
        while next < self.offsets.end {
            let count = self.copy_batch(from, to, next)?;
            next.0 += count;
            report(count)?;
        }
        self.copy_metadata(to)
    }

    /// Copies one batch that starts at `first`, and compares it byte for byte. Returns its number of records.
    fn copy_batch(&self, from: &Ingest, to: &Ingest, first: LogOffset) -> Result<u64> {
        let from = from.collection(self.id);
        let limit = BATCH_RECORDS.min(to.max_batch_size()) as u64;
        let records = match from.read_page(
            first,
            limit.min(self.offsets.end.0 - first.0) as usize,
            BATCH_BYTES,
        ) {
            Err(Error::Gone { .. }) if self.attributes.contains_key(CHROMA_OWNER) => {
                return Err(self.error(&format!(
                    "a repair has removed offset {first}, and a new log cannot have a gap. Save the intact records \
                     with `stratalog cat --log SOURCE --collection {}`. If Chroma has not compacted past the gap, \
                     set its log_position to {} and write those after the old position to Chroma again. Migrate once \
                     the service has purged the gap",
                    self.id,
                    self.offsets.end.previous()
                )));
            }
            Err(Error::Gone { .. }) => {
                return Err(self.error(&format!(
                    "a repair has removed offset {first}, and a new log cannot have a gap. Wait until its consumers \
                     have purged the gap, or else give the intact records new offsets with `stratalog cat --log \
                     SOURCE --collection {} | stratalog ingest --log SOURCE --collection NEW` and delete the \
                     original",
                    self.id
                )));
            }
            result => result?,
        };
        let mut batch = Batch::new();
        records.iter().for_each(|record| batch.push(record.record.payload()));
        let to = to.collection(self.id);
        to.append(batch.condition(Condition::NextOffset(first)))?;
        let copies = to.read_page(first, records.len(), u64::MAX)?;
        let is_equal = |(a, b): (&LogRecord, &LogRecord)| {
            a.log_offset == b.log_offset && a.record.payload() == b.record.payload()
        };
        if records.is_empty() || records.len() != copies.len() || !records.iter().zip(&copies).all(is_equal) {
            return Err(self.error(&format!("the records from offset {first} are missing or different")));
        }
        Ok(records.len() as u64)
    }

    /// Copies the name, the cursors, the base and the attributes.
    fn copy_metadata(&self, to: &Ingest) -> Result<()> {
        if let Some(name) = &self.name {
            to.admin().name_collection(name)?;
        }
        for (name, offset) in &self.cursors {
            markers::advance_to(to, self.id, name, *offset)?;
        }
        if let Some(base) = self.base {
            let to = to.collection(self.id);
            Base { end_seq_id: to.seq_id_at(base.end)?.unwrap_or_default(), ..base }.store(&to)?;
        }
        self.expiring.map_or(Ok(()), |last| timers::restart(to, self.id, last))?;
        self.attributes.iter().try_for_each(|(key, value)| to.collection(self.id).set_attribute(key, value))
    }

    fn error(&self, reason: &str) -> Error {
        let name = self.name.as_ref().map_or_else(|| self.id.to_string(), |name| format!("{name:?}"));
        invalid(format!("cannot migrate collection {name}: {reason}"))
    }
}

fn invalid(message: impl Into<String>) -> Error {
    Error::Invalid(message.into())
}
