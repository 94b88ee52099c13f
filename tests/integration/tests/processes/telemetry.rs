//! Metrics and events, whose receivers are global to the process.

use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{Start, SubscribeOptions, SubscriptionState};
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
