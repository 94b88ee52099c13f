//! Importing the positions of Chroma's system database.

use std::process::{Command, Output};

use stratalog::backend::CollectionStart;
use stratalog::ingest::{IngestOptions, OperationRecord, Producer as _};
use stratalog::{LogOffset, Maintenance, Options, SeqId, StreamId};
use stratalog_service::positions::{self, Positions};
use tonic::Code;

use crate::support::*;

const A: StreamId = StreamId::from_u128(0xa);
const B: StreamId = StreamId::from_u128(0xb);

fn import(log: &TestLog, table: &str, flags: &[&str]) -> Output {
    let mut command = Command::new(STRATALOGD);
    command.args(["import-positions", "--allow-single-node", "--log", &log.arguments()[1], "-"]).args(flags);
    command.stdin(temp_file(table).reopen().unwrap()).output().unwrap()
}

#[test]
fn parses_csv_and_psql_output() {
    for table in [
        format!("{A} 0\n\n{B}\t70"),
        format!("id,log_position\n{A},0\n{B},70\n{B},70\n"),
        format!("\u{feff}\"id\";\"log_position\"\r\n\"{A}\";\"0\"\r\n\"{B}\";\"70\"\r\n"),
        format!("id|log_position\n{A}|0\n{B}|70\n(2 rows)\n"),
        format!("  id  | log_position \n-----+-----\n {A} |   0\n {B} |  70\n(2 rows)\n\n"),
        format!("┌──┬──┐\n│ id │ log_position │\n├──┼──┤\n│ {A} │ 0 │\n│ {B} │ 70 │\n└──┴──┘\n(2 Zeilen)\n"),
    ] {
        let expected = Positions::from([(A, LogOffset(0)), (B, LogOffset(70))]);
        assert_eq!(positions::parse(table.as_bytes()).unwrap(), expected, "{table}");
    }
}

#[test]
fn invalid_input_imports_nothing() {
    let log = TestLog::directory_only();
    for (table, expected) in [
        ("\n".to_owned(), "empty"),
        (format!("{A},1\n{B},\n"), "line 2 must have"),
        (format!("{A},NULL\n"), "line 1 must have"),
        (format!("{A} | 1,200\n"), "line 1 must have"),
        (format!("{A},1\nconnection lost\n"), "line 2 must have"),
        (format!("{A},{}\n", u64::MAX), "line 1 must have"),
        (format!("{A},1\n{A},2\n"), "already has 1"),
        (format!("{A}|1\n(2 rows)\n"), "reports 2 rows"),
        ("x".repeat(5_000), "shorter"),
    ] {
        let output = import(&log, &table, &[]);
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{table}: {output:?}");
        assert_eq!((output.status.code(), log.directory().exists()), (Some(2), false));
    }
}

#[test]
fn only_empty_collections_are_continued() {
    let log = TestLog::new();
    let ingest = log.open();
    let ids @ [_new, _unused, filled, deleted, ahead, consumed] = [1, 2, 3, 4, 5, 6].map(StreamId::from_u128);
    for id in [filled, deleted] {
        ingest.submit_embedding(id, &OperationRecord::delete("a")).unwrap();
    }
    ingest.delete_log(deleted).unwrap();
    ingest.collection(ahead).continue_at(LogOffset(90)).unwrap();
    ingest.collection(consumed).cursor("old").advance(SeqId(0)).unwrap();
    let starts = |offsets: [u64; 6], cursor: &str| {
        let start = |next| CollectionStart { next: LogOffset(next), cursor: Some(cursor.to_owned()) };
        ids.into_iter().zip(offsets.map(start)).collect()
    };
    for (last, cursor) in [(0, "c"), (u64::MAX, "c"), (99, "")] {
        ingest.admin().continue_logs(starts([99, 99, 99, 99, 99, last], cursor)).unwrap_err();
    }
    for _ in 0..2 {
        assert_eq!(ingest.admin().continue_logs(starts([10, 1, 30, 40, 50, 60], "c")).unwrap(), [filled]);
    }
    ingest.close().unwrap();

    let ingest = log.open();
    let cursors = |id| {
        ingest.collection(id).cursors().unwrap().iter().map(|cursor| cursor.log_offset.0).collect::<Vec<_>>()
    };
    assert_eq!(ids.map(cursors), [vec![9], vec![0], vec![], vec![39], vec![89], vec![59, 59]]);
    let append = |id| ingest.collection(id).append(&[OperationRecord::delete("b")]).unwrap();
    assert_eq!(ids.map(|id| append(id).first_log_offset.0), [10, 1, 2, 40, 90, 60]);
}

