//! The calls that a new user is likely to write. Most of the test is that they compile.

use std::sync::Arc;

use stratalog::ingest::{Consumer, Ingest, IngestOptions, OperationRecord, Producer, Result};
use stratalog::{LogOffset, ProducerId, SeqId, Start, StreamId, Uuid};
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
    assert!(error.downcast::<stratalog::ingest::Error>().is_ok());
    Ok(())
}
