//! The calls that a new user is likely to write. Most of the test is that they compile.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use stratalog::ingest::{Consumer, Ingest, IngestOptions, LogRecord, OperationRecord, Producer};
use stratalog::{
    Batch, Condition, Error, ErrorKind, LogOffset, ProducerId, PullOptions, Result, SeqId, Start, StreamId,
    Uuid, check,
};
use testkit::buffered_options;

#[test]
fn traits_work_as_objects() -> Result<()> {
    let ingest = Ingest::ephemeral()?;
    let producer: Arc<dyn Producer> = Arc::new(ingest.clone());
    let consumer: Box<dyn Consumer> = Box::new(ingest.clone());
    let id = Uuid::new_v4();

    let subscription = consumer.subscribe(id.into(), Start::cursor("c").into(), Box::new(|_| Ok(())))?;
    let seq_ids = producer.submit_embeddings(id.into(), &[OperationRecord::add("a")])?;
    subscription.wait_for(seq_ids[0], None)?;
    consumer.unsubscribe(subscription.id())?;
    assert_eq!(producer.purge_log(id.into())?.unwrap().seq_id, seq_ids[0]);
    producer.delete_log(id.into())?;
    assert!(ingest.collections()?.is_empty());
    Ok(())
}

#[test]
fn record_is_read_as_it_was_written() -> Result<()> {
    let ingest = Ingest::ephemeral()?;
    let floats = vec![1.0, -2.0];
    for written in
        [OperationRecord::add("a").embedding(&floats), OperationRecord::add("b").embedding([1, -2])]
    {
        ingest.submit_embedding("notes", &written)?;
        let read = ingest.collection("notes").last_record()?.unwrap().record;
        assert_eq!(read.id(), written.id());
        assert_eq!(read.operation(), written.operation());
        assert_eq!(read.embedding().unwrap().to_vec(), floats);
    }
    Ok(())
}

#[test]
fn positions_and_ids_can_be_saved() {
    let state = (SeqId::MAX, LogOffset(7), StreamId::named("notes"), ProducerId::random());
    let json = serde_json::to_string(&state).unwrap();
    assert!(json.starts_with(&format!("[{},7,\"{}\"", i64::MAX, state.2)), "{json}");
    assert_eq!(state, serde_json::from_str(&json).unwrap());
    serde_json::from_str::<StreamId>("\"notes\"").unwrap_err();
}

#[test]
fn sync_makes_buffered_records_durable() -> Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let ingest = IngestOptions::new().log(buffered_options()).open(dir.path())?;
    let seq_id = ingest.submit_embedding("notes", &OperationRecord::add("a"))?;
    pollster::block_on(ingest.sync_async())?;
    assert!(ingest.log().unwrap().durable() >= seq_id);
    Ok(())
}

#[test]
fn opening_and_using_a_log_have_one_error_type() -> std::io::Result<()> {
    let dir = tempfile::tempdir()?;
    let backup = format!("{}/backup", dir.path().display());
    Ingest::open(dir.path().join("log")).and_then(|ingest| ingest.snapshot(backup.as_str()))?;

    let locked =
        Ingest::open(dir.path().join("other")).and_then(|_first| Ingest::open(dir.path().join("other")));
    let error = std::io::Error::from(locked.unwrap_err());
    assert_eq!(error.kind(), std::io::ErrorKind::ResourceBusy);
    assert!(error.downcast::<stratalog::Error>().is_ok());
    Ok(())
}

#[test]
fn streams_and_collections_take_the_same_calls() -> Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let ingest = Ingest::open(dir.path())?;
    let log = ingest.log().unwrap();

    macro_rules! check_calls {
        ($handle:expr, $record:expr) => {
            let handle = $handle;
            let [first, second] = [handle.submit([$record])?, handle.append_async(vec![$record])];
            assert_eq!(first.wait()?.first_log_offset, LogOffset(1));
            let last = second.wait()?.first_seq_id;
            let stale = Batch::one("late").condition(Condition::NextOffset(LogOffset(1)));
            assert_eq!(handle.append_async(stale).wait().unwrap_err().kind(), ErrorKind::Conflict);
            assert_eq!(handle.stats().unwrap().last_seq_id, last);
            assert_eq!(handle.pull(Start::Oldest)?.next_batch(Duration::ZERO)?.len(), 2);

            let subscription = handle.subscribe(Start::Oldest, |_| Ok(()))?;
            subscription.wait_for(last, None)?;
            subscription.unsubscribe();
            assert!(ingest.subscription(subscription.id())?.is_none());
        };
    }
    check_calls!(log.stream("orders"), "created");
    check_calls!(ingest.collection("notes"), OperationRecord::add("a"));

    assert_eq!(ingest.status()?.committed, log.committed());
    assert_eq!(log.read(..)?.wait_record(Duration::ZERO)?.unwrap().payload, "created");
    assert_eq!(check::verify(dir.path(), &mut |_| {})?.records, 4);
    Ok(())
}

#[test]
fn pull_of_an_empty_range_is_finished() -> Result<()> {
    let ingest = Ingest::ephemeral()?;
    let seq_ids = ingest.submit_embeddings("notes", &["a", "b", "c"].map(OperationRecord::add))?;
    let notes = ingest.collection("notes");
    notes.cursor("indexer").advance(seq_ids[1])?;
    for start in [Start::After(seq_ids[1]), Start::cursor("indexer")] {
        for end in [SeqId(0), seq_ids[0], seq_ids[1]] {
            let options = PullOptions::new().start(start.clone()).end(end);
            let mut pull = notes.pull(options.clone())?;
            assert!(pull.next_batch(None)?.is_empty());
            assert_eq!((pull.seq_id(), pull.is_finished()), (seq_ids[1], true));
            assert!(pollster::block_on(notes.pull(options)?.into_stream().next()).is_none());
        }
    }
    let unassigned = ingest.status()?.committed.next();
    notes.pull(PullOptions::new().start(unassigned).end(seq_ids[2])).unwrap_err();
    Ok(())
}

#[test]
fn pull_decodes_and_reports_an_invalid_record_in_its_place() -> Result<()> {
    let ingest = Ingest::ephemeral()?;
    let notes = ingest.collection("notes");
    let before = ingest.submit_embedding("notes", &OperationRecord::add("a"))?;
    let invalid = ingest.log().unwrap().stream("notes").append(["plain bytes"])?.first_seq_id;
    let after = ingest.submit_embedding("notes", &OperationRecord::add("b"))?;
    let ids =
        |batch: Vec<LogRecord>| batch.iter().map(|entry| entry.record.id().to_owned()).collect::<Vec<_>>();
    let is_invalid = |result| matches!(result, Err(Error::NotARecord(error)) if error.seq_id == invalid);

    let mut pull = notes.pull(PullOptions::new().end(after))?;
    assert_eq!(ids(pull.next_batch(None)?), ["a"]);
    assert!(is_invalid(pull.next_batch(None)));
    assert_eq!((pull.seq_id(), pull.is_finished()), (before, false));
    assert_eq!(ids(pull.next_batch(None)?), ["b"]);
    assert_eq!((pull.seq_id(), pull.is_finished()), (after, true));

    let mut batches = notes.pull(Start::Oldest)?.into_stream();
    assert_eq!(ids(pollster::block_on(batches.next()).unwrap()?), ["a"]);
    assert!(is_invalid(pollster::block_on(batches.next()).unwrap()));
    assert!(pollster::block_on(batches.next()).is_none());
    assert_eq!(batches.seq_id(), before);
    Ok(())
}