#[tokio::test(flavor = "multi_thread")]
async fn daemon_restarts_with_the_same_file() {
    let (log, id) = (TestLog::new(), new_id());
    let file = temp_file(&format!("id,log_position\n{id},100\n"));
    for (round, compacted) in [(0, 100), (1, 105), (2, 109)] {
        Daemon::spawn(Daemon::command(&log).arg("--positions").arg(file.path())).0.terminate();
        let mut service = TestServer::with_log(&log, |_| ()).await;
        assert_eq!(service.push(&id, 3).await.unwrap().first_inserted_record_offset, Some(101 + 3 * round));
        assert_eq!(service.dirty(1).await, [(id.clone(), if round < 2 { 101 } else { 106 })]);
        service.update(&id, compacted).await.unwrap();
        service.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_collections_are_reported_and_advanced() {
    let (log, ids) = (TestLog::new(), [(); 3].map(|()| new_id()));
    let [behind, lagging, missing] = &ids;
    let mut service = TestServer::with_log(&log, |_| ()).await;
    service.push(behind, 5).await.unwrap();
    service.push(lagging, 5).await.unwrap();
    service.shutdown().await;

    let table = format!("{behind},20\n{lagging},3\n{missing},7\n");
    let output = import(&log, &table, &[]);
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && errors.contains("stratalogd advance"), "{errors}");
    assert_eq!(ids.each_ref().map(|id| errors.contains(id)), [true, true, false], "{errors}");
    let mut service = TestServer::with_log(&log, |_| ()).await;
    assert_rejected(service.push(behind, 1).await, Code::FailedPrecondition, "--position 20");
    service.shutdown().await;
    for flags in [&["--no-replay"][..], &["--no-replay"], &[]] {
        let output = import(&log, &table, flags);
        assert!(output.status.success(), "{output:?}");
    }
    let mut service = TestServer::with_log(&log, |_| ()).await;
    for (id, expected) in ids.iter().zip([(21, 21), (6, 4), (8, 8)]) {
        assert_eq!(service.scout(id).await, expected);
        service.push(id, 1).await.unwrap();
    }
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn positions_that_do_not_fit_the_log_are_refused() {
    let (log, id) = (TestLog::new(), A.to_string());
    let assert_refused = |table: &str, expected: &str| {
        let output = import(&log, table, &["--no-replay"]);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && errors.contains(expected), "{table}: {output:?}");
    };
    assert_refused(&format!("{A} 20"), if is_postgres() { "no log" } else { "failed to open" });
    let mut service = TestServer::with_log(&log, |_| ()).await;
    service.push(&id, 5).await.unwrap();
    service.update(&id, 20).await.unwrap();
    service.shutdown().await;

    assert_refused("id|log_position\n(0 rows)", "none of");
    assert_refused(&format!("{B} 20"), "none of");
    assert_refused(&format!("{A} 19\n{B} 20"), "has reached position 20");
    assert_eq!(log.open().collections().unwrap().len(), 1);
}

/// Set `POSITIONS` to change the number of collections.
#[test]
#[cfg(target_os = "linux")]
fn import_writes_under_a_kilobyte_per_collection() {
    let count: u64 = std::env::var("POSITIONS").map_or(5_000, |count| count.parse().unwrap());
    let expected: Positions =
        (1..=count).map(|n| (StreamId::from_u128(fastrand::u128(..)), LogOffset(7 * n))).collect();
    let log = TestLog::new();
    let written = || {
        let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        text.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse::<u64>().unwrap()
    };
    // Background threads would zero-fill and preallocate more or less, depending on their timing. On
    // PostgreSQL, the count excludes the server's writes.
    let options = Options::new().maintenance(Maintenance::Caller);
    let open_directory = || IngestOptions::new().wrap(options.open(log.directory()).unwrap()).unwrap();
    for run in ["first", "repeated"] {
        let before = written();
        let ingest = if is_postgres() { log.open() } else { open_directory() };
        assert_eq!(positions::import(&ingest, &expected).unwrap(), Positions::new());
        ingest.close().unwrap();
        let bytes = written() - before;
        println!("{run} import of {count} positions: {bytes} bytes written");
        assert!(bytes < 1_000 * count, "{bytes} bytes");
    }
    let collections = log.open().collections().unwrap();
    assert!(collections.iter().map(|info| (info.id, info.status.log_offsets.end.previous())).eq(expected));
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_log_rejects_pushes_until_positions_are_imported() {
    let (mut log, id) = (TestLog::new(), A.to_string());
    let mut service = TestServer::with_log(&log, |_| ()).await;
    service.push(&id, 50).await.unwrap();
    service.update(&id, 2).await.unwrap();
    service.shutdown().await;
    // The second backup includes the confirmation of the first restore.
    for position in [100, 200] {
        let restored = TestLog::new();
        log.restore_to(&restored);
        log = restored;
        // Neither an old file nor an incomplete import counts.
        let (old, current) = (temp_file(&format!("{A} 0")), format!("{A} {position}"));
        Daemon::spawn(Daemon::command(&log).arg("--positions").arg(old.path())).0.terminate();
        assert!(!import(&log, &format!("{A} 1"), &["--no-replay"]).status.success());
        assert!(!import(&log, &current, &[]).status.success());
        let target = TestLog::new();
        let migration =
            stratalog_service::migrate::run(&log.arguments()[1], &target.arguments()[1], true, |_, _| ());
        assert!(migration.unwrap_err().to_string().contains("import-positions"));

        let mut service = TestServer::with_log(&log, enable_status).await;
        wait_for_metric(service.status_address.unwrap(), "awaiting_positions", 1);
        for id in [&id, &new_id()] {
            assert_rejected(service.push(id, 80).await, Code::FailedPrecondition, "import-positions");
            assert_rejected(service.fork(id, &new_id()).await, Code::FailedPrecondition, "import-positions");
        }
        connect(service.address).submit_embedding(B, &OperationRecord::delete("not Chroma's")).unwrap();
        service.shutdown().await;

        assert!(import(&log, &current, &["--no-replay"]).status.success());
        let mut service = TestServer::with_log(&log, |_| ()).await;
        service.push(&id, 80).await.unwrap();
        assert_eq!(service.pull(&id, position + 1, 80).await.unwrap().len(), 80);
        service.shutdown().await;
    }
}
