//! Collections by their own numbers: what is there, reading, cursors, forks, collections that move.

use std::sync::{Arc, mpsc};

use parking_lot::Mutex;

use super::client::Client;
use super::ensure::{ensure, ensure_eq, ensure_refused};
use super::samples::{collection, ids, records};
use super::seen::longest;
use super::{Checked, Fallible};
use stratalog::CommitObserver;
use stratalog::Error as LogError;
use stratalog::SubscribeOptions;
use stratalog::ingest::{Error, OperationRecord};
use stratalog::{LogOffset, SeqId, StreamId};

const LARGE: u64 = 1 << 30;

/// The ids that are read from a log_offset on.
fn read(ingest: &Client, n: u64, from: u64, most: usize) -> Fallible<Vec<String>> {
    Ok(ids(&ingest.read_log(collection(n), LogOffset(from), most, LARGE)?))
}

pub(super) fn log_offsets_say_what_is_there_and_what_is_due(ingest: &Client) -> Checked {
    let range = |n, from, to, when: &str| -> Checked {
        ensure_eq!(ingest.log_offsets(collection(n))?, LogOffset(from)..LogOffset(to), "log_offsets {when}");
        Ok(())
    };
    range(1, 1, 1, "of a new collection")?;
    ingest.submit(2, 0..2)?;
    ingest.submit(1, 0..5)?;
    range(1, 1, 6, "of five records")?;
    let second = ingest.seq_id_at(collection(1), LogOffset(2))?;
    ingest.purge_upto(collection(1), second.ok_or("expected a SeqId at log_offset 2")?)?;
    range(1, 3, 6, "after a purge of two")?;
    ingest.delete_log(collection(1))?;
    range(1, 6, 6, "after a delete")
}

pub(super) fn a_collection_is_read_from_any_log_offset_in_slices(ingest: &Client) -> Checked {
    ingest.submit(2, 0..3)?;
    ingest.submit(1, 0..10)?;
    ensure_eq!(read(ingest, 1, 4, 3)?, ["id 3", "id 4", "id 5"], "ids of three from log_offset 4 on");
    ensure_eq!(read(ingest, 1, 9, 100)?, ["id 8", "id 9"], "ids from log_offset 9 on");
    ensure_eq!(read(ingest, 1, 11, 100)?.len(), 0, "records at the end");
    ensure_eq!(read(ingest, 3, 1, 100)?.len(), 0, "records of a collection without any");
    let one = ingest.read_log(collection(1), LogOffset(1), 100, 1)?;
    ensure_eq!(ids(&one), ["id 0"], "ids within 1 byte: never less than one record");
    Ok(())
}

pub(super) fn what_was_purged_is_not_read(ingest: &Client) -> Checked {
    let seq_ids = ingest.submit(1, 0..5)?;
    ingest.purge_upto(collection(1), seq_ids[2])?;
    ensure_refused!(
        ingest.read_log(collection(1), LogOffset(3), 10, LARGE),
        Error::Log(LogError::Purged { log_offset: LogOffset(3), .. }),
        "reading from a log_offset that was purged"
    );
    ensure_eq!(read(ingest, 1, 4, 10)?.len(), 2, "records after the purge point");
    Ok(())
}

pub(super) fn a_cursor_is_put_at_a_log_offset(ingest: &Client) -> Checked {
    ingest.submit(2, 0..3)?;
    let given = ingest.submit(1, 0..5)?;
    ensure_eq!(ingest.seq_id_at(collection(1), LogOffset(0))?, Some(SeqId(0)), "SeqId before the first");
    ensure_eq!(ingest.seq_id_at(collection(1), LogOffset(4))?, Some(given[3]), "SeqId at log_offset 4");
    ensure_eq!(ingest.seq_id_at(collection(1), LogOffset(6))?, None, "SeqId of what is not there");
    ingest.advance_cursor(collection(1), "c", given[3])?;
    ensure_eq!(ingest.cursor(1, "c")?, Some((given[3], LogOffset(4))), "the cursor");
    ingest.purge_log(collection(1))?;
    ensure_eq!(ingest.seq_id_at(collection(1), LogOffset(2))?, Some(given[3]), "SeqId of what was purged");
    Ok(())
}

