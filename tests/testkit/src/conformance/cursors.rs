//! Durable cursors: how far a consumer has applied a collection.

use std::time::Duration;

use super::client::Client;
use super::ensure::{ensure, ensure_eq, ensure_refused};
use super::samples::{collection, record, seq_ids};
use super::seen::{Seen, stopped, until};
use super::{Backend, Checked};
use stratalog::Cursor;
use stratalog::Error as LogError;
use stratalog::ingest::Consumer as _;
use stratalog::ingest::Error;
use stratalog::{LogOffset, SeqId};
use stratalog::{Start, SubscribeOptions};

fn at(ingest: &Client, n: u64, name: &str) -> Result<Option<SeqId>, Error> {
    Ok(ingest.cursor(n, name)?.map(|(seq_id, _)| seq_id))
}

/// Waits until a subscription to collection 1 has advanced the cursor "c" to the end.
fn at_the_end(ingest: &Client, seen: &Seen) -> Checked {
    let applied = |_: Option<&_>| ingest.backlog(collection(1), "c").is_ok_and(|records| records == 0);
    until(ingest, &seen.id, "a cursor at the end", applied)
}

pub(super) fn a_cursor_is_registered_listed_and_dropped(ingest: &Client) -> Checked {
    ingest.submit(2, 0..2)?;
    ingest.submit(1, 0..5)?;
    ensure_eq!(ingest.cursors(collection(1))?, [], "cursors at first");
    let cursor = ingest.advance_cursor(collection(1), "indexer", SeqId(5))?;
    let log_offset = LogOffset(if ingest.has_one_order { 3 } else { 5 });
    let due = Cursor::new(collection(1), "indexer", SeqId(5), log_offset);
    ensure_eq!(cursor, due, "the cursor returned");
    ensure_eq!(ingest.cursors(collection(1))?, [due], "the cursors of the collection");
    ensure!(ingest.drop_cursor(collection(1), "indexer")?, "expected that there was a cursor to drop");
    ensure!(!ingest.drop_cursor(collection(1), "indexer")?, "expected that it was gone");
    ensure_eq!(ingest.cursors(collection(1))?, [], "cursors in the end");
    Ok(())
}

pub(super) fn a_cursor_moves_forward_only(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    // The same place a second time is no error.
    for seq_id in [0, 2, 4, 4].map(SeqId) {
        ensure_eq!(ingest.advance_cursor(collection(1), "c", seq_id)?.seq_id, seq_id, "the cursor");
    }
    ensure_refused!(
        ingest.advance_cursor(collection(1), "c", SeqId(3)),
        Error::Log(LogError::CursorDirection { .. }),
        "an advance to before the cursor"
    );
    ensure_eq!(at(ingest, 1, "c")?, Some(SeqId(4)), "the cursor in the end");
    Ok(())
}

pub(super) fn a_rollback_moves_a_cursor_back(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    ensure_refused!(
        ingest.rollback_cursor(collection(1), "c", SeqId(1)),
        Error::Log(LogError::CursorNotFound { name, .. }) if name == "c",
        "the rollback of a cursor that is not there"
    );
    ingest.advance_cursor(collection(1), "c", SeqId(4))?;
    ensure_refused!(
        ingest.rollback_cursor(collection(1), "c", SeqId(5)),
        Error::Log(LogError::CursorDirection { .. }),
        "a rollback that would be forward"
    );
    ensure_eq!(ingest.rollback_cursor(collection(1), "c", SeqId(1))?.seq_id, SeqId(1), "the cursor");
    ensure_eq!(ingest.backlog(collection(1), "c")?, 4, "records after it");
    ensure_eq!(ingest.rollback_cursor(collection(1), "c", SeqId(0))?.seq_id, SeqId(0), "the cursor, at 0");
    Ok(())
}

pub(super) fn a_cursor_beyond_the_newest_record_is_refused(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    for beyond in [SeqId(1_000), ingest.max_seqid(), SeqId(u64::MAX)] {
        ensure_refused!(
            ingest.advance_cursor(collection(1), "c", beyond),
            Error::Log(LogError::NotCommitted { .. }),
            "a cursor at {beyond}"
        );
    }
    ensure_eq!(ingest.cursors(collection(1))?, [], "cursors");
    Ok(())
}

