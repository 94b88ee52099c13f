//! Where the cursors of a fork start.

use stratalog::internal::CHROMA_CURSORS;
use stratalog::{Error, LogOffset, Start};

use super::TestResult;
use super::support::*;

pub(super) fn copied_cursor_starts_at_the_first_record_of_a_fork(ingest: &Client) -> TestResult {
    let source = ingest.collection(collection(1));
    let seq_ids = ingest.submit(1, 0..4)?;
    source.cursor("c").advance(seq_ids[3])?;
    source.fork(collection(2), LogOffset(1))?;
    source.fork(collection(3), LogOffset(3))?;
    source.purge(seq_ids[0])?;
    source.fork(collection(4), LogOffset(1))?;

    let all = ["id 0", "id 1", "id 2", "id 3"];
    for (fork, inherited) in [(2, &all[..]), (3, &all[2..]), (4, &all[1..])] {
        assert_err!(ingest.purge_upto(collection(fork), seq_ids[3]), Error::BlockedByCursor { .. });
        let mut subscriber = ingest.subscriber(fork, Start::cursor("c").into())?;
        assert_eq!(ids(&subscriber.take(inherited.len())?), inherited);
    }
    assert_eq!(ingest.cursor(1, "c")?, Some((seq_ids[3], LogOffset(4))));
    Ok(())
}

pub(super) fn consumer_that_copies_its_state_advances_the_copied_cursor(ingest: &Client) -> TestResult {
    let source = ingest.collection(collection(1));
    let seq_ids = ingest.submit(1, 0..3)?;
    let position = source.cursor("c").advance(seq_ids[1])?.seq_id;
    source.fork(collection(2), LogOffset(1))?;
    ingest.advance_cursor(collection(2), "c", position)?;
    // A refused fork moves nothing.
    assert_err!(source.fork(collection(2), LogOffset(1)), Error::StreamExists { .. });
    assert_eq!(ids(&ingest.subscriber(2, Start::cursor("c").into())?.take(1)?), ["id 2"]);
    Ok(())
}

pub(super) fn fork_keeps_the_cursors_of_chroma_and_those_at_a_deletion(ingest: &Client) -> TestResult {
    let source = ingest.collection(collection(1));
    source.cursor("waiting").advance(ingest.submit(1, 0..1)?[0])?;
    source.delete()?;
    let seq_ids = ingest.submit(1, 1..4)?;
    for name in CHROMA_CURSORS {
        source.cursor(name).advance(seq_ids[1])?;
    }
    source.fork(collection(2), LogOffset(1))?;
    for name in CHROMA_CURSORS {
        assert_eq!(ingest.cursor(2, name)?, Some((seq_ids[1], LogOffset(3))));
    }
    assert_err!(ingest.collection(collection(2)).cursor("waiting").open(), Error::Deleted { .. });
    Ok(())
}

pub(super) fn waiting_cursor_of_a_partial_fork_continues_at_its_first_record(ingest: &Client) -> TestResult {
    ingest.advance_cursor(collection(1), "c", ingest.submit(1, 0..1)?[0])?;
    ingest.delete_log(collection(1))?;
    ingest.submit(1, 1..4)?;
    ingest.collection(collection(1)).fork(collection(2), LogOffset(4))?;

    let cursor = ingest.collection(collection(2)).cursor("c");
    assert_err!(cursor.open(), Error::Deleted { .. });
    cursor.skip_deletion()?;
    assert_eq!(ids(&cursor.read()?.collect::<Result<Vec<_>, _>>()?), ["id 3"]);
    Ok(())
}
