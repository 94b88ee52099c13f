//! A squash changes no row, and leaves the records from which a new consumer gets the same ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use stratalog::ingest::{Collection, OperationRecord, SquashReport};
use stratalog::internal::{AppendOptions, SquashWatcher};
use stratalog::{Condition, Error, LogOffset, Result, SeqId};

use super::rows::{Table, apply, contents, materialized, random_record, rows};
use super::support::*;
use super::{Backend, TestResult};

/// Calls a function after each batch of a squash, and waits for no cursor.
struct AfterEachBatch<F>(F);

impl<F: FnMut(usize)> SquashWatcher for AfterEachBatch<F> {
    fn progress(&mut self, done: usize, total: usize) {
        self.0(total - done);
    }

    fn timeout(&mut self, _: &str) -> Option<Duration> {
        Some(Duration::ZERO)
    }
}

/// Gives a collection rows that take several batches to copy, and one outdated record.
fn fill_with_large_rows(handle: &Collection) -> Result<()> {
    let large = |n| record(n).document("x".repeat(400_000));
    (0..5).chain([0]).try_for_each(|n| handle.append([large(n)]).map(drop))
}

pub(super) fn squash_keeps_the_rows_and_purges_the_rest(backend: &mut dyn Backend) -> TestResult {
    let ingest = Client::new(backend);
    let (handle, mut rng) = (ingest.collection(collection(1)), Rng::with_seed(3));
    assert_eq!(handle.squash(None)?, SquashReport::default());
    ingest.submit(1, 0..3)?;
    assert_eq!(handle.squash(None)?, SquashReport::default());

    let mut expected = Vec::new();
    for _ in 0..3 {
        handle.append(Vec::from_iter((0..200).map(|_| random_record(&mut rng, 40))))?;
        let offsets = handle.log_offsets()?;
        expected = contents(materialized(&handle)?);
        let report = handle.squash(None)?;
        let copies = expected.len() as u64;
        assert_eq!((report.copied_rows, report.purged_records), (copies, offsets.end.0 - offsets.start.0));
        assert_eq!(handle.log_offsets()?, offsets.end..LogOffset(offsets.end.0 + copies));
        assert_eq!(contents(materialized(&handle)?), expected);
        assert_eq!(handle.squash(None)?, SquashReport::default());
    }
    assert_eq!(handle.attributes()?.len(), 1);

    drop((handle, ingest));
    let Some(ingest) = Client::restart(backend)? else { return Ok(()) };
    let handle = ingest.collection(collection(1));
    assert_eq!(contents(rows(&handle)?), expected);
    handle.append(Vec::from_iter(expected.iter().map(|row| OperationRecord::delete(&row.id))))?;
    assert_eq!(handle.squash(None)?.copied_rows, 0);
    assert!(handle.log_offsets()?.is_empty() && rows(&handle)?.is_empty());
    Ok(())
}

pub(super) fn squash_names_a_late_cursor_and_then_only_purges(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    let seq_ids = handle.append([record(0), record(1), record(1).document("new")])?;
    handle.cursor("slow").advance(seq_ids.first_seq_id)?;
    let expected = contents(rows(&handle)?);
    for _ in 0..2 {
        let result = handle.squash(Duration::from_millis(20));
        assert_err!(result, Error::BlockedByCursor { cursor, .. } if cursor == "slow");
        assert_eq!(handle.log_offsets()?, LogOffset(1)..LogOffset(6));
    }
    // A purge that stops short of the base leaves the collection whole.
    handle.purge_consumed()?;
    assert_eq!(contents(rows(&handle)?), expected);

    handle.cursor("slow").advance(handle.stats()?.last_seq_id)?;
    let report = handle.squash(Duration::ZERO)?;
    assert_eq!((report.copied_rows, report.purged_records), (0, 2));
    assert_eq!(handle.log_offsets()?, LogOffset(4)..LogOffset(6));
    Ok(())
}