pub(super) fn cursors_of_different_names_and_collections_are_apart(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    ingest.submit(2, 0..5)?;
    let names = ["a", "A", "a ", "\0", "名前"];
    let before = if ingest.has_one_order { 5 } else { 0 };
    for (k, name) in (1..).zip(names) {
        ingest.advance_cursor(collection(1), name, SeqId(k))?;
        ingest.advance_cursor(collection(2), name, SeqId(k + before))?;
    }
    for (k, name) in (1..).zip(names) {
        ensure_eq!(at(ingest, 1, name)?, Some(SeqId(k)), "cursor {name:?} of one");
        ensure_eq!(at(ingest, 2, name)?, Some(SeqId(k + before)), "cursor {name:?} of two");
    }
    ingest.drop_cursor(collection(1), "a")?;
    ensure_eq!(ingest.cursors(collection(1))?.len(), 4, "cursors of one");
    ensure_eq!(ingest.status()?.cursors.len(), 9, "cursors of all");
    Ok(())
}

pub(super) fn a_subscription_starts_from_a_cursor(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    ingest.advance_cursor(collection(1), "c", SeqId(3))?;
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(Start::cursor("c")))?;
    ensure_eq!(seq_ids(&seen.take(2)?), [SeqId(4), SeqId(5)], "SeqIds delivered");
    ensure_eq!(at(ingest, 1, "c")?, Some(SeqId(3)), "the cursor: it was not asked to move");
    Ok(())
}

pub(super) fn a_subscription_from_a_new_cursor_makes_it_and_gets_what_is_left(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    ingest.purge_upto(collection(1), SeqId(2))?;
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(Start::cursor("new")))?;
    ensure_eq!(seq_ids(&seen.take(3)?), [SeqId(3), SeqId(4), SeqId(5)], "SeqIds delivered");
    // From now on no purge passes it.
    ensure_eq!(ingest.cursor(1, "new")?.map(|at| at.1), Some(LogOffset(2)), "where it was made");
    ensure_refused!(
        ingest.purge_upto(collection(1), SeqId(4)),
        Error::Log(LogError::BlockedByCursor { cursor, .. }) if cursor == "new",
        "a purge beyond it"
    );
    Ok(())
}

pub(super) fn to_advance_a_cursor_it_must_start_from_it(ingest: &Client) -> Checked {
    let options = SubscribeOptions::new().start(SeqId(0)).advance_cursor(true);
    ensure_refused!(
        ingest.seen(1, options),
        Error::Log(LogError::Invalid(_)),
        "a cursor to advance, and none to start from"
    );
    Ok(())
}

pub(super) fn a_subscription_advances_its_cursor_after_each_success(ingest: &Client) -> Checked {
    let first = ingest.submit(1, 0..5)?;
    ingest.advance_cursor(collection(1), "c", SeqId(0))?;
    let options = SubscribeOptions::new().start(Start::cursor("c")).advance_cursor(true);
    let mut seen = ingest.seen(1, options)?;
    ensure_eq!(seq_ids(&seen.take(5)?), first, "SeqIds delivered");
    let second = ingest.submit(1, 5..8)?;
    ensure_eq!(seq_ids(&seen.take(3)?), second, "SeqIds delivered then");
    // The cursor moves after the call; once it is at the end there is nothing after it.
    at_the_end(ingest, &seen)?;
    let (seq_id, log_offset) = ingest.cursor(1, "c")?.ok_or("expected a cursor, found none")?;
    ensure!(Some(&seq_id) >= second.last(), "expected it at {second:?} or later, found {seq_id}");
    ensure_eq!(log_offset, LogOffset(8), "the log_offset of the cursor");
    Ok(())
}

pub(super) fn a_cursor_is_not_advanced_over_records_that_failed(ingest: &Client) -> Checked {
    ingest.submit(1, 0..4)?;
    ingest.advance_cursor(collection(1), "c", SeqId(0))?;
    let options = SubscribeOptions::new()
        .start(Start::cursor("c"))
        .advance_cursor(true)
        .max_batch_records(2)
        .max_attempts(3)
        .initial_backoff(Duration::from_millis(1))
        .max_backoff(Duration::from_millis(1));
    let seen = ingest.calling(1, options, |records| match records.iter().find(|r| r.seq_id >= SeqId(3)) {
        Some(_) => Err("stuck".into()),
        None => Ok(()),
    })?;
    stopped(ingest, &seen.id)?;
    ensure_eq!(at(ingest, 1, "c")?, Some(SeqId(2)), "the cursor");
    Ok(())
}

