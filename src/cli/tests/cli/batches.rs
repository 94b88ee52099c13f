//! The default size of the batches of `ingest`.

use std::fs;
use std::io::Write as _;

use crate::support::*;

#[test]
fn narrow_rows_share_large_batches() {
    let tmp = TestDir::new();
    let (dir, file) = (tmp.arg("log"), tmp.file("input", &numbered(0..20_000)));
    let summary = run(&format!("ingest {file} --log {dir} --json")).json();
    assert!((2..10).contains(&summary["batches"].as_u64().unwrap()), "{summary}");
    assert_eq!(log_ids(&dir), numbered_ids(0..20_000));
}

#[test]
fn load_continues_with_another_size_of_batches() {
    let tmp = TestDir::new();
    let load = format!("ingest --log {} --load-id a --json", tmp.arg("log"));
    run(&format!("{load} {} --batch 100", tmp.file("input", &numbered(0..4200)))).success();
    let summary = run(&format!("{load} {}", tmp.file("input", &numbered(0..10_000)))).json();
    assert_eq!(summary["records"], 5800);
    assert_eq!(log_ids(&tmp.arg("log")), numbered_ids(0..10_000));
}

#[test]
fn pipe_does_not_wait_for_more_than_a_hundred_rows() {
    let tmp = TestDir::new();
    let acks = tmp.arg("acks");
    let mut load = start(&format!("ingest --log {} --linger 1h --acks {acks}", tmp.arg("log")));
    load.stdin.as_mut().unwrap().write_all(&numbered(0..100)).unwrap();
    wait_until("the batch is acknowledged", || fs::read(&acks).is_ok_and(|acks| !acks.is_empty()));
    drop(load.stdin.take());
    assert!(load.wait().unwrap().success());
    assert_eq!(log_ids(&tmp.arg("log")), numbered_ids(0..100));
}

#[cfg(feature = "remote")]
#[test]
fn batches_fit_the_limits_of_a_service() {
    use servicekit::{Config, Service};
    use stratalog::ingest::IngestOptions;

    let tmp = TestDir::new();
    let file = tmp.file("input", &numbered(0..5000));
    for (max_records, max_bytes) in [(30, 40 << 20), (300, 40 << 20), (10_000, 64 << 10)] {
        let log =
            IngestOptions::new().log(stratalog::Options::new().max_batch_records(max_records)).ephemeral();
        let mut config = Config::default();
        config.limits.max_message_bytes = max_bytes;
        let service = Service::with(log.unwrap(), config);
        assert_eq!(run(&format!("ingest {file} --log {} --json", service.url)).json()["records"], 5000);
    }
}
