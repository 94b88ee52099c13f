//! Compares an input with a collection's rows, of which it keeps only digests.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use super::rewrite::Plan;
use super::{ById, Rows};
use crate::ingest::materialize::Row;
use crate::ingest::record::{LogRecord, Metadata, MetadataValue, Operation, OperationRecord};
use crate::{Error, LogOffset, Result, SeqId};

/// The key of the metadata that marks the delete of a row which an input lacks. Its value is null.
const MISSING_KEY: &str = "stratalog:replace";

/// How a row of the input relates to the collection.
pub(super) enum Comparison {
    Unchanged,
    Added(Change),
    Changed(Change),
    /// The input has had this ID before.
    Repeated(String),
}

/// A row to write or delete.
pub(super) struct Change {
    /// A [complete] upsert, or a delete.
    record: OperationRecord,
    /// The shape of the row that an upsert replaces.
    old: Option<Arc<Shape>>,
    /// About the size of its records.
    pub(super) bytes: usize,
}

enum State {
    /// The collection had the row when the call began, and the input has not had it so far.
    Stored { digest: u64, shape: Arc<Shape> },
    /// Another producer has written the ID since, and the input has not had it so far.
    Written,
    /// The input has had the row. With `was_written`, nothing is known of the row that it replaces.
    Given { was_written: bool },
}

/// What is known of each ID of the collection and of the input.
pub(super) struct Difference {
    states: ById<State>,
    /// The random start of each digest, so that no input can be made to collide with a stored row.
    salt: u64,
    buffer: Vec<u8>,
    /// A record with which another `replace` has deleted a row of the input.
    pub(super) conflict: Option<(String, LogOffset, SeqId)>,
}

impl Difference {
    pub(super) fn new(rows: Rows, salt: u64) -> Result<Difference> {
        let states = ById::with_capacity(rows.remaining());
        let mut difference = Difference { states, salt, buffer: Vec::new(), conflict: None };
        let mut shapes = HashSet::new();
        for row in rows {
            let row = row?;
            let shape = Shape::of(&row);
            let shape = shapes.get(&shape).cloned().unwrap_or_else(|| {
                let shape = Arc::new(shape);
                shapes.insert(Arc::clone(&shape));
                shape
            });
            let record = row.into_record(Operation::Upsert);
            let digest = difference.digest(&record, 0)?;
            difference.states.insert(record.id.into(), State::Stored { digest, shape });
        }
        Ok(difference)
    }

    /// Returns the digest of a [complete] record, and leaves its bytes in the buffer. An error gives `index` as its place.
    fn digest(&mut self, record: &OperationRecord, index: usize) -> Result<u64> {
        self.buffer.clear();
        let invalid = |error| Error::Record { index, id: record.id.chars().take(64).collect(), error };
        record.encode_into(&mut self.buffer).map_err(invalid)?;
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.salt);
        hasher.write(&self.buffer);
        Ok(hasher.finish())
    }

    /// Takes the row at `index` in the input.
    pub(super) fn compare(&mut self, row: OperationRecord, index: usize) -> Result<Comparison> {
        let record = complete(row);
        let (own, bytes) = (self.digest(&record, index)?, self.buffer.len());
        let was_written = matches!(self.states.get(record.id()), Some(State::Written));
        Ok(match self.states.insert(record.id().into(), State::Given { was_written }) {
            None => Comparison::Added(Change { record, old: None, bytes }),
            Some(State::Stored { digest, .. }) if digest == own => Comparison::Unchanged,
            Some(State::Stored { shape, .. }) => {
                let bytes = bytes + shape.keys.iter().map(String::len).sum::<usize>();
                Comparison::Changed(Change { record, old: Some(shape), bytes })
            }
            Some(State::Written) => Comparison::Changed(Change { record, old: None, bytes }),
            Some(State::Given { .. }) => Comparison::Repeated(record.id),
        })
    }

    /// Returns the deletes of the stored rows that the input has lacked, in order of ID.
    pub(super) fn deletions(&self) -> impl Iterator<Item = Change> + use<> {
        let missing = self.states.iter().filter(|(_, state)| matches!(state, State::Stored { .. }));
        let mut ids = Vec::from_iter(missing.map(|(id, _)| id.clone()));
        ids.sort_unstable();
        ids.into_iter().map(|id| {
            let record = OperationRecord::delete(id).metadata_entry(MISSING_KEY, MetadataValue::Null);
            Change { bytes: 2 * record.id.len(), record, old: None }
        })
    }
}