pub(super) fn cursors_are_there_after_a_restart(backend: &mut dyn Backend) -> Checked {
    let ingest = Client::of(backend);
    ingest.submit(1, 0..5)?;
    ingest.advance_cursor(collection(1), "kept", SeqId(2))?;
    ingest.advance_cursor(collection(1), "kept", SeqId(4))?;
    ingest.advance_cursor(collection(1), "back", SeqId(5))?;
    ingest.rollback_cursor(collection(1), "back", SeqId(1))?;
    ingest.advance_cursor(collection(1), "gone", SeqId(3))?;
    ingest.drop_cursor(collection(1), "gone")?;
    drop(ingest);
    let Some(ingest) = Client::restarted(backend)? else { return Ok(()) };
    let mut found: Vec<_> =
        ingest.cursors(collection(1))?.into_iter().map(|c| (c.name, c.seq_id.0)).collect();
    found.sort_unstable();
    ensure_eq!(found, [("back".to_owned(), 1), ("kept".to_owned(), 4)], "cursors after the restart");
    Ok(())
}

pub(super) fn a_consumer_goes_on_from_its_cursor_after_a_restart(backend: &mut dyn Backend) -> Checked {
    let ingest = Client::of(backend);
    let options = || SubscribeOptions::new().start(Start::cursor("c")).advance_cursor(true);
    ingest.advance_cursor(collection(1), "c", SeqId(0))?;
    let mut seen = ingest.seen(1, options())?;
    ingest.submit(1, 0..5)?;
    let mut found = seen.take(5)?;
    at_the_end(&ingest, &seen)?;
    ingest.unsubscribe(&seen.id)?;
    ingest.submit(1, 5..8)?;
    drop(ingest);
    let Some(ingest) = Client::restarted(backend)? else { return Ok(()) };
    let mut seen = ingest.seen(1, options())?;
    ingest.submit_embedding(collection(1), &record(8))?;
    found.extend(seen.take(4)?);
    ensure_eq!(found, ingest.read(1)?, "records delivered over the restart");
    Ok(())
}

pub(super) fn the_backlog_counts_what_is_after_a_cursor(ingest: &Client) -> Checked {
    ensure_eq!(ingest.backlog(collection(1), "c")?, 0, "records of an empty collection");
    for n in 0..5 {
        ingest.submit(n % 2, 0..3)?;
    }
    ensure_eq!(ingest.backlog(collection(1), "c")?, 6, "records without a cursor");
    let cases = match ingest.has_one_order {
        // Collection 1 has SeqIds 4 to 6 and 10 to 12.
        true => vec![(0, 6), (3, 6), (4, 5), (8, 3), (11, 1), (12, 0), (15, 0)],
        false => vec![(0, 6), (1, 5), (5, 1), (6, 0)],
    };
    for (seq_id, left) in cases {
        ingest.advance_cursor(collection(1), "c", SeqId(seq_id))?;
        ensure_eq!(ingest.backlog(collection(1), "c")?, left, "records after SeqId {seq_id}");
    }
    ingest.submit_embedding(collection(1), &record(9))?;
    ensure_eq!(ingest.backlog(collection(1), "c")?, 1, "records after it, with one more");
    Ok(())
}

pub(super) fn backlogs_name_collections_with_at_least_so_many_records(ingest: &Client) -> Checked {
    for n in 1..=5 {
        ingest.submit(n, 0..n)?;
    }
    ingest.advance_cursor(collection(5), "c", ingest.newest(5)?)?;
    ingest.advance_cursor(collection(4), "other", ingest.newest(4)?)?;
    let due = [(3, vec![(collection(3), 3), (collection(4), 4)]), (4, vec![(collection(4), 4)]), (6, vec![])];
    for (at_least, due) in due {
        let mut found = ingest.backlogs("c", at_least)?;
        found.sort_unstable_by_key(|backlog| backlog.stream);
        for backlog in &found {
            let n = (1..=5).find(|n| collection(*n) == backlog.stream).unwrap_or(0);
            let first = ingest.read(n)?.first().map(|record| record.unix_micros);
            ensure_eq!(Some(backlog.first_unix_micros), first, "the time of the first of {}", backlog.stream);
        }
        let found: Vec<_> = found.into_iter().map(|backlog| (backlog.stream, backlog.records)).collect();
        ensure_eq!(found, due, "collections with at least {at_least} records");
    }
    Ok(())
}
