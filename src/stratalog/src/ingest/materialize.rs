//! Turns a batch of operations into the rows that a store has to write and delete.

use std::collections::{BTreeMap, BTreeSet};
use std::{iter, mem};

use super::record::{
    Embedding, LogRecord, MAX_PAYLOAD_BYTES, Metadata, MetadataValue, MetadataView, Operation,
    OperationRecord, OperationRef, RecordView, ValueView, encoded_bytes,
};
use crate::{ConsumeError, Error, Result, SeqId};

/// The complete state of one ID in the store that a consumer feeds. See [`materialize`].
///
/// It has no constructor and no default, so that the code that reads a row from the store cannot leave out a field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The row's ID within its collection.
    pub id: String,
    /// The SeqId of the last record that was applied to the row. Store it with the row, as a 64-bit integer. A feed passes over
    /// a record that would change nothing else.
    pub seq_id: SeqId,
    /// The embedding, or `None` if no record has given the row one.
    pub embedding: Option<Embedding>,
    /// The text that was embedded.
    pub document: Option<String>,
    /// The location of the embedded content.
    pub uri: Option<String>,
    /// The metadata. Merging a record's metadata into it sorts it by key, and adds no null or NaN. With the feature `json`,
    /// `write_metadata` and `parse_metadata` convert it to a text and back.
    pub metadata: Metadata,
}

impl Row {
    pub(super) fn empty(id: &str) -> Row {
        let (id, metadata) = (id.to_owned(), Metadata::new());
        Row { id, seq_id: SeqId(0), embedding: None, document: None, uri: None, metadata }
    }

    /// Replaces the fields that a record has.
    pub(super) fn update(&mut self, LogRecord { seq_id, record, .. }: &LogRecord) {
        self.seq_id = *seq_id;
        if let Some(embedding) = record.embedding() {
            self.embedding = Some(embedding.to_embedding());
        }
        if let Some(document) = record.document() {
            self.document = Some(document.to_owned());
        }
        if let Some(uri) = record.uri() {
            self.uri = Some(uri.to_owned());
        }
        if let Some(metadata) = record.metadata() {
            self.merge_metadata(&metadata);
        }
    }

    /// Returns a record that has all fields of the row.
    pub(super) fn into_record(self, operation: Operation) -> OperationRecord {
        let Row { id, embedding, document, uri, metadata, .. } = self;
        let encoding = embedding.as_ref().map(Embedding::encoding);
        let metadata = (!metadata.is_empty()).then_some(metadata);
        OperationRecord { id, operation, encoding, embedding, document, uri, metadata }
    }

    /// Returns the size of a record that has all fields, or the largest size if no record can have them.
    #[doc(hidden)]
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        let mut record = OperationRef::new(Operation::Add, &self.id);
        (record.document, record.uri, record.metadata) =
            (self.document.as_deref(), self.uri.as_deref(), Some(&self.metadata));
        let record = self.embedding.as_ref().map_or(record, |embedding| record.embedding(embedding.into()));
        encoded_bytes(&record).unwrap_or(MAX_PAYLOAD_BYTES)
    }

    pub(super) fn merge_metadata(&mut self, changes: &MetadataView<'_>) {
        // `Metadata::set` takes linear time, and a record can have thousands of keys.
        let patch = MetadataPatch::new(changes);
        let mut entries: BTreeMap<_, _> =
            mem::take(&mut self.metadata).into_iter().filter(|(key, _)| !patch.removes(key)).collect();
        entries.extend(patch.values.into_iter().map(|(key, value)| (key.to_owned(), value.to_value())));
        self.metadata = Metadata::from_entries_unchecked(entries.into_iter().collect());
    }
}

/// Returns the upsert that has all fields of a row.
#[must_use]
pub fn row_as_upsert(row: Row) -> OperationRecord {
    row.into_record(Operation::Upsert)
}

/// Returns whether two rows have the same document, URI and metadata. A store may return the keys in any order.
#[must_use]
pub fn has_same_fields(row: &Row, other: &Row) -> bool {
    (&row.document, &row.uri) == (&other.document, &other.uri)
        && BTreeMap::from_iter(row.metadata.iter()) == BTreeMap::from_iter(other.metadata.iter())
}

/// Returns whether an update or an upsert would change nothing in a row but its SeqId. If the store `embeds` its documents, the
/// record's embedding does not count.
#[must_use]
pub fn is_repeat(entry: &LogRecord, row: &Row, embeds: bool) -> bool {
    let mut updated = row.clone();
    updated.update(entry);
    (embeds || updated.embedding == row.embedding) && has_same_fields(&updated, row)
}

/// What a record does to its row's metadata. It first removes keys, and then sets its values.
#[derive(Debug)]
pub struct MetadataPatch<'a> {
    missing: BTreeSet<&'a str>,
    /// The entries to set.
    pub values: Vec<(&'a str, ValueView<'a>)>,
}

