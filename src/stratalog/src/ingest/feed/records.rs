//! The records that a feed appends. An anchor or a dead letter updates a missing ID, so it changes no row of any consumer.

use std::collections::BTreeMap;

use super::extent::Extent;
use super::position::RecordId;
use super::reports::Reports;
use crate::batch::AppendOptions;
use crate::ingest::handle::{Collection, Ingest};
use crate::ingest::materialize::materialize;
use crate::ingest::record::{LogRecord, MetadataValue, Operation, OperationRecord};
use crate::ingest::rows::whole::{ANCHOR_ID, is_anchor};
use crate::{CollectionKey, Condition, Error, ErrorKind, LogOffset, Result, StreamId};

/// The cursor that keeps an unread dead letter from being purged, and makes it count as lag.
const REVIEW_CURSOR: &str = "review";
/// The key of the metadata that marks a dead letter, and names its feed.
const LETTER_KEY: &str = "stratalog:cursor";
const MAX_TEXT_CHARACTERS: usize = 1000;
/// The key of the metadata that marks a record of [`delete_rows`]. Its value is null, so no row gets it.
const REPAIR_KEY: &str = ANCHOR_ID;
/// The number of such records in one batch.
const MAX_REPAIRS: usize = 256;
/// How often in a row a producer may write one of their IDs first.
const MAX_CONFLICTS: u32 = 32;

/// Returns whether any feed has appended the record to repeat a deletion that the log had lost.
pub(super) fn is_repair(LogRecord { record, .. }: &LogRecord) -> bool {
    record.metadata().is_some_and(|metadata| metadata.get(REPAIR_KEY).is_some())
}

/// Returns whether any feed has appended the record as a dead letter.
pub(super) fn is_letter(LogRecord { record, .. }: &LogRecord) -> bool {
    record.operation() == Operation::Update
        && record.metadata().is_some_and(|metadata| metadata.iter().any(|(key, _)| key == LETTER_KEY))
}

/// Returns a durable record at the end of a collection that is not in the history of the record `lost`.
///
/// If the log with that history comes back, the collection therefore diverges again. At a record that both logs have, a deletion
/// in either could get the kept rows erased.
pub(super) fn new_anchor(ingest: &Ingest, extent: &Extent, lost: RecordId) -> Result<RecordId> {
    let collection = ingest.collection(extent.id());
    // While the store keeps failing, each attempt would otherwise leave another one.
    let earlier = match collection.last_record() {
        Err(Error::NotARecord { .. }) => None,
        last => last?.filter(|last| is_anchor(last) && last.seq_id > lost.seq_id),
    };
    let anchor = match earlier {
        Some(earlier) => RecordId::from(&earlier),
        None => append(&collection, OperationRecord::update(ANCHOR_ID))?,
    };
    ingest.any_log().sync_through(anchor.seq_id)?;
    Ok(anchor)
}

/// Deletes the rows that the records through `through` have left, which a deletion that the log has lost had removed. A row that
/// newer records have written again is then upserted with only their fields.
///
/// Deleting the collection would also remove its newer records. And if this is the wrong log, it would destroy data.
pub(super) fn delete_rows(ingest: &Ingest, extent: &Extent, through: LogOffset) -> Result<()> {
    let collection = ingest.collection(extent.id());
    let mut revived = Revived::new();
    let (mut since, mut conflicts) = (extent.purged.offset, 0);
    loop {
        for entry in collection.read_offsets(since.next()..collection.next_log_offset()?)? {
            let entry = entry?;
            since = entry.log_offset;
            let id = entry.record.id().to_owned();
            match entry.record.operation() {
                Operation::Delete => _ = revived.remove(&id),
                _ if since > through => _ = revived.entry(id).and_modify(|newer| newer.push(entry)),
                Operation::Add | Operation::Upsert => _ = revived.insert(id, Vec::new()),
                _ => {}
            }
        }
        let batch = next_repairs(&revived, MAX_REPAIRS.min(ingest.max_batch_size()))?;
        if batch.is_empty() {
            return Ok(());
        }
        let ids = Vec::from_iter(batch.iter().map(|record| record.id.clone()));
        let condition = Some(Condition::NoneWritten { ids: ids.clone(), since });
        let options = AppendOptions { condition, is_expendable: true, ..AppendOptions::default() };
        match collection.append((&batch[..], &options)) {
            Ok(_) => {
                conflicts = 0;
                ids.iter().for_each(|id| _ = revived.remove(id));
            }
            Err(Error::IdConflict { .. }) if conflicts < MAX_CONFLICTS => conflicts += 1,
            Err(error) => return Err(error),
        }
    }
}

