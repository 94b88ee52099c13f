//! What is submitted is one batch: all of it or nothing, its SeqIds position by position.

use super::Checked;
use super::client::Client;
use super::ensure::{ensure, ensure_eq, ensure_refused, refused};
use super::samples::{collection, given, ids, numbers, record, records, seq_ids};
use stratalog::SeqId;
use stratalog::SubscribeOptions;
use stratalog::ingest::Producer as _;
use stratalog::ingest::{Encoding, Error, OperationRecord, Result, SubmitOptions};

pub(super) fn an_empty_batch_returns_nothing_and_writes_nothing(ingest: &Client) -> Checked {
    ensure_eq!(ingest.submit_embeddings(collection(1), &[])?, [], "SeqIds of nothing");
    let options = SubmitOptions::new();
    ensure_eq!(
        ingest.submit_async(collection(1), &[], &options)?.wait()?.count,
        0,
        "SeqIds of nothing, awaited"
    );
    ensure_eq!(ingest.status()?.newest_seq_id, SeqId(0), "the newest SeqId");
    ensure_eq!(ingest.submit_embedding(collection(1), &record(0))?, SeqId(1), "the first SeqId");
    Ok(())
}

pub(super) fn seq_ids_are_returned_position_by_position_also_with_duplicate_ids(ingest: &Client) -> Checked {
    let names = ["a", "b", "a", "a", "c", "b"];
    let batch: Vec<_> =
        (0u8..).zip(names).map(|(k, name)| OperationRecord::upsert(name).embedding([f32::from(k)])).collect();
    let returned = ingest.submit_embeddings(collection(1), &batch)?;
    ensure_eq!(returned, numbers(1..=6), "SeqIds returned");
    let stored = ingest.read(1)?;
    ensure_eq!(seq_ids(&stored), returned, "SeqIds stored");
    for (k, stored) in stored.iter().enumerate() {
        ensure_eq!(stored.to_record(), batch[k], "record {k}");
    }
    Ok(())
}

pub(super) fn one_record_submitted_alone_is_a_batch_of_one(ingest: &Client) -> Checked {
    for n in 1..=5 {
        ensure_eq!(ingest.submit_embedding(collection(1), &record(n))?, SeqId(n), "SeqId of record {n}");
    }
    let stored = ingest.read(1)?;
    ensure_eq!(ids(&stored), ["id 1", "id 2", "id 3", "id 4", "id 5"], "ids");
    Ok(())
}

pub(super) fn the_batch_limit_is_a_constant_of_at_least_100_000(ingest: &Client) -> Checked {
    let limit = ingest.max_batch_size();
    ensure!(limit >= 100_000, "expected at least 100,000 records, found {limit}");
    let bytes = ingest.max_batch_bytes();
    ensure!(bytes >= 1 << 20, "expected at least 1 MiB, found {bytes} bytes");
    ingest.submit(1, 0..100)?;
    ensure_eq!(ingest.max_batch_size(), limit, "records, asked a second time");
    ensure_eq!(ingest.max_batch_bytes(), bytes, "bytes, asked a second time");
    Ok(())
}

pub(super) fn a_batch_at_the_limit_is_taken(ingest: &Client) -> Checked {
    let size = ingest.max_batch_size();
    let returned = ingest.submit_embeddings(collection(1), &vec![OperationRecord::delete("a"); size])?;
    ensure_eq!(returned.len(), size, "SeqIds returned");
    ensure_eq!(returned.last(), Some(&SeqId(size as u64)), "the last SeqId");
    ensure_eq!(ingest.read(1)?.len(), size, "records stored");
    Ok(())
}

pub(super) fn a_batch_over_the_limit_is_refused_by_name_and_nothing_is_written(ingest: &Client) -> Checked {
    let limit = ingest.max_batch_size();
    let too_many = vec![OperationRecord::delete("a"); limit + 1];
    let text = format!("Cannot submit more than {limit} embeddings at once.");
    let options = SubmitOptions::new();
    let submitted = [
        ingest.submit_embeddings(collection(1), &too_many),
        ingest.submit_async(collection(1), &too_many, &options).and_then(|pending| pending.wait()).map(given),
    ];
    for submitted in submitted {
        let error = refused(submitted, "a batch of one too many")?;
        let said = error.to_string().replace(',', "");
        ensure!(said.contains(&text), "expected the text {text:?}, found {said:?}");
        ensure_refused!(
            Err::<(), _>(error),
            Error::BatchSize { size, limit: named } if (size, named) == (limit as u64 + 1, limit as u64),
            "a batch of one too many"
        );
    }
    ensure_eq!(ingest.status()?.newest_seq_id, SeqId(0), "the newest SeqId");
    Ok(())
}

pub(super) fn a_record_that_cannot_be_encoded_refuses_its_whole_batch(ingest: &Client) -> Checked {
    let mut mismatched = record(1);
    mismatched.encoding = Some(Encoding::Int32);
    for bad in [mismatched, OperationRecord::delete("x".repeat(70_000))] {
        let batch = [record(0), bad, record(2)];
        ensure_refused!(
            ingest.submit_embeddings(collection(1), &batch),
            Error::Record { index: 1, .. },
            "a record that cannot be encoded"
        );
    }
    ensure_eq!(ingest.status()?.newest_seq_id, SeqId(0), "the newest SeqId");
    Ok(())
}

pub(super) fn batches_of_many_producers_stay_in_one_piece(ingest: &Client) -> Checked {
    let producers = ingest.threads(4, |ingest, producer| {
        let numbers = (0..30).map(|n| producer * 1_000 + n * 7);
        numbers.map(|n| ingest.submit(1, n..n + 7)).collect::<Result<Vec<_>>>()
    });
    let mut all = Vec::new();
    for returned in producers.join()? {
        let returned = returned?;
        for (n, batch) in returned.iter().enumerate() {
            let first = batch.first().copied().unwrap_or_default();
            ensure_eq!(*batch, numbers(first.0..=first.0 + 6), "SeqIds of batch {n}");
        }
        ensure!(returned.is_sorted(), "a producer's later batch got earlier SeqIds");
        all.extend(returned.into_iter().flatten());
    }
    all.sort_unstable();
    ensure_eq!(all, numbers(1..=4 * 30 * 7), "all SeqIds");
    Ok(())
}

pub(super) fn an_awaited_submit_gives_what_a_blocking_one_gives(ingest: &Client) -> Checked {
    let options = SubmitOptions::new();
    let pending: Vec<_> = (0..10u64)
        .map(|n| ingest.submit_async(collection(1), &records(n * 3..n * 3 + 3), &options))
        .collect::<Result<_>>()?;
    for (n, pending) in (0..10u64).zip(pending) {
        ensure_eq!(given(pending.wait()?), numbers(n * 3 + 1..=n * 3 + 3), "SeqIds of batch {n}");
    }
    ensure_eq!(ingest.read(1)?.len(), 30, "records stored");
    Ok(())
}

pub(super) fn a_submit_that_nobody_awaits_is_written_all_the_same(ingest: &Client) -> Checked {
    let mut seen = ingest.seen(1, SubscribeOptions::new())?;
    drop(ingest.submit_async(collection(1), &records(0..2), &SubmitOptions::new())?);
    ensure_eq!(ids(&seen.take(2)?), ["id 0", "id 1"], "ids delivered");
    Ok(())
}
