//! `replace` makes a collection equal to its input, and deletes only after all of that has arrived.

use fastrand::Rng;
use stratalog::Error;
use stratalog::ingest::{MetadataValue, Operation, OperationRecord, ReplaceReport};

use super::TestResult;
use super::rows::{contents, materialized, random_record, rows};
use super::support::*;

fn counts(report: ReplaceReport) -> [u64; 4] {
    [report.added, report.changed, report.unchanged, report.deleted]
}

pub(super) fn replace_appends_only_the_difference(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    let first = handle.replace(records(0..3_000))?;
    let status = handle.stats()?;
    assert_eq!((counts(first), first.last_seq_id), ([3_000, 0, 0, 0], status.last_seq_id));

    // Neither the operation nor a missing value makes a row differ.
    let same = |n| OperationRecord::metadata_entry(record(n), "absent", MetadataValue::Null);
    let again = handle.replace((0..3_000).rev().map(same))?;
    assert_eq!((counts(again), again.last_seq_id), ([0, 0, 3_000, 0], first.last_seq_id));
    assert_eq!(handle.next_log_offset()?, status.log_offsets.end);

    let last = handle.replace([record(0), record(1).metadata_entry("n", 1.0), record(3_000)])?;
    assert_eq!((counts(last), last.last_seq_id), ([1, 1, 1, 2_998], handle.stats()?.last_seq_id));
    assert_eq!(handle.next_log_offset()?.0, status.log_offsets.end.0 + 3_000);
    assert_eq!(Vec::from_iter(materialized(&handle)?.into_keys()), ["id 0", "id 1", "id 3000"]);
    Ok(())
}

pub(super) fn replace_removes_what_a_row_omits(ingest: &Client) -> TestResult {
    let (handle, mut rng) = (ingest.collection(collection(1)), Rng::with_seed(2));
    for round in 0..5 {
        let mut input = Vec::from_iter((0..60).map(|_| random_record(&mut rng, 1)));
        for (n, row) in input.iter_mut().enumerate() {
            (row.id, row.operation) = (n.to_string(), Operation::Add);
        }
        input.retain(|_| rng.u8(..8) > 0);
        let fresh = ingest.collection(collection(2 + round));
        fresh.append(&input)?;
        handle.replace(input.clone())?;
        assert_eq!(contents(materialized(&handle)?), contents(materialized(&fresh)?));
        assert_eq!(handle.replace(input.clone())?.unchanged, input.len() as u64);
    }
    Ok(())
}

pub(super) fn replace_deletes_nothing_after_a_bad_input(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    ingest.submit(1, 0..3)?;
    let before = rows(&handle)?;
    assert_err!(handle.replace([]), Error::Invalid(reason) if reason.contains("empty"));
    assert_err!(handle.replace([record(0), record(0)]), Error::Invalid(reason) if reason.contains("repeated"));
    assert_err!(handle.replace([record(0), OperationRecord::delete("id 1")]), Error::Invalid(_));

    let mut dropped = handle.begin_replace()?;
    dropped.push(record(0))?;
    drop(dropped);
    let mut ignored = handle.begin_replace()?;
    ignored.push(record(0))?;
    assert_err!(ignored.push(OperationRecord::update("id 1")), Error::Invalid(_));
    assert_err!(ignored.finish(), Error::Invalid(_));
    assert_eq!(rows(&handle)?, before);
    Ok(())
}

pub(super) fn replace_spares_the_rows_that_others_have_written(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    ingest.submit(1, 0..4)?;
    let mut replacement = handle.begin_replace()?;
    replacement.push(record(0))?;
    // The add is what a squash appends.
    let mut copy = record(3);
    copy.operation = Operation::Add;
    handle.append([record(1), record(4), copy])?;
    assert_eq!(counts(replacement.finish()?), [0, 0, 1, 2]);
    assert_eq!(Vec::from_iter(rows(&handle)?.into_keys()), ["id 0", "id 1", "id 4"]);

    let mut overtaken = handle.begin_replace()?;
    [0, 1, 4].into_iter().try_for_each(|n| overtaken.push(record(n)))?;
    handle.delete()?;
    assert_err!(overtaken.finish(), Error::Deleted { .. });
    Ok(())
}