impl<'a> MetadataPatch<'a> {
    /// Reads the metadata of a record.
    #[must_use]
    pub fn new(metadata: &MetadataView<'a>) -> Self {
        let mut patch =
            MetadataPatch { missing: BTreeSet::new(), values: Vec::with_capacity(metadata.len()) };
        for (key, value) in metadata.iter() {
            if value.is_null() || value.has_nan() {
                patch.missing.insert(key);
            } else {
                patch.values.push((key, value));
            }
        }
        patch
    }

    /// Returns whether the record has a missing value.
    #[must_use]
    pub fn removes_any(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Returns whether the record has a missing value for a stored key, or for a key above it.
    #[must_use]
    pub fn removes(&self, key: &str) -> bool {
        let parents = key.match_indices('.').map(|(end, _)| &key[..end]);
        self.removes_any() && iter::once(key).chain(parents).any(|key| self.missing.contains(key))
    }
}

/// Returns a record with the same effect, in whose metadata each NaN has become a null.
pub(super) fn without_nan(entry: &LogRecord) -> Result<LogRecord, ConsumeError> {
    let Some(metadata) =
        entry.record.metadata().filter(|metadata| metadata.iter().any(|(_, value)| value.has_nan()))
    else {
        return Ok(entry.clone());
    };
    let clear = |(key, value): (&str, ValueView<'_>)| {
        (key.to_owned(), if value.has_nan() { MetadataValue::Null } else { value.to_value() })
    };
    let metadata = Metadata::from_entries_unchecked(metadata.iter().map(clear).collect());
    let mut payload = Vec::new();
    entry.to_record().metadata(metadata).encode_into(&mut payload)?;
    Ok(LogRecord { record: RecordView::decode(payload.into())?, ..*entry })
}

/// What a store has to do for one batch, as returned by [`materialize`].
///
/// Both lists are sorted by ID. No ID occurs twice, so the changes can be applied in any order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use = "the changes have yet to be written to the store"]
pub struct Changes {
    /// The rows to insert, or to replace completely.
    pub upserts: Vec<Row>,
    /// The IDs of the stored rows to delete.
    pub deletes: Vec<String>,
}

/// Applies a batch of one collection to the stored rows of its IDs, and returns what has to change in the store.
///
/// `stored` must contain every existing row whose ID occurs in `records`. Other rows are left alone. This function does
/// no I/O. The operations have the same effects as in Chroma 1.5.9:
///
/// | Operation | If the ID is missing | If it exists |
/// |---|---|---|
/// | Add | Inserts it | Does nothing |
/// | Update | Does nothing | Replaces the fields that the record has. Metadata is merged by key, and a null removes its key |
/// | Upsert | Inserts it | As an update |
/// | Delete | Does nothing | Removes it |
///
/// [`Operation::BackfillFn`] changes no row. A record without an embedding can insert a row, which then has none until a
/// later record provides it. Store such a row too, because later operations depend on whether it exists.
///
/// # Missing values
///
/// A null also removes the keys beneath its own, before the record's other keys are set: one for `acl` removes `acl.team`, but
/// not `aclx`. This follows JSON Merge Patch, and extends the rule of Chroma, which removes only the key itself. NaN counts as a
/// null, and so does a list or a sparse vector that contains NaN.
///
/// # Repeated batches
///
/// Delivery is at least once, and these operations are not idempotent. A record is therefore skipped if its row has
/// the same or a later [`seq_id`](Row::seq_id). The store ends up correct after any number of crashes, even in the middle
/// of its writes, provided that:
///
/// * it writes each row atomically, and its reads see all earlier writes;
/// * its writes are durable before the batch is acknowledged;
/// * only one consumer at a time writes the collection's rows.
///
/// While records are delivered again, a row can briefly show an older state, even if it has been deleted. A store with
/// transactions can avoid that by saving the batch's last SeqId with the changes, and dropping the records up to it.
///
/// # Errors
/// Returns [`Error::Invalid`] if a stored row has the SeqId 0, which no record has, if two stored rows have the same ID,
/// or if `records` is not in the order of the log.
///
/// # Examples
///
/// ```
/// use std::collections::{HashMap, HashSet};
/// use stratalog::ingest::{Ingest, LogRecord, OperationRecord, Row, materialize};
///
/// fn apply(store: &mut HashMap<String, Row>, records: &[LogRecord]) -> stratalog::Result<()> {
///     let ids: HashSet<_> = records.iter().map(|entry| entry.record.id()).collect();
///     let changes = materialize(records, ids.into_iter().filter_map(|id| store.get(id).cloned()))?;
///     for id in changes.deletes {
///         store.remove(&id);
///     }
///     store.extend(changes.upserts.into_iter().map(|row| (row.id.clone(), row)));
///     Ok(())
/// }
///
/// let notes = Ingest::ephemeral()?.collection("notes");
/// notes.append([OperationRecord::update("a").document("stale"), OperationRecord::add("a").document("right")])?;
/// let records = notes.read(..)?.collect::<Result<Vec<_>, _>>()?;
///
/// let mut store = HashMap::new();
/// apply(&mut store, &records)?;
/// apply(&mut store, &records)?; // After a crash, the batch is delivered again.
/// assert_eq!(store["a"].document.as_deref(), Some("right"));
/// # Ok::<(), stratalog::Error>(())
/// ```
pub fn materialize(records: &[LogRecord], stored: impl IntoIterator<Item = Row>) -> Result<Changes> {
    changes(records, stored, false)
}

/// Like [`materialize`]. For a feed, it also lists a deleted ID that has no stored row, and omits the rows that no record changes.
pub(super) fn changes(
    records: &[LogRecord],
    stored: impl IntoIterator<Item = Row>,
    is_feed: bool,
) -> Result<Changes> {
    let mut stored = index_rows(stored)?;
    let mut changes = Changes::default();
    let repeats = |entry: &LogRecord| is_feed && is_repeat(entry, &stored[entry.record.id()], false);
    for (id, effect) in effects(records, |id| stored.get(id).map(|row| row.seq_id), is_feed, repeats)? {
        match effect {
            Effect::Delete => changes.deletes.push(id.to_owned()),
            Effect::Write { keeps_fields, records } => {
                let mut row = stored.remove(id).filter(|_| keeps_fields).unwrap_or_else(|| Row::empty(id));
                records.into_iter().for_each(|entry| row.update(entry));
                changes.upserts.push(row);
            }
        }
    }
    Ok(changes)
}

/// What a batch does to one ID.
#[derive(Debug)]
pub enum Effect<'a> {
    /// It removes the row.
    Delete,
    /// It writes the row.
    Write {
        /// Whether the row starts with the stored one's fields, and not empty.
        keeps_fields: bool,
        /// The records whose fields replace the row's, in this order. There is at least one.
        records: Vec<&'a LogRecord>,
    },
}