impl Plan for Difference {
    type Row = Change;

    fn observe(&mut self, LogRecord { seq_id, log_offset, record, .. }: LogRecord) {
        match self.states.get_mut(record.id()) {
            Some(State::Given { was_written }) => {
                *was_written = true;
                if record.metadata().is_some_and(|metadata| metadata.get(MISSING_KEY).is_some()) {
                    self.conflict = Some((record.id().to_owned(), log_offset, seq_id));
                }
            }
            Some(&mut State::Stored { digest, .. }) if record.operation() == Operation::Add => {
                // The copy that a squash appends is no write.
                if self.digest(&complete(record.to_record()), 0).ok() != Some(digest) {
                    self.states.insert(record.id().into(), State::Written);
                }
            }
            _ => _ = self.states.insert(record.id().into(), State::Written),
        }
    }

    fn push_records(
        &self,
        Change { record, old, .. }: &Change,
        batch: &mut Vec<OperationRecord>,
    ) -> Result<()> {
        let mut record = record.clone();
        match (self.states.get(record.id()), old) {
            // The row was to be deleted.
            (Some(State::Written), _) => return Ok(()),
            // A store would lack the row between a delete and its upsert, so that is only for what a null cannot remove.
            (Some(State::Given { was_written: false }), Some(old)) if !old.has_field_beyond(&record) => {
                old.remove_other_keys(&mut record);
            }
            (Some(State::Given { was_written: true }), _) | (_, Some(_)) => {
                batch.push(OperationRecord::delete(record.id()))
            }
            (_, None) => {}
        }
        batch.push(record);
        Ok(())
    }
}

/// Returns the upsert that [`Row::into_record`] makes of the row which a record would create.
fn complete(record: OperationRecord) -> OperationRecord {
    let entries = record.metadata.into_iter().flatten();
    let mut entries: Vec<_> = entries.filter(|(_, value)| !value.is_null() && !value.has_nan()).collect();
    entries.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    OperationRecord {
        operation: Operation::Upsert,
        encoding: record.embedding.as_ref().and(record.encoding),
        metadata: (!entries.is_empty()).then(|| Metadata::from_entries_unchecked(entries)),
        ..record
    }
}

/// Which fields and keys a row has. Most rows share theirs with many others.
#[derive(PartialEq, Eq, Hash)]
struct Shape {
    has_embedding: bool,
    has_document: bool,
    has_uri: bool,
    keys: Vec<String>,
}

impl Shape {
    fn of(row: &Row) -> Shape {
        Shape {
            has_embedding: row.embedding.is_some(),
            has_document: row.document.is_some(),
            has_uri: row.uri.is_some(),
            keys: row.metadata.iter().map(|(key, _)| key.to_owned()).collect(),
        }
    }

    fn has_field_beyond(&self, row: &OperationRecord) -> bool {
        self.has_embedding && row.embedding.is_none()
            || self.has_document && row.document.is_none()
            || self.has_uri && row.uri.is_none()
    }

    /// Gives a [complete] record a null for each of these keys that it lacks.
    fn remove_other_keys(&self, row: &mut OperationRecord) {
        let mut entries = Vec::from_iter(row.metadata.take().into_iter().flatten());
        let own = entries.len();
        for key in &self.keys {
            if entries[..own].binary_search_by(|(other, _)| other.cmp(key)).is_err() {
                entries.push((key.clone(), MetadataValue::Null));
            }
        }
        row.metadata = (!entries.is_empty()).then(|| Metadata::from_entries_unchecked(entries));
    }
}
