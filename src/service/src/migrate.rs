//! Migrates collections between logs, for example from a directory to PostgreSQL.
//!
//! Log offsets, cursors, attributes, names and producer sequence numbers are preserved. Nothing is deleted
//! from the source until every collection has been copied and verified. Each step is idempotent, so an
//! interrupted migration resumes when it is run again.
//!
//! Between runs, the source may purge records, and change cursors and attributes. The target follows only if
//! it is an unused copy of the source, and otherwise the migration fails. A collection that was deleted looks
//! like one that was moved, so both logs remember the progress of each collection in a note,
//! which is one of its attributes.

use std::collections::BTreeMap;
use std::ops::Range;

use stratalog::backend::{Attributes, CollectionStart, ProducerState};
use stratalog::ingest::{Condition, Error, Ingest, LogRecord, Producer as _, Result, SubmitOptions};
use stratalog::{Batch, Cursor, Error as LogError, Location, Log, LogOffset, StreamId};

use crate::markers;

/// Limits on each batch of copied records.
const BATCH_RECORDS: usize = 10_000;
const BATCH_BYTES: u64 = 4 << 20;

/// The maximum number of consecutive retries without progress.
const MAX_RETRIES: u32 = 10;

/// The prefix of the attributes that describe one particular log, and are therefore not copied.
const LOCAL_PREFIX: &str = "stratalog.local.";
/// The target's note from the start of a copy until its end.
const COPYING: &str = "copying";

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
/// Stop the writers and consumers first. A record that is written to the source during the migration stays
/// there. A copy left by an earlier run is brought up to date, including purges, deletions and cursors.
///
/// # Errors
/// Fails if the source and target are the same log, the source is empty or lacks a selected collection,
/// the selection leaves a load behind, retention has overrun one of the source's cursors, the target has
/// conflicting records or cursors or purges unconsumed records, or the source changes. Backend errors are also
/// returned.
pub fn run(
    from: &Ingest,
    to: &Ingest,
    selected: &[StreamId],
    keep_source: bool,
    mut on_progress: impl FnMut(u64, u64),
) -> Result<MigrationStats> {
    let (from_id, to_id) = (from.status()?.log_id, to.status()?.log_id);
    if !keep_source {
        check_distinct(&from_id, &to_id)?;
    }
    let (source_notes, target_notes) = (Notes::new(from, &to_id), Notes::new(to, &from_id));
    let (listed, targets) = (Collection::select(from, selected)?, Collection::list(to)?);
    let mut collections = listed.clone();
    // A collection that had only cursors or attributes is no longer listed once they are removed.
    for &id in targets.keys().filter(|id| selected.is_empty() && !listed.contains_key(id)) {
        if target_notes.get(id)?.is_some() {
            collections.insert(id, Collection::new(id));
        }
    }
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
    if !selected.is_empty() {
        check_loads(from, to, selected)?;
    }
    // Nothing is changed until every collection has been checked.
    let mut copies = Vec::new();
    for (&id, collection) in &collections {
        collection.check_cursors(from)?;
        let target = targets.get(&id).cloned().unwrap_or_else(|| Collection::new(id));
        let moved = source_notes.moved_end(id)?;
        let is_unused = target_notes.get(id)?.is_some_and(|note| note == COPYING || note == target.copied());
        let is_copy = moved.is_none() && (target.is_empty() || is_unused);
        collection.check_target(&target.offsets, moved)?;
        let difference = collection.find_stale(&target, moved);
        match &difference {
            _ if is_copy => copies.push((collection, target, difference.is_some())),
            Some(difference) => {
                return Err(collection.error(&format!(
                    "{difference}, and the target is not an unused copy of the source; make the same change in \
                     both logs, or migrate to a new directory or schema"
                )));
            }
            None => {}
        }
    }
    let is_any_stale = copies.iter().any(|(.., is_stale)| *is_stale);
    let is_newly_deleted = |source: &Collection, target: &Collection| {
        source.is_deleted
            && (target.offsets.end < source.offsets.end
                || target.offsets.end == source.offsets.end && !target.is_deleted)
    };
    let deleted = copies.iter().filter(|(source, target, ..)| is_newly_deleted(source, target));
    let deleted: Vec<_> = deleted.map(|(source, ..)| source.id).collect();
    for (collection, mut target, is_stale) in copies {
        target_notes.set(collection.id, Some(COPYING))?;
        if is_stale {
            // The source's cursors and attributes are copied again below.
            target.offsets.end = target.offsets.end.min(collection.offsets.start);
            target.delete(to)?;
        }
    }
    if is_any_stale {
        to.admin().reclaim()?;
    }
    let start = |collection: &Collection| CollectionStart { next: collection.offsets.start, cursor: None };
    to.admin()
        .continue_logs(collections.iter().map(|(id, collection)| (*id, start(collection))).collect())?;
    for id in deleted {
        to.admin().delete_if_empty(id)?;
        // The deletion has removed the note too.
        target_notes.set(id, Some(COPYING))?;
    }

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
    let copies = Collection::list(to)?;
    for (id, copy) in &copies {
        collections.get(id).map_or(Ok(()), |collection| collection.check_retained(copy.offsets.start))?;
    }
    let producers = producers_of(from, &collections)?;
    check_unchanged(from, selected, &listed, |old, new| old.copied() == new.copied())?;
    to.admin().restore_producers(&producers)?;

    for (&id, collection) in &collections {
        if !keep_source {
            source_notes.set(id, Some(&collection.moved()))?;
            target_notes.set(id, None)?;
        } else if target_notes.get(id)?.is_some_and(|note| note == COPYING) {
            target_notes.set(id, copies.get(&id).map(Collection::copied).as_deref())?;
        }
    }
    if !keep_source {
        collections.values().try_for_each(|collection| collection.delete(from))?;
        from.admin().reclaim()?;
        check_unchanged(from, selected, &listed, |old, new| old.offsets.end == new.offsets.end)?;
    }
    Ok(MigrationStats {
        collections: collections.values().filter(|collection| !collection.is_deleted).count() as u64,
        records,
    })
}

