//! A submit whose outcome is unknown can be tried again.

use super::client::Client;
use super::ensure::{ensure, ensure_eq, ensure_refused};
use super::samples::{collection, records};
use super::{Backend, Checked, Fallible};
use stratalog::Error as LogError;
use stratalog::ingest::{Condition, Error, OperationRecord, SubmitOptions};
use stratalog::{LogOffset, ProducerId};

const PRODUCER: ProducerId = ProducerId::from_u128(0x5eed);

fn of(producer: ProducerId, sequence: u64) -> SubmitOptions {
    SubmitOptions::new().producer(producer, sequence)
}

fn stored(ingest: &Client) -> Fallible<usize> {
    Ok(ingest.read(1)?.len())
}

pub(super) fn a_retry_returns_the_first_result_and_writes_nothing(ingest: &Client) -> Checked {
    for sequence in [1, 2, 7] {
        let first = ingest.submit_with(collection(1), &records(0..3), &of(PRODUCER, sequence))?;
        ingest.submit(2, 0..1)?;
        let newest = ingest.status()?.newest_seq_id;
        for _ in 0..2 {
            let again = ingest.submit_with(collection(1), &records(0..3), &of(PRODUCER, sequence))?;
            ensure_eq!(again, first, "SeqIds of the retry of {sequence}");
        }
        let awaited = ingest.submit_async(collection(1), &records(0..3), &of(PRODUCER, sequence))?.wait()?;
        ensure_eq!(awaited, first, "SeqIds of the retry of {sequence}, awaited");
        ensure_eq!(ingest.status()?.newest_seq_id, newest, "the newest SeqId");
    }
    ensure_eq!(stored(ingest)?, 9, "records stored");
    Ok(())
}

pub(super) fn a_retry_after_a_restart_returns_the_first_result(backend: &mut dyn Backend) -> Checked {
    let ingest = Client::of(backend);
    ingest.submit_with(collection(1), &records(0..2), &of(PRODUCER, 1))?;
    let first = ingest.submit_with(collection(1), &records(2..5), &of(PRODUCER, 2))?;
    ingest.submit(1, 5..6)?;
    drop(ingest);
    let Some(ingest) = Client::restarted(backend)? else { return Ok(()) };
    let again = ingest.submit_with(collection(1), &records(2..5), &of(PRODUCER, 2))?;
    ensure_eq!(again, first, "SeqIds of the retry");
    ensure_eq!(stored(&ingest)?, 6, "records stored");
    let third = ingest.submit_with(collection(1), &records(6..7), &of(PRODUCER, 3))?;
    ensure_eq!(third.count, 1, "SeqIds of the next batch");
    ensure_eq!(stored(&ingest)?, 7, "records stored then");
    Ok(())
}

pub(super) fn an_older_sequence_is_refused(ingest: &Client) -> Checked {
    ingest.submit_with(collection(1), &records(0..1), &of(PRODUCER, 5))?;
    for old in [0, 4] {
        ensure_refused!(
            ingest.submit_with(collection(1), &records(0..1), &of(PRODUCER, old)),
            Error::Log(LogError::StaleSequence { producer: PRODUCER, last: 5, found }) if found == old,
            "sequence {old} after 5"
        );
    }
    ensure_eq!(stored(ingest)?, 1, "records stored");
    Ok(())
}

pub(super) fn producers_count_apart(ingest: &Client) -> Checked {
    let mut first = Vec::new();
    for n in 0..5 {
        first.push(ingest.submit_with(collection(1), &records(0..2), &of(ProducerId::from_u128(n), 1))?);
    }
    for (n, first) in (0..).zip(first) {
        let again = ingest.submit_with(collection(1), &records(0..2), &of(ProducerId::from_u128(n), 1))?;
        ensure_eq!(again, first, "SeqIds of the retry of producer {n}");
    }
    ensure_eq!(stored(ingest)?, 10, "records stored");
    Ok(())
}

pub(super) fn a_retry_of_a_conditional_submit_returns_the_first_result(ingest: &Client) -> Checked {
    let batch = [OperationRecord::upsert("a")];
    let next = Condition::NextOffset(LogOffset(1));
    let none = Condition::NoneWritten { ids: vec!["a".into()], since: LogOffset(1) };
    for (sequence, condition) in [(1, next), (2, none)] {
        let options = of(PRODUCER, sequence).condition(condition);
        let first = ingest.submit_with(collection(1), &batch, &options)?;
        // By now the condition no longer holds: its own first try has seen to that.
        ensure_eq!(ingest.submit_with(collection(1), &batch, &options)?, first, "SeqIds of retry {sequence}");
        let awaited = ingest.submit_async(collection(1), &batch, &options)?.wait()?;
        ensure_eq!(awaited, first, "SeqIds of retry {sequence}, awaited");
    }
    ensure_eq!(stored(ingest)?, 2, "records stored");
    Ok(())
}

pub(super) fn a_retry_of_what_was_dropped_meanwhile_writes_nothing(ingest: &Client) -> Checked {
    for (sequence, how) in (1..).zip(["purged", "deleted", "reset"]) {
        let first = ingest.submit_with(collection(1), &records(0..3), &of(PRODUCER, sequence))?;
        match how {
            "purged" => drop(ingest.purge_upto(collection(1), first.last_seq_id().unwrap_or_default())?),
            "deleted" => ingest.delete_log(collection(1))?,
            _ => ingest.reset()?,
        }
        let due = ingest.log_offsets(collection(1))?;
        ensure!(due.is_empty(), "expected no records after they were {how}, found {due:?}");
        let again = ingest.submit_with(collection(1), &records(0..3), &of(PRODUCER, sequence))?;
        ensure_eq!(again, first, "SeqIds of the retry of what was {how}");
        ensure_eq!(ingest.log_offsets(collection(1))?, due, "log_offsets after it");
    }
    Ok(())
}