pub(super) fn a_log_offset_is_found_by_its_seq_id(ingest: &Client) -> Checked {
    let first = ingest.submit(1, 0..3)?;
    let others = ingest.submit(2, 0..2)?;
    let second = ingest.submit(1, 3..5)?;
    let at = |seq_id| ingest.log_offset_at(collection(1), seq_id);
    ensure_eq!(at(SeqId(0))?, LogOffset(0), "log_offset before the first record");
    ensure_eq!(at(first[1])?, LogOffset(2), "log_offset of the second record");
    if ingest.has_one_order {
        ensure_eq!(at(others[1])?, LogOffset(3), "log_offset at the SeqId of another collection");
    }
    ensure_eq!(at(second[1])?, LogOffset(5), "log_offset of the newest record");
    ensure_refused!(
        at(SeqId(1 << 40)),
        Error::Log(LogError::NotCommitted { .. }),
        "the log_offset at a SeqId that is not committed"
    );
    Ok(())
}

pub(super) fn the_status_of_a_collection_counts_every_submit(ingest: &Client) -> Checked {
    let before = ingest.collection(collection(1))?;
    ensure_eq!((before.newest_seq_id, before.purged), (SeqId(0), None), "status of a new collection");
    let given = ingest.submit(1, 0..3)?;
    let others = ingest.submit(2, 0..2)?;
    let status = ingest.collection(collection(1))?;
    ensure_eq!(status.newest_seq_id, given[2], "newest SeqId");
    ensure_eq!(status.log_offsets, LogOffset(1)..LogOffset(4), "log_offsets");
    ensure!(
        status.committed >= given[2],
        "expected all up to {} counted, found {}",
        given[2],
        status.committed
    );
    ensure!(!status.is_fork, "expected a collection that began by itself, found a fork");
    ingest.purge_upto(collection(1), given[1])?;
    let purged = ingest.collection(collection(1))?;
    ensure_eq!(purged.purged.map(|point| point.log_offset), Some(LogOffset(2)), "purge point");
    ensure_eq!(purged.log_offsets, LogOffset(3)..LogOffset(4), "log_offsets after a purge");
    ingest.fork_log(collection(1), collection(3), LogOffset(3))?;
    ensure!(ingest.collection(collection(3))?.is_fork, "expected a fork, found a collection like others");
    ensure!(
        purged.committed >= others[1],
        "expected all up to {} counted, found {}",
        others[1],
        purged.committed
    );
    Ok(())
}

/// Tells which collections it was told of.
struct Told(Mutex<mpsc::Sender<StreamId>>);

impl CommitObserver for Told {
    fn committed(&self, stream: StreamId) {
        let _ = self.0.lock().send(stream);
    }

    fn log_advanced(&self) {}

    fn closed(&self) {}
}

pub(super) fn an_observer_is_told_which_collections_get_records(ingest: &Client) -> Checked {
    let (tell, told) = mpsc::channel();
    let observer: Arc<dyn CommitObserver> = Arc::new(Told(Mutex::new(tell)));
    ingest.observe(Arc::downgrade(&observer))?;
    // A backend may need to be told which collections matter.
    let _seen = (1..3).map(|n| ingest.seen(n, SubscribeOptions::new())).collect::<Result<Vec<_>, _>>()?;
    for n in [1, 2, 1] {
        ingest.submit(n, 0..2)?;
        // What was said before may be said again.
        while told.recv_timeout(longest())? != collection(n) {}
    }
    drop(observer);
    ingest.submit(1, 0..1)?;
    // It may still have been on its way; then it is gone.
    while told.recv_timeout(longest()).is_ok() {}
    ensure_eq!(told.try_recv(), Err(mpsc::TryRecvError::Disconnected), "the observer after its end");
    Ok(())
}