/// Applies the operations of a batch, for rows of any type. `stored` returns the SeqId of an ID's stored row. With
/// `deletes_missing`, the result also has a deleted ID that has none.
///
/// `repeats` is asked about each update or upsert of a stored row that the batch has yet to change, and can have it passed over.
/// The row then keeps its older SeqId, which is safe because it has had the same fields at every record since. It would not be safe
/// to compare only the result of a batch: a later delivery can start within it, and would apply its tail to another state.
///
/// # Errors
/// Returns [`Error::Invalid`] if `records` is not in the order of the log.
pub fn effects(
    records: &[LogRecord],
    stored: impl Fn(&str) -> Option<SeqId>,
    deletes_missing: bool,
    repeats: impl Fn(&LogRecord) -> bool,
) -> Result<BTreeMap<&str, Effect<'_>>> {
    if !records.is_sorted_by(|earlier, later| earlier.seq_id < later.seq_id) {
        let message =
            "cannot materialize records whose SeqIds do not increase; pass them in the order of the log";
        return Err(Error::Invalid(message.to_owned()));
    }
    let mut effects = BTreeMap::new();
    for entry in records {
        let id = entry.record.id();
        let write = |keeps_fields| Effect::Write { keeps_fields, records: vec![entry] };
        match (entry.record.operation(), effects.get_mut(id), stored(id)) {
            (_, _, Some(seq_id)) if entry.seq_id <= seq_id => {}
            (Operation::Delete, _, None) if !deletes_missing => _ = effects.remove(id),
            (Operation::Delete, _, _) => _ = effects.insert(id, Effect::Delete),
            (Operation::Add | Operation::Upsert, Some(Effect::Delete), _)
            | (Operation::Add | Operation::Upsert, None, None) => _ = effects.insert(id, write(false)),
            (Operation::Update | Operation::Upsert, Some(Effect::Write { records, .. }), _) => {
                records.push(entry)
            }
            (Operation::Update | Operation::Upsert, None, Some(_)) if repeats(entry) => {}
            (Operation::Update | Operation::Upsert, None, Some(_)) => _ = effects.insert(id, write(true)),
            (Operation::Add | Operation::Update | Operation::BackfillFn, _, _) => {}
        }
    }
    Ok(effects)
}

/// Checks the stored rows, and returns them by ID.
fn index_rows(stored: impl IntoIterator<Item = Row>) -> Result<BTreeMap<String, Row>> {
    let mut rows = BTreeMap::new();
    for row in stored {
        if row.seq_id == SeqId(0) {
            return Err(Error::Invalid(format!(
                "the stored row \"{:.64}\" has no SeqId; write `seq_id` to the store with each row, and read it back",
                row.id
            )));
        }
        if let Some(Row { id, .. }) = rows.insert(row.id.clone(), row) {
            return Err(Error::Invalid(format!(
                "two stored rows have the ID \"{id:.64}\"; read each ID once, and only from the batch's collection"
            )));
        }
    }
    Ok(rows)
}
