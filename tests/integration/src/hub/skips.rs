//! Consumers that continue after retention has purged their records.

use std::sync::Arc;

use stratalog::ingest::IngestOptions;
use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{Options, Start, SubscribeOptions, SubscriptionState};
use testkit::{fill, open, segment_names, skips, small_options, stream, wait_until};

fn skipping() -> SubscribeOptions {
    SubscribeOptions::from(Start::cursor("sink")).skip_purged(true)
}

#[test]
fn consumers_continue_at_the_purge_point() {
    let options = IngestOptions::new().log(Options::new().retention_past_cursors(skips::retention()));
    skips::check(&options.open_storage(Arc::new(MemoryStorage::new())).unwrap());
}

#[test]
fn skip_does_not_reset_the_attempts_of_a_failing_callback() {
    let log = open(&small_options().retention_past_cursors(skips::retention()), &MemoryStorage::new());
    fill(&log, stream(1), 1);
    let writer = log.clone();
    let fail_and_overflow = move |_: &[_]| {
        fill(&writer, stream(1), 2);
        writer.run_maintenance()?;
        Err("the sink is down".into())
    };
    let subscription =
        log.stream(stream(1)).subscribe(skipping().max_attempts(4), fail_and_overflow).unwrap();
    wait_until("it stops", || subscription.status().state == SubscriptionState::Stopped);
    assert_eq!(subscription.status().failures, 4);
    assert!(subscription.status().skipped_records >= 6);
}

#[test]
fn corruption_and_the_losses_of_a_repair_are_not_skipped() {
    let storage = MemoryStorage::new();
    fill(&open(&small_options(), &storage), stream(1), 60);
    storage.open(&segment_names(&storage)[0], Access::Write).unwrap().write_at(&[0xee; 100], 20_000).unwrap();
    for is_repaired in [false, true] {
        if is_repaired {
            _ = testkit::repair(&storage).unwrap();
        }
        let log = open(&small_options(), &storage);
        let subscription = log.stream(stream(1)).subscribe(skipping(), |_| Ok(())).unwrap();
        wait_until("it stops", || subscription.status().state == SubscriptionState::Stopped);
        assert_eq!(subscription.status().skipped_records, 0);
    }
}