/// Rejects migrating a log to itself, which would pass verification and then delete the only copy.
fn check_distinct(from: &str, to: &str) -> Result<()> {
    if from != to || from.is_empty() {
        return Ok(());
    }
    Err(invalid(format!(
        "the source and target are the same log ({from}); if one is a copy of the other, use --keep-source"
    )))
}

/// Rejects leaving behind a load that may have written to a `selected` collection, since it could then be
/// repeated in the target. A producer moves with the collection of its last batch.
fn check_loads(from: &Ingest, to: &Ingest, selected: &[StreamId]) -> Result<()> {
    for last in from.admin().producers()? {
        let id = last.collection;
        if last.spans_collections()
            && !selected.contains(&id)
            && to.last_sequence(last.producer)? < Some(last.sequence)
            && from.collection(id).log_offsets()?.end > last.first_log_offset
        {
            return Err(invalid(format!(
                "a load wrote to several collections, and the target can recognize it only together with the \
                 last of them; add --collection {id}"
            )));
        }
    }
    Ok(())
}

/// Returns the producers that move with `collections`.
fn producers_of(from: &Ingest, collections: &Collections) -> Result<Vec<ProducerState>> {
    let mut producers = from.admin().producers()?;
    producers.retain(|last| collections.contains_key(&last.collection));
    Ok(producers)
}

/// Fails unless each collection in the source `is_same` as when `before` was listed.
fn check_unchanged(
    from: &Ingest,
    selected: &[StreamId],
    before: &Collections,
    is_same: impl Fn(&Collection, &Collection) -> bool,
) -> Result<()> {
    let after = Collection::list(from)?;
    for &id in before.keys().chain(after.keys().filter(|_| selected.is_empty())) {
        let absent = Collection::new(id);
        let [old, new] = [before, &after].map(|listed| listed.get(&id).unwrap_or(&absent));
        if !is_same(old, new) {
            return Err(new.error(
                "it changed during the migration; stop its writers and consumers, and run the command again",
            ));
        }
    }
    Ok(())
}

