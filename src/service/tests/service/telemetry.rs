//! Metrics and the status page.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;

use serde_json::{Value, json};
use stratalog::ingest::OperationRecord;
use stratalog::{LogOffset, Start, SubscribeOptions};
use stratalog_service::v1::SubmitRequest;
use testkit::wait_until;

use crate::support::*;

/// Returns the data of the status page, once the backend has answered in time.
fn status_json(status: SocketAddr) -> Value {
    let mut stats = Value::Null;
    wait_until("the statistics are current", || {
        let response = http_get(status, "/status.json");
        stats = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        stats["is_current"] == true
    });
    stats
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_status_page_report_activity() {
    let mut service = TestServer::with_config(enable_status).await;
    let id = new_id();
    let other = new_id();
    service.push(&id, 3).await.unwrap();
    service.push(&other, 1).await.unwrap();
    service.push("no id", 1).await.unwrap_err();
    let first = service.ingest.collection(parse_id(&id)).seq_id_at(LogOffset(1)).unwrap().unwrap();
    service.ingest.collection(parse_id(&id)).cursor("indexer").advance(first).unwrap();
    service.ingest.collection(parse_id(&id)).cursor("a\"} 1\nb").advance(first).unwrap();
    // Each batch in a stream counts as a request.
    let mut client = service.ingest_client().await;
    let batch = |collection: &str| SubmitRequest { collection: collection.to_owned(), ..Default::default() };
    let requests = tokio_stream::iter([batch(&id), batch("?no id"), batch(&id)]);
    let mut responses = client.submit_all(requests).await.unwrap().into_inner();
    while responses.message().await.unwrap().is_some() {}
    let status = service.status_address.unwrap();
    let metrics = current_metrics(status);
    for line in [
        "stratalog_requests_total{method=\"Submit\",code=\"Ok\"} 2",
        "stratalog_requests_total{method=\"Submit\",code=\"InvalidArgument\"} 1",
        &format!("stratalog_committed_seq_id {}", service.ingest.status().unwrap().committed),
        "stratalog_cursors{name=\"compaction\"} 2",
        r#"stratalog_cursors{name="a\"} 1\nb"} 1"#,
        "stratalog_cursor_lag_records{name=\"indexer\"} 2",
        "stratalog_requests_total{method=\"PushLogs\",code=\"Ok\"} 2",
        "stratalog_requests_total{method=\"PushLogs\",code=\"InvalidArgument\"} 1",
        "stratalog_request_seconds_count{method=\"PushLogs\"} 3",
        "stratalog_request_seconds_count{method=\"Submit\"} 3",
        "stratalog_uncompacted_collections 2",
        "stratalog_uncompacted_records 4",
        "stratalog_streams{name=\"watch\"} 0",
    ] {
        assert!(metrics.contains(line), "expected {line:?}, found {metrics}");
    }
    assert!(metrics.contains("text/plain; version=0.0.4"));
    let stats = http_get(status, "/status.json");
    assert!(stats.contains(&id) && stats.contains("\"uncompacted_records\":4"), "{stats}");
    assert!(stats.contains(concat!("\"version\":\"", env!("CARGO_PKG_VERSION"))), "{stats}");
    let size = format!("\"bytes\":{}", service.ingest.collection_sizes().unwrap()[&id.parse().unwrap()]);
    wait_until("the sizes are listed", || http_get(status, "/status.json").contains(&size));
    assert!(http_get(status, "/").contains("<title>stratalog</title>"));
    assert!(http_get(status, "/push").starts_with("HTTP/1.1 404"));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_page_is_disabled_by_default() {
    let service = TestServer::start().await;
    assert_eq!(service.status_address, None);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_follow_subscriptions_purges_and_deletions() {
    let mut service = TestServer::with_config(enable_status).await;
    let status = service.status_address.unwrap();
    let client = connect(service.address);
    let count: u64 = std::env::var("METRICS_COLLECTIONS").map_or(5, |count| count.parse().unwrap());
    let ids: Vec<_> =
        (0..count).map(|n| service.ingest.admin().name_collection(&format!("notes-{n}")).unwrap()).collect();
    for id in &ids {
        let seq_ids = service.ingest.submit_embeddings(*id, &vec![OperationRecord::delete("a"); 3]).unwrap();
        service.ingest.collection(*id).cursor("indexer").advance(seq_ids[0]).unwrap();
        service.ingest.collection(*id).cursor(format!("only {id}")).advance(seq_ids[1]).unwrap();
    }
    let subscribe = |n: usize| {
        client.subscribe(ids[n % 3], SubscribeOptions::new().start(Start::Now), |_| Ok(())).unwrap().detach()
    };
    let subscriptions: Vec<_> = (0..15).map(subscribe).collect();
    wait_for_metric(status, "subscriptions", 15);
    client.unsubscribe(&subscriptions[0]).unwrap();
    wait_for_metric(status, "subscriptions", 14);
    client.close().unwrap();
    wait_for_metric(status, "subscriptions", 0);
    wait_until("names are listed", || http_get(status, "/status.json").contains("\"name\":\"notes-"));

    service.ingest.delete_log(ids[0]).unwrap();
    service.ingest.purge_log(ids[1]).unwrap();
    wait_for_metric(status, "collections", count - 1);
    wait_for_metric(status, "records", 3 * (count - 1) - 1);
    wait_for_metric(status, "cursor_lag_records{name=\"indexer\"}", 2 * (count - 1));
    let metrics = current_metrics(status);
    let lags = metrics.lines().filter(|line| line.starts_with("stratalog_cursor_lag_records"));
    let lags: Vec<u64> = lags.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect();
    assert_eq!((lags.len() as u64, lags.iter().sum()), ((count + 1).min(201), 3 * (count - 1)));
    // A cursor that waits at a deletion has lost nothing.
    service.ingest.submit_embedding(ids[0], &OperationRecord::delete("a")).unwrap();
    wait_for_metric(status, "cursor_lag_records{name=\"indexer\"}", 2 * (count - 1) + 1);
    assert_eq!(status_json(status)["cursors"]["indexer"]["lost_records"], 0);

    let id = new_id();
    service.push(&id, 7).await.unwrap();
    wait_for_metric(status, "uncompacted_records", 7);
    service.report_deleted(&[id]).await;
    wait_for_metric(status, "uncompacted_records", 0);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_of_log_wide_cursor_includes_collections_that_lack_it() {
    let service = TestServer::with_config(enable_status).await;
    let status = service.status_address.unwrap();
    let ingest = &service.ingest;
    let append = |name: &str, count| {
        ingest.submit_embeddings(name, &vec![OperationRecord::delete("a"); count]).unwrap()
    };
    let cursors_on_page = || {
        let mut cursors = status_json(status)["cursors"].take();
        for cursor in cursors.as_object_mut().unwrap().values_mut() {
            assert!(cursor.as_object_mut().unwrap().remove("lag_seconds").unwrap().as_f64() > Some(0.0));
        }
        cursors
    };
    drop(ingest.subscribe_all(Start::cursor("indexer"), |_, _| Ok(())).unwrap());

    let unvisited = append("unvisited", 40);
    ingest.collection("unvisited").cursor("audit").advance(unvisited[29]).unwrap();
    let behind = append("behind", 5);
    ingest.collection("behind").cursor("indexer").advance(behind[2]).unwrap();
    ingest.collection("behind").purge(behind[0]).unwrap();
    let consumed = append("consumed", 3);
    ingest.collection("consumed").cursor("indexer").advance(consumed[2]).unwrap();
    for name in ["deleted", "recreated"] {
        append(name, 7);
        ingest.delete_log(name).unwrap();
    }
    append("recreated", 1);

    // A deletion that waits counts as one record, unless the collection has records again.
    let lag = 40 + 2 + 1 + 1;
    // This is the sum that the CLI shows.
    assert_eq!(
        ingest.backlogs("indexer", 1).unwrap().iter().map(|backlog| backlog.records).sum::<u64>(),
        lag
    );
    let metrics = current_metrics(status);
    assert!(
        metrics.contains(&format!("stratalog_cursor_lag_records{{name=\"indexer\"}} {lag}\n")),
        "{metrics}"
    );
    let lease = json!({ "is_held": false, "host": null, "pid": null, "stopped_collections": 0 });
    let indexer =
        json!({ "collections": 4, "lag_records": lag, "lost_records": 0, "log_wide": true, "lease": lease });
    let audit = json!({ "collections": 1, "lag_records": 10, "lost_records": 0, "log_wide": false });
    assert_eq!(cursors_on_page(), json!({ "audit": audit, "indexer": indexer }));

    assert!(ingest.retire_cursor("indexer").unwrap());
    assert!(!current_metrics(status).contains("indexer"));
    assert_eq!(cursors_on_page(), json!({ "audit": audit }));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stuck_tenant_is_named_until_it_is_consumed() {
    let mut service = TestServer::with_config(enable_status).await;
    let status = service.status_address.unwrap();
    let client = connect(service.address);
    let lag_seconds = |cursor: &str| -> f64 {
        let series = format!("stratalog_cursor_lag_seconds{{name=\"{cursor}\"}} ");
        current_metrics(status).lines().find_map(|line| line.strip_prefix(&series)).unwrap().parse().unwrap()
    };
    // Neither of Chroma's cursors belongs to a consumer.
    service.push(&new_id(), 2).await.unwrap();
    let tenants = Vec::from_iter((0..12).map(|n| format!("tenant-{n}")));
    let mut seq_ids = Vec::new();
    for tenant in &tenants {
        client.collection(tenant).cursor("indexer").open().unwrap();
        seq_ids.push(client.submit_embedding(tenant, &OperationRecord::add("a")).unwrap());
    }
    let consume = |n: usize| client.collection(&tenants[n]).cursor("indexer").advance(seq_ids[n]).unwrap();
    let waiting = || {
        let listed = status_json(status)["waiting_collections"].take();
        Vec::from_iter(listed.as_array().unwrap().iter().map(|entry| entry["name"].clone()))
    };
    assert_eq!(waiting(), tenants[..10]);
    assert_eq!(status_json(status)["appended_records"], 14);

    (0..11).for_each(|n| _ = consume(n));
    assert_eq!(waiting(), ["tenant-11"]);
    let earlier = lag_seconds("indexer");
    assert!(0.0 < earlier && earlier < lag_seconds("indexer"));

    consume(11);
    assert_eq!((waiting().len(), lag_seconds("indexer")), (0, 0.0));
    assert_eq!(lag_seconds(stratalog::internal::CHROMA_RETENTION_CURSOR), 0.0);
    client.close().unwrap();
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_deletion_is_lag_until_it_is_delivered() {
    let service = TestServer::with_config(enable_status).await;
    let status = service.status_address.unwrap();
    let client = connect(service.address);
    let options = || SubscribeOptions::from(Start::cursor("indexer")).on_delete(|_| Ok(()));
    let subscribe = || client.subscribe_all(options(), |_, _| Ok(())).unwrap();
    let last = client.submit_embedding("acme", &OperationRecord::add("a")).unwrap();
    subscribe().wait_for("acme", last, None).unwrap();
    client.delete_log("acme").unwrap();

    wait_for_metric(status, "cursor_lag_records{name=\"indexer\"}", 1);
    let lag_seconds = || status_json(status)["cursors"]["indexer"]["lag_seconds"].as_f64().unwrap();
    let earlier = lag_seconds();
    assert!(0.0 < earlier && earlier < lag_seconds());
    assert_eq!(status_json(status)["waiting_collections"][0]["is_deleted"], true);

    let indexer = subscribe();
    wait_for_metric(status, "cursor_lag_records{name=\"indexer\"}", 0);
    assert_eq!(lag_seconds(), 0.0);
    drop(indexer);
    client.close().unwrap();
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cursor_that_retention_has_passed_does_not_look_healthy() {
    let options = stratalog::Options::new().retention_past_cursors(testkit::skips::retention());
    let log = testkit::open(&options, &stratalog::storage::MemoryStorage::new());
    let ingest = stratalog::ingest::IngestOptions::new().wrap(log.clone()).unwrap();
    let service = TestServer::with_ingest(ingest, enable_status).await;
    let status = service.status_address.unwrap();
    let notes = log.stream("notes");
    notes.cursor("indexer").open().unwrap();
    (0..3).for_each(|_| _ = notes.append(["record"]).unwrap());
    log.run_maintenance().unwrap();
    wait_for_metric(status, "cursor_lost_records{name=\"indexer\"}", 2);
    assert_eq!(status_json(status)["cursors"]["indexer"]["overrun_collection"], "notes");

    notes.cursor("indexer").advance(log.committed()).unwrap();
    wait_for_metric(status, "cursor_lost_records{name=\"indexer\"}", 0);
    service.shutdown().await;
}

#[test]
fn subscription_does_not_look_healthy_while_its_lag_is_unknown() {
    let log = TestLog::directory_only();
    let (daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    let options = stratalog_client::ClientOptions::new().deadline(std::time::Duration::from_secs(3));
    let client = options.connect(&format!("http://{address}")).unwrap();
    let subscription = client.collection("notes").subscribe(stratalog::Start::Oldest, |_| Ok(())).unwrap();
    daemon.terminate();
    let status = subscription.status();
    assert_eq!(status.state, stratalog::SubscriptionState::Retrying);
    assert!(status.last_error.unwrap().starts_with("the lag is unknown"));
}

#[test]
fn daemon_reports_recovery_writes_and_deletions() {
    let log = TestLog::directory_only();
    let id = stratalog::StreamId::named("notes");
    let output = temp_file("");
    let records = vec![OperationRecord::delete("a"); 5];
    let (daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    connect(address).submit_embeddings(id, &records).unwrap();
    drop(daemon);
    let segment = File::options().write(true).open(log.directory().join("00000000000000000001.segment"));
    segment.unwrap().write_all_at(b"part of an unfinished commit", 8_192).unwrap();

    let mut command = Daemon::command(&log);
    let (daemon, address, status) =
        Daemon::spawn_logged(command.env("STRATALOG_CHROMA_SYSDB", "127.0.0.1:1"), output.path());
    let client = connect(address);
    for _ in 0..3 {
        client.submit_embeddings(id, &records).unwrap();
    }
    client.collection(id).cursor("indexer").advance(seq_id(&client, id, 1)).unwrap();
    for (name, value) in [
        ("written_records_total", 15),
        ("commit_seconds_count", 3),
        ("commit_group_records_sum", 15),
        ("recovery_seconds_count", 1),
        ("segment_rolls_total", 1),
        ("producers", 2),
        ("background_errors_total", 0),
    ] {
        wait_for_metric(status, name, value);
    }
    assert!(metric(status, "fsync_seconds_count") >= Some(4));
    assert!(metric(status, "recovery_truncated_bytes_total") >= Some(28));
    wait_until("the log's size is reported", || {
        let files = fs::read_dir(log.directory()).unwrap().filter_map(|file| file.ok()?.metadata().ok());
        // The lock file is not counted.
        metric(status, "log_bytes").unwrap_or(0).abs_diff(files.map(|file| file.len()).sum()) < 256
    });

    client.collection(stratalog::StreamId::ALL).cursor("all").open().unwrap();
    let metrics = current_metrics(status);
    let mut types = BTreeSet::new();
    assert!(metrics.lines().filter(|line| line.starts_with("# TYPE")).all(|line| types.insert(line)));
    // Every metric that the dashboard and the alerts use must exist.
    let queries = concat!(
        include_str!("../../../../docs/deploy/grafana.json"),
        include_str!("../../../../docs/deploy/alerts.yml")
    );
    let words = queries.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    // The TLS tests cover the metric that exists only with a certificate.
    for metric in words.filter(|word| word.starts_with("stratalog_") && !word.contains("certificate")) {
        assert!(metrics.contains(&format!("\n{metric}")), "expected {metric}, found {metrics}");
    }

    client.delete_log(id).unwrap();
    daemon.terminate();
    let output = fs::read_to_string(output.path()).unwrap();
    for text in ["truncated an incomplete commit", "unclean shutdown", "deleted a stream", &id.to_string()] {
        assert!(output.contains(text), "expected {text:?}, found {output}");
    }
}

#[test]
fn daemon_reports_by_how_much_its_log_exceeds_the_limit() {
    let log = TestLog::directory_only();
    let (daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
    let notes = connect(address).collection("notes");
    for _ in 0..20 {
        notes.append(&[OperationRecord::add("a").document("x".repeat(1 << 20))]).unwrap();
    }
    let last = notes.stats().unwrap().last_seq_id;
    drop(notes);
    daemon.terminate();

    let output = temp_file("");
    let mut command = Daemon::command(&log);
    let (_daemon, address, status) =
        Daemon::spawn_logged(command.env("STRATALOG_MAX_DISK_BYTES", (16 << 20).to_string()), output.path());
    wait_until("the excess is reported", || metric(status, "bytes_over_limit") >= Some(4 << 20));
    connect(address).collection("notes").purge(last).unwrap();
    wait_for_metric(status, "bytes_over_limit", 0);
}

#[test]
fn daemon_counts_background_errors() {
    let log = TestLog::directory_only();
    let output = temp_file("");
    let (_daemon, address, status) = Daemon::spawn_logged(&mut Daemon::command(&log), output.path());
    wait_for_metric(status, "background_errors_total", 0);
    // A full segment is indexed in the background, but its index cannot replace a directory.
    fs::create_dir(log.directory().join("00000000000000000001.index")).unwrap();
    let client = connect(address);
    let record = OperationRecord::add("a").document("x".repeat(1 << 20));
    for _ in 0..4 {
        client.submit_embedding(testkit::stream(1), &record).unwrap();
    }
    wait_until("the failure is counted", || metric(status, "background_errors_total") > Some(0));
}

#[test]
fn daemon_applies_retention_settings() {
    let log = TestLog::new();
    let id = testkit::stream(1);
    for (setting, first) in [("UP_TO_CURSORS__MAX_AGE_SECONDS", 2), ("PAST_CURSORS__MAX_LOG_BYTES", 4)] {
        let mut command = Daemon::command(&log);
        let (daemon, address) = Daemon::spawn(command.env(format!("STRATALOG_RETENTION__{setting}"), "1"));
        let client = connect(address);
        let submit = || client.submit_embedding(id, &OperationRecord::delete("a")).unwrap();
        if client.collection(id).cursors().unwrap().is_empty() {
            client.collection(id).cursor("indexer").advance(submit()).unwrap();
        } else {
            submit();
        }
        submit();
        wait_until(setting, || client.collection(id).log_offsets().unwrap().start == LogOffset(first));
        drop(client);
        daemon.terminate();
    }
}