pub(super) fn a_backlog_says_where_it_begins(ingest: &Client) -> Checked {
    let first = |name: &str| -> Fallible<Vec<_>> {
        let found = ingest.backlogs(name, 1)?;
        Ok(found.iter().map(|one| (one.stream, one.first_log_offset.0, one.records)).collect())
    };
    ingest.submit(1, 0..5)?;
    ensure_eq!(first("c")?, [(collection(1), 1, 5)], "backlogs without a cursor");
    let third = ingest.seq_id_at(collection(1), LogOffset(3))?.ok_or("expected a SeqId")?;
    ingest.advance_cursor(collection(1), "c", third)?;
    ensure_eq!(first("c")?, [(collection(1), 4, 2)], "backlogs after a cursor at 3");
    let newest = ingest.newest(1)?;
    ingest.advance_cursor(collection(1), "c", newest)?;
    ensure_eq!(first("c")?, [], "backlogs of one that is through");
    ingest.submit(2, 0..1)?;
    ensure_eq!(first("c")?, [(collection(2), 1, 1)], "backlogs after a submit elsewhere");
    ingest.rollback_cursor(collection(1), "c", third)?;
    let both = [(collection(1), 4, 2), (collection(2), 1, 1)];
    ensure_eq!(first("c")?, both, "backlogs after a rollback");
    ingest.advance_cursor(collection(1), "c", newest)?;
    first("c")?;
    ingest.drop_cursor(collection(1), "c")?;
    let both = [(collection(1), 1, 5), (collection(2), 1, 1)];
    ensure_eq!(first("c")?, both, "backlogs after the cursor was dropped");
    ingest.fork_log(collection(2), collection(3), LogOffset(1))?;
    ensure_eq!(first("c")?.len(), 3, "backlogs after a fork");
    Ok(())
}

pub(super) fn a_fork_has_the_same_records_and_goes_its_own_way(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    ensure_eq!(
        ingest.fork_log(collection(1), collection(2), LogOffset(3))?,
        LogOffset(5),
        "the last of both"
    );
    ingest.submit(1, 10..11)?;
    ingest.submit(2, 20..21)?;
    ensure_eq!(read(ingest, 1, 4, 9)?, ["id 3", "id 4", "id 10"], "ids of the source from log_offset 4 on");
    ensure_eq!(read(ingest, 2, 3, 9)?, ["id 2", "id 3", "id 4", "id 20"], "ids of the fork");
    ingest.delete_log(collection(1))?;
    ensure_eq!(read(ingest, 2, 3, 9)?.len(), 4, "records of the fork after its source was deleted");
    ensure_refused!(
        ingest.fork_log(collection(1), collection(2), LogOffset(1)),
        Error::Log(LogError::StreamExists { stream }) if stream == collection(2),
        "a fork into a collection that exists"
    );
    Ok(())
}

pub(super) fn a_collection_that_moves_here_goes_on_with_its_numbers(ingest: &Client) -> Checked {
    ingest.submit(2, 0..1)?;
    ingest.continue_log(collection(1), LogOffset(5_001))?;
    ensure_eq!(ingest.log_offsets(collection(1))?, LogOffset(5_001)..LogOffset(5_001), "log_offsets");
    ensure_eq!(ingest.backlog(collection(1), "c")?, 0, "records of none");
    let appended = ingest.submit_with(collection(1), &records(0..2), &Default::default())?;
    ensure_eq!(appended.first_log_offset, LogOffset(5_001), "the first log_offset");
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(SeqId(appended.first_seq_id.0 - 1)))?;
    ensure_eq!(ids(&seen.take(2)?), ["id 0", "id 1"], "ids delivered");
    ensure!(
        ingest.continue_log(collection(1), LogOffset(9_000)).is_err(),
        "expected a refusal: the collection holds records"
    );
    ingest.submit_embedding(collection(1), &OperationRecord::add("x"))?;
    ensure_eq!(ingest.log_offsets(collection(1))?.end, LogOffset(5_004), "the next log_offset");
    Ok(())
}
