//! A collection's rows are what its records add up to.

use std::collections::BTreeMap;

use fastrand::Rng;
use stratalog::ingest::{Collection, LogRecord, MetadataValue, Operation, OperationRecord, Row, materialize};
use stratalog::{Error, Result, SeqId};

use super::TestResult;
use super::support::*;

pub(super) type Table = BTreeMap<String, Row>;

/// Returns any operation on one of `ids` IDs, with any of the fields.
pub(super) fn random_record(rng: &mut Rng, ids: u32) -> OperationRecord {
    use Operation::{Add, Delete, Update, Upsert};
    let operation = [Add, Add, Update, Update, Upsert, Upsert, Upsert, Delete][rng.usize(..8)];
    let mut record = OperationRecord::new(operation, rng.u32(..ids).to_string());
    if rng.bool() {
        record = record.embedding(vec![rng.f32(); rng.usize(..3)]);
    }
    record.document = rng.bool().then(|| rng.u16(..).to_string());
    record.uri = (rng.u8(..4) == 0).then(|| rng.u16(..).to_string());
    for key in ["acl.team", "acl", "n"] {
        match rng.u8(..8) {
            0 => record = record.metadata_entry(key, MetadataValue::Null),
            1 => record = record.metadata_entry(key, f64::NAN),
            2..5 => record = record.metadata_entry(key, rng.i64(..9)),
            _ => {}
        }
    }
    record
}

/// Applies records to the rows of a store.
pub(super) fn apply(table: &mut Table, records: &[LogRecord]) -> Result<()> {
    let changes = materialize(records, table.values().cloned())?;
    changes.deletes.iter().for_each(|id| _ = table.remove(id));
    table.extend(changes.upserts.into_iter().map(|row| (row.id.clone(), row)));
    Ok(())
}

/// Returns the rows that a consumer gets from all unpurged records.
pub(super) fn materialized(collection: &Collection) -> Result<Table> {
    let mut table = Table::new();
    apply(&mut table, &collection.read(..)?.collect::<Result<Vec<_>>>()?).map(|()| table)
}

pub(super) fn rows(collection: &Collection) -> Result<Table> {
    collection.rows()?.map(|row| row.map(|row| (row.id.clone(), row))).collect()
}

/// Returns the rows without their SeqIds, which a squash changes.
pub(super) fn contents(table: Table) -> Vec<Row> {
    table.into_values().map(|row| Row { seq_id: SeqId(0), ..row }).collect()
}

pub(super) fn rows_equal_the_materialized_records(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    assert!(rows(&handle)?.is_empty());
    let mut rng = Rng::with_seed(1);
    for count in [5, 100, 2_500] {
        let records = Vec::from_iter((0..count).map(|_| random_record(&mut rng, 60)));
        records.chunks(ingest.max_batch_size()).try_for_each(|batch| handle.append(batch).map(drop))?;
        let mut expected = materialized(&handle)?;
        assert_eq!(rows(&handle)?, expected);

        let ids = ["3", "5", "5", "8", "missing"];
        let mut chosen = handle.rows_with_ids(ids)?.collect::<Result<Vec<_>>>()?;
        chosen.sort_by(|a, b| a.id.cmp(&b.id));
        expected.retain(|id, _| ids.contains(&id.as_str()));
        assert_eq!(chosen, Vec::from_iter(expected.into_values()));
    }
    Ok(())
}

pub(super) fn rows_are_those_of_one_moment(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    ingest.submit(1, 0..3)?;
    let (before, earlier) = (materialized(&handle)?, handle.rows()?);
    handle.append([
        OperationRecord::delete("id 0"),
        OperationRecord::update("id 1").document("later"),
        record(3),
    ])?;
    assert_eq!(earlier.collect::<Result<Vec<_>>>()?, Vec::from_iter(before.into_values()));
    Ok(())
}

pub(super) fn purged_collection_is_not_whole(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    let seq_ids = ingest.fill(1, 3)?;
    handle.purge(seq_ids[1])?;
    assert_err!(handle.rows(), Error::Invalid(reason) if reason.contains("is not whole"));
    assert_err!(handle.replace([record(9)]), Error::Invalid(reason) if reason.contains("is not whole"));
    assert_err!(handle.squash(None), Error::Invalid(reason) if reason.contains("delete the collection"));
    assert_eq!(handle.stats()?.last_seq_id, seq_ids[3]);

    handle.delete()?;
    assert!(rows(&handle)?.is_empty());
    assert_eq!(handle.replace([record(9)])?.added, 1);
    assert_eq!(Vec::from_iter(rows(&handle)?.into_keys()), ["id 9"]);
    Ok(())
}