pub(super) fn squash_undoes_no_concurrent_write(ingest: &Client) -> TestResult {
    const IDS: u32 = 30;
    let handle = ingest.collection(collection(1));
    let cursor = handle.cursor("store");
    cursor.open()?;
    let is_done = Arc::new(AtomicBool::new(false));
    // Each producer has IDs of its own, so that it knows what their rows must be.
    let producers = ingest.spawn_threads(2, {
        let is_done = Arc::clone(&is_done);
        move |ingest, n| {
            let mut rng = Rng::with_seed(n);
            let mut written = Vec::new();
            while written.len() < 100 || !is_done.load(Ordering::SeqCst) {
                let mut batch = [(); 5].map(|()| random_record(&mut rng, IDS));
                batch.iter_mut().for_each(|record| record.id += &format!("/{n}"));
                ingest.collection(collection(1)).append(&batch)?;
                written.extend(batch);
            }
            Ok::<_, Error>(written)
        }
    });
    let mut store = Table::new();
    let mut consume = || {
        let records = cursor.read()?.collect::<Result<Vec<_>>>()?;
        apply(&mut store, &records)?;
        records.last().map_or(Ok(()), |last| cursor.advance(last.seq_id).map(drop))
    };
    let mut bases = 0;
    let result = (|| {
        while bases < 3 {
            match handle.squash(Duration::ZERO) {
                Err(Error::BlockedByCursor { .. }) => bases += 1,
                result => _ = result?,
            }
            consume()?;
        }
        Ok::<_, Error>(())
    })();
    is_done.store(true, Ordering::SeqCst);
    let reference = ingest.collection(collection(2));
    for written in producers.join()? {
        written?.chunks(ingest.max_batch_size()).try_for_each(|batch| reference.append(batch).map(drop))?;
    }
    result.and_then(|()| consume())?;
    let expected = contents(materialized(&reference)?);
    assert_eq!(contents(store), expected);
    assert_eq!(contents(rows(&handle)?), expected);
    Ok(())
}

pub(super) fn squash_revives_no_deleted_collection(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    fill_with_large_rows(&handle)?;
    let result = handle.squash_watched(&mut AfterEachBatch(|_| handle.delete().unwrap()));
    assert_err!(result, Error::Deleted { .. });
    assert!(handle.log_offsets()?.is_empty());

    // The deletion can also fall between the read and the append, whose log offset it does not change.
    for round in 0..10 {
        let appended = handle.append([record(0)])?;
        let condition =
            Some(Condition::NoneWritten { ids: vec![record(0).id], since: appended.first_log_offset });
        let options =
            AppendOptions { condition, after: Some(appended.first_seq_id), ..AppendOptions::default() };
        let deletion = ingest.spawn_threads(1, |ingest, _| ingest.delete_log(collection(1)));
        std::thread::sleep(Duration::from_micros(100 * round));
        let result = handle.append(([record(0)], &options));
        deletion.join()?.remove(0)?;
        // A lost response makes the client repeat a batch that has been deleted since.
        let may_be_repeated = ingest.loses_responses && matches!(result, Err(Error::OutcomeUnknown { .. }));
        assert!(matches!(result, Ok(_) | Err(Error::Deleted { .. })) || may_be_repeated, "{result:?}");
        assert!(handle.log_offsets()?.is_empty());
    }
    Ok(())
}

pub(super) fn batch_that_follows_a_lost_record_conflicts(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    let appended = handle.append([record(0)])?;
    let condition = Condition::NoneWritten { ids: vec![record(1).id], since: appended.first_log_offset };
    let after = Some(SeqId(appended.first_seq_id.0 + (1 << 40)));
    let options = AppendOptions { condition: Some(condition), after, ..AppendOptions::default() };
    assert_err!(handle.append(([record(1)], &options)), Error::Conflict { .. });
    assert_eq!(handle.append([record(1)])?.first_log_offset, LogOffset(2));
    Ok(())
}

pub(super) fn only_a_fork_with_every_copy_is_whole(ingest: &Client) -> TestResult {
    let [source, early, whole, partial] = [1, 2, 3, 4].map(|n| ingest.collection(collection(n)));
    fill_with_large_rows(&source)?;
    let base = source.stats()?.last_seq_id;
    let fork_once = |remaining| {
        if remaining == 3 {
            source.fork(early.id(), LogOffset(1)).unwrap();
        }
    };
    source.squash_watched(&mut AfterEachBatch(fork_once))?;
    let expected = rows(&source)?;

    source.fork(whole.id(), LogOffset(1))?;
    assert_eq!(rows(&whole)?, expected);
    source.fork(partial.id(), source.log_offsets()?.start.next())?;
    assert_err!(partial.rows(), Error::Invalid(_));

    early.append(records(10..20))?;
    assert_eq!(rows(&early)?.len(), 15);
    early.purge(base)?;
    assert_err!(early.rows(), Error::Invalid(_));
    Ok(())
}