/// The ID of each row that has come back, with the newer records that have that ID.
type Revived = BTreeMap<String, Vec<LogRecord>>;

/// Returns a batch of up to `max_records` that repairs the first rows.
fn next_repairs(revived: &Revived, max_records: usize) -> Result<Vec<OperationRecord>> {
    let mut batch = Vec::new();
    for (id, newer) in revived {
        // The upsert is in the batch of its delete, so that no failure separates them. It may be large, and ends that batch.
        batch.push(OperationRecord::delete(id));
        batch.extend(
            materialize(newer, [])?.upserts.into_iter().map(|row| row.into_record(Operation::Upsert)),
        );
        if !newer.is_empty() || batch.len() + 2 > max_records {
            break;
        }
    }
    Ok(batch.into_iter().map(|record| record.metadata_entry(REPAIR_KEY, MetadataValue::Null)).collect())
}

/// The collection that receives the dead letters of a feed.
pub(super) struct DeadLetters {
    collection: Collection,
    feed: String,
}

impl DeadLetters {
    pub(super) fn open(collection: Collection, feed: &str) -> Result<DeadLetters> {
        let letters = DeadLetters { collection, feed: feed.to_owned() };
        letters.create_cursor().map(|()| letters)
    }

    fn create_cursor(&self) -> Result<()> {
        match self.collection.cursor(REVIEW_CURSOR).open() {
            // Only the cursor's own consumer may pass a deletion of the letters. Until then, it holds back their purges.
            Ok(_) | Err(Error::Deleted { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) fn id(&self) -> StreamId {
        self.collection.id()
    }

    /// Stores a letter about a record that the store has rejected with `error`, or reports the letter if the log refuses it.
    pub(super) fn post(
        &self,
        key: &CollectionKey,
        entry: &LogRecord,
        error: &str,
        reports: &Reports,
    ) -> Result<()> {
        // Two feeds that reject each other's letters would otherwise never run out of them.
        if is_letter(entry) {
            return Ok(());
        }
        let name = key.name().map_or_else(|| key.to_string(), str::to_owned);
        let letter = OperationRecord::update(format!("{}/{name}/{}", self.feed, entry.seq_id.0))
            .document(format!("{error:.MAX_TEXT_CHARACTERS$}"))
            .metadata_entry("id", format!("{:.MAX_TEXT_CHARACTERS$}", entry.record.id()))
            .metadata_entry("collection", name)
            .metadata_entry("seq_id", entry.seq_id.0.cast_signed())
            .metadata_entry(LETTER_KEY, self.feed.as_str());
        match self.create_cursor().and_then(|()| append(&self.collection, letter.clone())) {
            // A retry could wait for space that only this consumer can free.
            Err(refusal) if refusal.kind() == ErrorKind::Retry && !refusal.is_unavailable() => {
                reports.error(&format!("could not store the dead letter {letter:?}: {refusal}"));
                Ok(())
            }
            result => result.map(drop),
        }
    }
}

/// Appends a record whose loss in a restore does not keep the handle from writing.
fn append(collection: &Collection, record: OperationRecord) -> Result<RecordId> {
    let appended =
        collection.append(([record], &AppendOptions { is_expendable: true, ..AppendOptions::default() }))?;
    Ok(RecordId { offset: appended.first_log_offset, seq_id: appended.first_seq_id })
}
