//! A log that ends before Chroma's position rejects pushes until `stratalogd advance` moves it forward.

use std::process::{Command, Stdio};

use stratalog::ingest::Producer as _;
use stratalog::{LogOffset, SeqId, StreamId};
use stratalog_service::chroma::log_service_client::LogServiceClient;
use stratalog_service::chroma::*;
use tonic::Code;

use crate::support::*;

const COMMAND: &str = "stratalogd advance";

/// Returns the command's standard output, or its standard error if it fails.
fn advance(log: &TestLog, id: &str, arguments: &str) -> Result<String, String> {
    let output = Command::new(STRATALOGD)
        .args(["advance", "--collection", id, "--log"])
        .args(&log.arguments()[1..])
        .args(arguments.split(' '))
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// Serves a collection of 15 records, 4 of them compacted, for which Chroma has reported position 100.
async fn start_fenced() -> (TestLog, TestServer, String) {
    let (log, id) = (TestLog::new(), new_id());
    let mut service = TestServer::with_log(&log, |_| ()).await;
    service.push(&id, 15).await.unwrap();
    service.update(&id, 4).await.unwrap();
    service.update(&id, 100).await.unwrap();
    assert_rejected(service.push(&id, 1).await, Code::FailedPrecondition, COMMAND);
    (log, service, id)
}

async fn assert_records(service: &mut TestServer, id: &str, first: i64, numbers: std::ops::Range<u64>) {
    let expected: Vec<_> = numbers.map(record).collect();
    assert_eq!(service.scout(id).await, (first + expected.len() as i64, first));
    let entries = service.pull(id, first, expected.len() as i32).await.unwrap();
    assert_eq!(entries.into_iter().filter_map(|entry| entry.record).collect::<Vec<_>>(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn pushes_are_rejected_until_unread_records_are_replayed() {
    let (log, service, id) = start_fenced().await;
    service.shutdown().await;
    for arguments in ["--position 100", "--position 100 --replay-from 4", "--position 100 --replay-from 16"] {
        assert!(advance(&log, &id, arguments).unwrap_err().contains("offsets 5 to 15"));
    }
    let mut service = TestServer::with_log(&log, |_| ()).await;
    assert_rejected(
        service.push(&id, 1).await,
        Code::FailedPrecondition,
        &format!("--collection {id} --position 100"),
    );
    assert_rejected(service.fork(&id, &new_id()).await, Code::FailedPrecondition, COMMAND);
    assert_records(&mut service, &id, 5, 4..15).await;
    service.shutdown().await;

    let stdout = advance(&log, &id, "--position 100 --replay-from 11").unwrap();
    assert!(advance(&log, &id, "--position 100 --replay-from 11").unwrap_err().contains("nothing to replay"));
    let mut service = TestServer::with_log(&log, |_| ()).await;
    assert_eq!(service.dirty(1).await, [(id.clone(), 101)]);
    assert_records(&mut service, &id, 101, 10..15).await;
    assert_records(&mut service, stdout.trim_end().rsplit_once(" id:").unwrap().1, 5, 4..15).await;
    assert_eq!(service.push(&id, 1).await.unwrap().first_inserted_record_offset, Some(106));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn position_past_end_fences_all_replicas() {
    let (log, ids) = (TestLog::new(), [(); 5].map(|()| new_id()));
    let [updated, compacted, rolled_back, mistaken, absent] = &ids;
    let mut service = TestServer::with_log(&log, |_| ()).await;
    let mut replica = if is_postgres() { Some(TestServer::with_log(&log, |_| ()).await) } else { None };
    for id in &ids[..4] {
        replica.as_mut().unwrap_or(&mut service).push(id, 10).await.unwrap();
    }
    service.update(updated, 11).await.unwrap();
    service.update(compacted, 10).await.unwrap();
    service.update(compacted, 100).await.unwrap();
    service.rollback(rolled_back, 100).await.unwrap_err();
    service.update(mistaken, 11).await.unwrap();
    service.rollback(absent, 100).await.unwrap_err();
    for id in &ids {
        assert_rejected(
            replica.as_mut().unwrap_or(&mut service).push(id, 1).await,
            Code::FailedPrecondition,
            COMMAND,
        );
    }
    service.update(absent, 100).await.unwrap();
    service.shutdown().await;

    advance(&log, updated, "--position 11 --no-replay").unwrap();
    advance(&log, compacted, "--position 100").unwrap();
    // These two reports were wrong.
    advance(&log, rolled_back, "--position 0").unwrap();
    advance(&log, mistaken, "--position 3 --no-replay").unwrap();
    let mut service = match replica {
        Some(replica) => replica,
        None => TestServer::with_log(&log, |_| ()).await,
    };
    assert_records(&mut service, mistaken, 4, 3..10).await;
    for (id, next) in ids.iter().zip([12, 101, 11, 11, 101]) {
        assert_eq!(service.push(id, 1).await.unwrap().first_inserted_record_offset, Some(next));
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn advance_refuses_a_position_other_than_chromas() {
    let (log, service, id) = start_fenced().await;
    service.shutdown().await;
    for (id, arguments) in [
        (&id, "--position 101 --no-replay"),
        (&id, "--position 99 --no-replay"),
        (&id, "--position 10 --replay-from 5"),
        (&new_id(), "--position 100"),
    ] {
        assert!(advance(&log, id, arguments).unwrap_err().contains("import-positions"), "{arguments}");
    }
    let collections = log.open().collections().unwrap();
    assert!(collections.iter().map(|info| info.status.log_offsets.end).eq([LogOffset(16)]));
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_records_are_replayed_after_pushes_have_filled_the_gap() {
    let (log, id) = (TestLog::new(), new_id());
    let mut service = TestServer::with_log(&log, |_| ()).await;
    service.push(&id, 6).await.unwrap();
    service.update(&id, 6).await.unwrap();
    service.shutdown().await;

    advance(&log, &id, "--position 6 --replay-from 3").unwrap();
    for (position, first) in [(6, 3), (10, 3), (7, 8)] {
        let error = advance(&log, &id, &format!("--position {position} --replay-from {first}")).unwrap_err();
        assert!(error.contains("nothing to replay"), "{error}");
    }
    let mut service = TestServer::with_log(&log, |_| ()).await;
    assert_records(&mut service, &id, 7, 2..6).await;
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn saved_records_have_a_name_and_cannot_be_purged() {
    let (log, service, id) = start_fenced().await;
    service.shutdown().await;
    advance(&log, &id, "--position 100 --no-replay").unwrap();
    let (ingest, name) = (log.open(), format!("{id} before 100"));
    let saved = ingest.collection(StreamId::named(&name));
    saved.purge(saved.seq_id_at(LogOffset(5)).unwrap().unwrap()).unwrap_err();
    assert!(ingest.collections().unwrap().iter().any(|info| info.name.as_ref() == Some(&name)));
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_the_saved_records_does_not_block_the_collection() {
    let (log, service, id) = start_fenced().await;
    let (collection, saved) = (service.ingest.collection(parse_id(&id)), format!("{id} before 100"));
    // An interrupted advance leaves this state.
    collection.set_attribute("stratalog.chroma.replay", "100 11 16").unwrap();
    collection.fork(&*saved, LogOffset(5)).unwrap();
    service.ingest.delete_log(StreamId::named(&saved)).unwrap();
    service.shutdown().await;
    advance(&log, &id, "--position 100 --replay-from 11").unwrap_err();
    advance(&log, &id, "--position 100 --no-replay").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn reading_past_end_does_not_fence() {
    let (mut service, id) = (TestServer::start().await, new_id());
    service.push(&id, 10).await.unwrap();
    service.pull(&id, 11, 100).await.unwrap_err();
    service.pull(&id, 101, 1).await.unwrap_err();
    service.pull(&id, 101, 0).await.unwrap();
    let legacy_request = PullLogsRequest {
        collection_id: id.clone(),
        start_from_offset: 101,
        batch_size: 100,
        ..Default::default()
    };
    service.client.pull_logs(legacy_request).await.unwrap();
    service.push(&id, 1).await.unwrap();
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn advance_respects_other_cursors() {
    let (log, service, id) = start_fenced().await;
    service.ingest.collection(parse_id(&id)).cursor("indexer").advance(SeqId(0)).unwrap();
    service.shutdown().await;
    assert!(advance(&log, &id, "--position 100 --no-replay").unwrap_err().contains("indexer"));
    assert_eq!(log.open().collection(parse_id(&id)).log_offsets().unwrap(), LogOffset(1)..LogOffset(16));
}

#[tokio::test]
async fn daemon_logs_instructions_once() {
    let (log, id) = (TestLog::new(), new_id());
    let (mut daemon, address) = Daemon::spawn(Daemon::command(&log).stderr(Stdio::piped()));
    let mut client = LogServiceClient::new(channel(address));
    client.push_logs(PushLogsRequest { records: vec![record(1)], ..push_request(&id) }).await.unwrap();
    for _ in 0..2 {
        client.update_collection_log_offset(offset_request(&id, 100)).await.unwrap();
    }
    daemon.0.kill().unwrap();
    let stderr = std::io::read_to_string(daemon.0.stderr.take().unwrap()).unwrap();
    assert_eq!(
        stderr.lines().filter(|line| line.contains(COMMAND) && line.contains(&id)).count(),
        1,
        "{stderr}"
    );
}

#[test]
fn advance_resumes_after_crash() {
    check_crashes(100, 101);
    check_crashes(2, 4);
}

/// Interrupts a replay at each storage call. The replayed records must end up at offset `first`.
fn check_crashes(position: u64, first: u64) {
    use std::sync::Arc;

    use stratalog::ingest::{self, IngestOptions};
    use stratalog::storage::SimulatedStorage;
    use stratalog_service::advance::{self, Replay};

    let id = StreamId::from_u128(7);
    let open = |storage: &SimulatedStorage| {
        let options = stratalog::Options::new().segment_bytes(1 << 16);
        IngestOptions::new().log(options).open_storage(Arc::new(storage.clone())).unwrap()
    };
    let run =
        |log: &ingest::Ingest| advance::run(log, id, LogOffset(position), Some(Replay::From(LogOffset(2))));
    for call in 1.. {
        let storage = SimulatedStorage::new(call);
        let log = open(&storage);
        log.submit_embeddings(id, &["a", "b", "c"].map(ingest::OperationRecord::delete)).unwrap();
        stratalog_service::positions::import(&log, &[(id, LogOffset(position))].into()).unwrap();
        storage.crash_at_call(storage.calls() + call);
        if run(&log).is_ok() && storage.crashed().is_none() {
            assert!(call > 10);
            break;
        }
        let log = open(&storage.crashed().unwrap());
        let saved = StreamId::named(&format!("{id} before {position}"));
        if !log.collection(saved).log_offsets().unwrap().is_empty() {
            // Other arguments must not abandon the replay.
            let _ = advance::run(&log, id, LogOffset(position), Some(Replay::Nothing));
        }
        if let Err(error) = run(&log) {
            assert!(error.to_string().contains("nothing to replay"), "call {call}: {error}");
        }
        let records = log.collection(id).read_page(LogOffset(first), 10, u64::MAX).unwrap();
        assert_eq!(
            records.iter().map(|entry| entry.record.id()).collect::<Vec<_>>(),
            ["b", "c"],
            "call {call}"
        );
        assert!(log.collection(id).cursors().unwrap().iter().map(|cursor| &cursor.name).eq(["compaction"]));
        assert!(
            log.collection(id)
                .attributes()
                .unwrap()
                .keys()
                .eq(["stratalog.chroma.owner", "stratalog.chroma.replay"])
        );
    }
}