/// What one log remembers about migrating collections from or to another.
///
/// The target's note is [`COPYING`] or [`Collection::copied`], and the source's is [`Collection::moved`].
struct Notes<'a> {
    log: &'a Ingest,
    key: String,
}

impl<'a> Notes<'a> {
    fn new(log: &'a Ingest, other_log: &str) -> Self {
        Notes { log, key: format!("{LOCAL_PREFIX}migration.{other_log}") }
    }

    fn get(&self, id: StreamId) -> Result<Option<String>> {
        Ok(self.log.collection(id).attribute(&self.key)?.and_then(|note| String::from_utf8(note).ok()))
    }

    fn set(&self, id: StreamId, note: Option<&str>) -> Result<()> {
        self.log.admin().set_attribute_of_all(&[id], &self.key, note.map(str::as_bytes))
    }

    /// Returns the offset before which the source has handed its records over to the target.
    fn moved_end(&self, id: StreamId) -> Result<Option<LogOffset>> {
        Ok(self.get(id)?.and_then(|note| note.strip_prefix("moved ")?.parse().ok()).map(LogOffset))
    }
}

type Collections = BTreeMap<StreamId, Collection>;

/// The state of a collection at the time it was listed.
#[derive(Clone)]
struct Collection {
    id: StreamId,
    name: Option<String>,
    offsets: Range<LogOffset>,
    /// Whether only a tombstone holds the offsets.
    is_deleted: bool,
    cursors: Vec<Cursor>,
    attributes: Attributes,
}

impl Collection {
    /// Returns a collection that has never been used.
    fn new(id: StreamId) -> Self {
        Collection {
            id,
            name: None,
            offsets: LogOffset(1)..LogOffset(1),
            is_deleted: false,
            cursors: Vec::new(),
            attributes: Attributes::new(),
        }
    }

