//! Metrics and events, whose receivers are global to the process.

use std::collections::BTreeSet;
use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use stratalog::ingest::{Ingest, IngestOptions, OperationRecord};
use stratalog::{Options, Start, SubscribeOptions, SubscriptionState};
use testkit::clock::ClockedStorage;
use testkit::wait_until;

#[test]
fn subscription_counts_every_failure_but_logs_few() {
    crate::in_own_process(|| {
        let prometheus = PrometheusBuilder::new().install_recorder().unwrap();
        let output = tempfile::NamedTempFile::new().unwrap();
        tracing_subscriber::fmt().with_writer(output.reopen().unwrap()).init();

        let ingest = Ingest::ephemeral().unwrap();
        let delay = Duration::from_millis(1);
        let options = SubscribeOptions::new().max_attempts(20).initial_backoff(delay).max_backoff(delay);
        let subscription = ingest.subscribe("notes", options, |_| Err("no database".into())).unwrap();
        ingest.submit_embedding("notes", &OperationRecord::add("a")).unwrap();
        wait_until("it stops", || subscription.status().state == SubscriptionState::Stopped);

        let metrics = prometheus.render();
        assert!(metrics.contains("stratalog_subscription_failures_total 20\n"), "{metrics}");
        assert!(metrics.contains("stratalog_subscription_stops_total 1\n"), "{metrics}");
        let events = std::fs::read_to_string(output.path()).unwrap();
        let reports =
            events.lines().filter(|line| line.contains("no database") && line.contains("\"notes\""));
        let levels: Vec<_> = reports.filter_map(|line| line.split_whitespace().nth(1)).collect();
        assert_eq!(levels, ["WARN", "ERROR"], "{events}");
    });
}

#[test]
fn consumer_of_many_collections_counts_every_failure_but_logs_few() {
    const TENANTS: usize = 500;
    crate::in_own_process(|| {
        let prometheus = PrometheusBuilder::new().install_recorder().unwrap();
        let output = tempfile::NamedTempFile::new().unwrap();
        tracing_subscriber::fmt().with_writer(output.reopen().unwrap()).init();

        let ingest = Ingest::ephemeral().unwrap();
        let options = SubscribeOptions::from(Start::cursor("indexer")).max_attempts(2);
        let all = ingest.subscribe_all(options, |_, _| Err("no database".into())).unwrap();
        for n in 0..TENANTS {
            ingest.submit_embedding(format!("tenant-{n}"), &OperationRecord::add("a")).unwrap();
        }
        wait_until("they stop", || {
            all.status().unwrap().iter().all(|progress| progress.state == SubscriptionState::Stopped)
        });

        let metrics = prometheus.render();
        assert!(metrics.contains("stratalog_subscription_failures_total 1000\n"), "{metrics}");
        assert!(metrics.contains("stratalog_subscription_stops_total 500\n"), "{metrics}");
        let events = std::fs::read_to_string(output.path()).unwrap();
        let counts =
            ["WARN", "ERROR", "further reports are omitted"].map(|text| events.matches(text).count());
        assert_eq!(counts, [10, 10, 2], "{events}");
    });
}

#[test]
fn lag_in_seconds_is_that_of_the_oldest_unconsumed_record() {
    crate::in_own_process(|| {
        let prometheus = PrometheusBuilder::new().install_recorder().unwrap();
        let clock = ClockedStorage::at(1_000_000_000);
        let log = testkit::open(&Options::new(), &clock);
        let assert_lags = |audit: u64, indexer: u64| {
            log.admin().record_cursor_metrics();
            let metrics = prometheus.render();
            let found = metrics.lines().filter_map(|line| line.strip_prefix("stratalog_cursor_lag_seconds"));
            let expected =
                [format!(r#"{{name="audit"}} {audit}"#), format!(r#"{{name="indexer"}} {indexer}"#)];
            assert!(BTreeSet::from_iter(found).into_iter().eq(expected), "{metrics}");
        };
        let ingest = IngestOptions::new().wrap(log.clone()).unwrap();
        drop(ingest.subscribe_all(Start::cursor("indexer"), |_, _| Ok(())).unwrap());
        log.stream("new").cursor("audit").open().unwrap();
        let [old, new] = ["old", "new"].map(|name| {
            let seq_id = log.stream(name).append(["a"]).unwrap().first_seq_id;
            clock.advance(10_000_000);
            seq_id
        });
        assert_lags(10, 20);
        log.stream("old").cursor("indexer").advance(old).unwrap();
        log.stream("new").cursor("audit").advance(new).unwrap();
        assert_lags(0, 10);
        clock.advance(-60_000_000);
        assert_lags(0, 0);
    });
}
