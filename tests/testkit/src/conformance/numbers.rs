//! SeqIds and log_offsets are dense from 1 and never reused.

use super::client::Client;
use super::ensure::{ensure, ensure_eq};
use super::samples::{collection, record, seq_ids};
use super::{Backend, Checked, Fallible};
use stratalog::{LogOffset, SeqId};

pub(super) fn seq_ids_are_dense_from_1_over_all_collections(ingest: &Client) -> Checked {
    let mut due = [1; 4];
    for n in 0..30 {
        let order = if ingest.has_one_order { 0 } else { n as usize % 4 };
        for seq_id in ingest.submit(n % 4, 0..1 + n % 3)? {
            ensure_eq!(seq_id, SeqId(due[order]), "the next SeqId");
            due[order] += 1;
        }
    }
    let newest = due.iter().max().map(|due| SeqId(due - 1));
    ensure_eq!(Some(ingest.status()?.newest_seq_id), newest, "the newest SeqId");
    Ok(())
}

pub(super) fn log_offsets_are_dense_from_1_in_each_collection(ingest: &Client) -> Checked {
    for n in 0..30 {
        ingest.submit(n % 3, 0..1 + n % 2)?;
        // Takes a SeqId, perhaps, and never a log_offset.
        ingest.advance_cursor(collection(n % 3), "reader", SeqId(n / 3))?;
    }
    for n in 0..3 {
        let stored = ingest.read(n)?;
        for (due, record) in (1..).zip(&stored) {
            ensure_eq!(record.log_offset, LogOffset(due), "log_offset of SeqId {}", record.seq_id);
        }
        ensure!(seq_ids(&stored).is_sorted_by(|a, b| a < b), "expected ascending SeqIds, found {stored:?}");
        ensure_eq!(stored.len(), 15, "records of collection {n}");
    }
    Ok(())
}

pub(super) fn numbers_go_on_after_a_restart(backend: &mut dyn Backend) -> Checked {
    let ingest = Client::of(backend);
    ingest.submit(1, 0..3)?;
    ingest.submit(2, 0..2)?;
    drop(ingest);
    let Some(ingest) = Client::restarted(backend)? else { return Ok(()) };
    let due = SeqId(if ingest.has_one_order { 6 } else { 4 });
    ensure_eq!(ingest.submit_embedding(collection(1), &record(3))?, due, "the next SeqId");
    let stored = ingest.read_after(1, due.previous())?;
    ensure_eq!(stored.first().map(|r| r.log_offset), Some(LogOffset(4)), "the next log_offset");
    Ok(())
}

/// Deletes the newest records there are and returns their largest numbers.
fn delete_the_newest(backend: &dyn Backend) -> Fallible<(SeqId, LogOffset)> {
    let ingest = Client::of(backend);
    ingest.submit(2, 0..2)?;
    ingest.submit(1, 0..5)?;
    let newest = ingest.read(1)?.pop().ok_or("expected records, found none")?;
    ingest.delete_log(collection(1))?;
    Ok((newest.seq_id, newest.log_offset))
}

fn ensure_later(backend: &dyn Backend, seq_id: SeqId, log_offset: LogOffset) -> Checked {
    let ingest = Client::of(backend);
    let start = ingest.newest(1)?;
    let next = ingest.submit_embedding(collection(1), &record(9))?;
    ensure!(next > seq_id, "expected a SeqId above {seq_id}, found {next}");
    let stored = ingest.read_after(1, start)?;
    let found = stored.first().map(|r| (r.seq_id, r.log_offset));
    ensure_eq!(found, Some((next, log_offset.next())), "numbers of the next record");
    Ok(())
}

pub(super) fn seq_ids_are_not_reused_after_a_delete(backend: &mut dyn Backend) -> Checked {
    let (seq_id, log_offset) = delete_the_newest(backend)?;
    ensure_later(backend, seq_id, log_offset)
}

pub(super) fn seq_ids_are_not_reused_after_a_delete_and_a_restart(backend: &mut dyn Backend) -> Checked {
    let (seq_id, log_offset) = delete_the_newest(backend)?;
    if Client::restarted(backend)?.is_none() {
        return Ok(());
    }
    ensure_later(backend, seq_id, log_offset)
}

pub(super) fn times_never_decrease(ingest: &Client) -> Checked {
    for n in 0..50 {
        ingest.submit_embedding(collection(1), &record(n))?;
    }
    let times: Vec<_> = ingest.read(1)?.iter().map(|r| r.unix_micros).collect();
    ensure_eq!(times.len(), 50, "records");
    ensure!(times.is_sorted(), "expected times that never decrease, found {times:?}");
    Ok(())
}
