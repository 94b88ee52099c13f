//! A named cursor passes a deletion only through a hook or an explicit call.

use std::sync::mpsc;

use stratalog::internal::{CHROMA_COMPACTION_CURSOR, CHROMA_CURSORS};
use stratalog::{Error, PullOptions, SeqId, Start};

use super::support::*;
use super::{Backend, TestResult};

/// Gives collection 1 the cursor `c`, whose consumer has seen two records, and deletes the collection.
fn consume_and_delete(ingest: &Client) -> TestResult {
    let last = ingest.submit(1, 0..2)?[1];
    ingest.advance_cursor(collection(1), "c", last)?;
    Ok(ingest.delete_log(collection(1))?)
}

/// Checks every way to use the cursor `c` of collection 1.
fn assert_waits(ingest: &Client) -> TestResult {
    let handle = ingest.collection(collection(1));
    let newest = handle.stats()?.last_seq_id;
    assert_err!(handle.cursor("c").open(), Error::Deleted { .. });
    assert_err!(handle.cursor("c").read().map(drop), Error::Deleted { .. });
    assert_err!(handle.cursor("c").advance(newest), Error::Deleted { .. });
    assert_err!(handle.cursor("c").rollback(SeqId(0)), Error::Deleted { .. });
    assert_err!(ingest.subscriber(1, Start::cursor("c").into()), Error::Deleted { .. });
    let pull = ingest.pull(collection(1), PullOptions::new().start(Start::cursor("c")));
    assert_err!(pull.map(drop), error @ Error::Deleted { .. } if error.to_string().contains("skip_deletion"));
    Ok(())
}

pub(super) fn absent_consumer_stops_at_a_deletion(backend: &mut dyn Backend) -> TestResult {
    let ingest = Client::new(backend);
    consume_and_delete(&ingest)?;
    assert_waits(&ingest)?;
    ingest.submit(1, 2..4)?;
    assert_waits(&ingest)?;
    drop(ingest);
    let Some(ingest) = Client::restart(backend)? else { return Ok(()) };
    assert_waits(&ingest)?;
    // A consumer that never saw the old records has nothing to erase.
    assert_eq!(ids(&ingest.subscriber(1, Start::cursor("new").into())?.take(2)?), ["id 2", "id 3"]);
    Ok(())
}

pub(super) fn skipping_a_deletion_continues_with_the_new_collection(ingest: &Client) -> TestResult {
    for is_recreated in [false, true] {
        consume_and_delete(ingest)?;
        if is_recreated {
            ingest.submit(1, 2..4)?;
        }
        let cursor = ingest.collection(collection(1)).cursor("c");
        assert_eq!(cursor.skip_deletion()?, cursor.skip_deletion()?);
        if !is_recreated {
            ingest.submit(1, 2..4)?;
        }
        let records = cursor.read()?.collect::<Result<Vec<_>, _>>()?;
        assert_eq!(ids(&records), ["id 2", "id 3"]);
        let advanced = cursor.advance(records[1].seq_id)?;
        assert_eq!(cursor.skip_deletion()?, advanced, "no deletion is waiting");
    }
    Ok(())
}

pub(super) fn waiting_cursor_protects_the_new_collection(ingest: &Client) -> TestResult {
    consume_and_delete(ingest)?;
    let last = ingest.submit(1, 2..4)?[1];
    assert_err!(ingest.purge_upto(collection(1), last), Error::BlockedByCursor { .. });
    assert!(ingest.collection(collection(1)).cursor("c").remove()?);
    ingest.purge_upto(collection(1), last)?;
    Ok(())
}

pub(super) fn repeated_deletions_keep_a_cursor_waiting(ingest: &Client) -> TestResult {
    consume_and_delete(ingest)?;
    ingest.delete_log(collection(1))?;
    assert_waits(ingest)?;
    ingest.submit(1, 2..4)?;
    ingest.delete_log(collection(1))?;
    assert_waits(ingest)
}

pub(super) fn consumer_of_all_without_a_hook_stops_at_a_deletion(ingest: &Client) -> TestResult {
    let (tx, rx) = mpsc::channel();
    let start = || {
        let tx = tx.clone();
        ingest.subscribe_all(Start::cursor("c"), move |_, records| {
            Ok(ids(records).into_iter().try_for_each(|id| tx.send(id))?)
        })
    };
    let all = start()?;
    let last = ingest.submit(1, 0..1)?[0];
    all.wait_for(collection(1), last, Some(ingest.timeout))?;
    drop(all);
    ingest.delete_log(collection(1))?;
    let last = ingest.submit(1, 1..2)?[0];

    let all = start()?;
    let error = all.wait_for(collection(1), last, Some(ingest.timeout)).unwrap_err().to_string();
    assert!(error.contains("deleted") && error.contains("on_delete"), "{error}");
    assert_waits(ingest)?;
    all.wait_for(collection(2), ingest.submit(2, 2..3)?[0], Some(ingest.timeout))?;
    assert_eq!(rx.try_iter().collect::<Vec<_>>(), ["id 0", "id 2"]);

    ingest.collection(collection(1)).cursor("c").skip_deletion()?;
    assert_eq!(rx.recv_timeout(ingest.timeout)?, "id 1");
    Ok(())
}

pub(super) fn cursors_of_chroma_go_with_their_collection(ingest: &Client) -> TestResult {
    for (n, names) in [(1, &CHROMA_CURSORS[..]), (2, &[CHROMA_COMPACTION_CURSOR])] {
        let last = ingest.submit(n, 0..1)?[0];
        for name in names {
            ingest.advance_cursor(collection(n), name, last)?;
        }
        ingest.delete_log(collection(n))?;
    }
    assert_eq!(ingest.collection(collection(1)).cursors()?, []);
    assert_err!(
        ingest.collection(collection(2)).cursor(CHROMA_COMPACTION_CURSOR).open(),
        Error::Deleted { .. }
    );
    Ok(())
}