    /// Lists the collections that have a cursor or an attribute, or have ever had a record.
    fn list(ingest: &Ingest) -> Result<Collections> {
        // The cursors are read first, so that none of them is past the end of its collection.
        let status = ingest.status()?;
        let new = |id, name, offsets| Collection { name, offsets, ..Collection::new(id) };
        let listed = ingest.collections()?.into_iter();
        let mut all: Collections =
            listed.map(|info| (info.id, new(info.id, info.name, info.status.log_offsets))).collect();
        for (id, next) in ingest.admin().tombstones()? {
            all.insert(id, Collection { is_deleted: true, ..new(id, None, next..next) });
        }
        for cursor in status.cursors {
            all.entry(cursor.stream).or_insert_with(|| Collection::new(cursor.stream)).cursors.push(cursor);
        }
        for (id, mut attributes) in ingest.admin().find_attributes("")? {
            attributes.retain(|key, _| !key.starts_with(LOCAL_PREFIX));
            if !attributes.is_empty() {
                all.entry(id).or_insert_with(|| Collection::new(id)).attributes = attributes;
            }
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

    /// Returns whether the collection has no records, cursors or attributes, as is the case after its
    /// migration.
    fn is_empty(&self) -> bool {
        self.offsets.is_empty() && self.cursors.is_empty() && self.attributes.is_empty()
    }

    /// Returns the note for a finished copy in this state. It is a digest, so it no longer matches once
    /// the copy has been used.
    fn copied(&self) -> String {
        let mut state: Vec<_> =
            self.cursors.iter().map(|cursor| format!("{} {}", cursor.log_offset, cursor.name)).collect();
        state.sort_unstable();
        state.push(format!("{} {}", self.offsets.start, self.offsets.end));
        state.extend(self.attributes.iter().map(|attribute| format!("{attribute:?}")));
        format!("copied {}", StreamId::named(&state.join("\0")))
    }

    /// Returns the note that precedes the deletion of this collection from the source.
    fn moved(&self) -> String {
        format!("moved {}", self.offsets.end.0)
    }

    /// Rejects a cursor that retention has overrun. The target cannot place a cursor before its first record,
    /// so the consumer would never learn of the loss.
    fn check_cursors(&self, from: &Ingest) -> Result<()> {
        for Cursor { name, log_offset, seq_id, .. } in &self.cursors {
            if log_offset.next() < self.offsets.start
                && let Some(purged) = from.collection(self.id).stats()?.purged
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
    fn check_target(&self, target: &Range<LogOffset>, moved: Option<LogOffset>) -> Result<()> {
        let (source, last) = (&self.offsets, target.end.previous());
        // Once a collection has been migrated, writers may add to it in the target.
        let is_moved = self.is_empty() && moved == Some(source.end);
        let is_blank = self.is_empty() && target.is_empty();
        let problem = if target.end > source.end && !is_moved && !is_blank {
            format!("the target ends at offset {last}, past the source at {}", source.end.previous())
        } else if target.start > source.start && !source.is_empty() {
            format!("the target has purged the offsets before {}, and they cannot be reused", target.start)
        } else if moved.is_some_and(|moved| target.end < moved) {
            format!("it was moved to the target before, but the target now ends at offset {last}")
        } else {
            return Ok(());
        };
        Err(self.error(&format!("{problem}; migrate to a new directory or schema")))
    }

    /// Describes something in `target` that this collection no longer has, unless a migration has removed it
    /// by moving the offsets before `moved`.
    fn find_stale(&self, target: &Collection, moved: Option<LogOffset>) -> Option<String> {
        let (source, offsets) = (&self.offsets, &target.offsets);
        let has_purged = offsets.start.max(moved.unwrap_or_default()) < source.start && !offsets.is_empty();
        if has_purged {
            return Some(format!("the source has purged or deleted the offsets before {}", source.start));
        }
        let is_stale = |(key, value): &(&String, _)| {
            self.attributes.get(*key).map_or(moved.is_none(), |own| own != *value)
        };
        if let Some((key, _)) = target.attributes.iter().find(is_stale) {
            return Some(format!("attribute {key:?} is different in the target"));
        }
        target.cursors.iter().find_map(|Cursor { name, log_offset, .. }| {
            match self.cursors.iter().find(|cursor| cursor.name == *name) {
                // The target cannot place a cursor before its first record.
                Some(cursor) => (*log_offset > cursor.log_offset.max(source.start.previous()))
                    .then(|| format!("cursor {name:?} is further ahead in the target")),
                None => moved.is_none().then(|| format!("cursor {name:?} exists only in the target")),
            }
        })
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
        let records = from.collection(self.id).read_page(first, limit as usize, BATCH_BYTES)?;
        let mut batch = Batch::new();
        records.iter().for_each(|record| batch.push(record.record.payload()));
        // The condition prevents duplicates if an attempt with an unknown outcome was applied.
        let options = SubmitOptions::new().condition(Condition::NextOffset(first));
        let mut retries = 0;
        while to.collection(self.id).log_offsets()?.end == first {
            match to.collection(self.id).append_encoded(&batch, &options) {
                Ok(_) => break,
                Err(Error::OutcomeUnknown { .. } | Error::Log(LogError::Conflict { .. }))
                    if retries < MAX_RETRIES =>
                {
                    retries += 1;
                }
                Err(error) => return Err(error),
            }
        }
        let copies = to.collection(self.id).read_page(first, records.len(), BATCH_BYTES)?;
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

    /// Copies the name, the cursors and the attributes.
    fn copy_metadata(&self, to: &Ingest) -> Result<()> {
        if let Some(name) = &self.name {
            to.admin().name_collection(name)?;
        }
        let id = self.id;
        for Cursor { name, log_offset, .. } in &self.cursors {
            markers::advance_to(to, id, name, *log_offset)?;
        }
        self.attributes.iter().try_for_each(|(key, value)| to.collection(id).set_attribute(key, value))
    }

    /// Removes only what was listed, so that a concurrent write is not lost.
    fn delete(&self, log: &Ingest) -> Result<()> {
        self.attributes.keys().try_for_each(|key| log.collection(self.id).remove_attribute(key))?;
        for cursor in &self.cursors {
            log.collection(self.id).cursor(&cursor.name).remove()?;
        }
        if !self.offsets.is_empty() {
            let last = log.collection(self.id).seq_id_at(self.offsets.end.previous())?;
            log.collection(self.id).purge(last.unwrap_or_default())?;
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
