//! Tests for the durability of attributes. The conformance suite covers their behavior on every backend.

use std::time::Duration;

use stratalog::storage::{Access, MemoryStorage, SimulatedStorage, Storage, Survives};
use stratalog::{CompactOptions, Durability, Error, Log, StreamId, check};
use testkit::{assert_clean, fill, manual_options, open, open_follower, read_all, run_threads, stream};

fn vote(log: &Log) -> Option<Vec<u8>> {
    log.stream(stream(1)).attribute("vote")
}

#[test]
fn changes_and_earlier_records_survive_a_power_cut_in_every_mode() {
    let periodic = Durability::Buffered(Some(Duration::from_hours(1)));
    for durability in [Durability::Sync, Durability::Buffered(None), periodic] {
        let storage = SimulatedStorage::new(1);
        let options = manual_options().durability(durability);
        let recover = || open(&options, &storage.after_power_cut(Survives::Nothing, 0));
        let log = open(&options, &storage);
        fill(&log, stream(1), 3);
        for value in ["first", "second"] {
            log.stream(stream(1)).set_attribute("vote", value).unwrap();
            assert_eq!((vote(&recover()), read_all(&recover()).len()), (Some(value.into()), 3));
        }
        log.stream(stream(1)).remove_attribute("vote").unwrap();
        assert_eq!(vote(&recover()), None, "{durability:?}");

        log.admin().name_stream("orders").unwrap();
        log.sync().unwrap();
        assert_eq!(recover().stream_names()[&StreamId::named("orders")], "orders");
    }
}

#[test]
fn value_is_durable_after_a_retry_whichever_call_failed() {
    let options = manual_options().durability(Durability::Buffered(None));
    for call in 1.. {
        let storage = SimulatedStorage::new(1);
        let log = open(&options, &storage);
        storage.fail_call(storage.calls() + call);
        let set = || log.stream(stream(1)).set_attribute("vote", "first");
        let result = set().or_else(|_| set());
        let has_failed = storage.injected() > 0;
        if result.is_ok() {
            assert_eq!(
                vote(&open(&options, &storage.after_power_cut(Survives::Nothing, 0))),
                Some("first".into())
            );
        }
        if !has_failed {
            break;
        }
    }
}

#[test]
fn attributes_outlive_their_control_records() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let copy = directory.path().join("copy");
    let log = manual_options().open(&path).unwrap();
    let follower = manual_options().open_read_only(&path).unwrap();
    let deleted = log.admin().name_stream("a deleted stream").unwrap();
    log.stream(deleted).set_attribute("key", "a deleted value").unwrap();
    log.stream(stream(1)).set_attribute("vote", "kept").unwrap();
    log.stream(stream(1)).purge(fill(&log, stream(1), 3)).unwrap();
    log.stream(deleted).delete().unwrap();
    log.compact(&CompactOptions::new()).unwrap();
    log.snapshot(&copy).unwrap();
    log.close().unwrap();
    follower.refresh().unwrap();
    for log in [follower, Log::open(&path).unwrap(), Log::open(&copy).unwrap()] {
        assert_eq!(vote(&log), Some("kept".into()));
        assert!(log.stream(deleted).attributes().is_empty() && log.stream_names().is_empty());
    }
    for (name, bytes) in testkit::files(&path) {
        assert!(!String::from_utf8_lossy(&bytes).contains("a deleted"), "{name}");
    }
}

#[test]
fn repair_keeps_intact_attributes_and_reports_a_lost_change() {
    let original = MemoryStorage::new();
    let segment = "00000000000000000001.segment";
    let log = open(&manual_options(), &original);
    for (key, value) in [("vote", "first"), ("vote", "corrupted"), ("later", "kept")] {
        log.stream(stream(1)).set_attribute(key, value).unwrap();
    }
    let storage = original.copy().unwrap();
    let position = testkit::read_file(&storage, segment).windows(9).position(|bytes| bytes == b"corrupted");
    storage.open(segment, Access::Write).unwrap().write_at(b"C", position.unwrap() as u64).unwrap();
    assert!(!check::verify_storage(&storage, &mut |_| {}).unwrap().is_clean());

    let report = testkit::repair(&storage).unwrap();
    assert!(matches!(&report.streams[..], [loss] if loss.id == stream(1) && loss.change_lost), "{report:?}");
    let attributes = open(&manual_options(), &storage).stream(stream(1)).attributes();
    assert_eq!(attributes, [("later".into(), "kept".into()), ("vote".into(), "first".into())].into());
}

#[test]
fn followers_see_changes_and_cannot_make_them() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options().durability(Durability::Buffered(None)), &storage);
    let follower = open_follower(&manual_options(), &storage);
    log.stream(stream(1)).set_attribute("vote", "first").unwrap();
    follower.refresh().unwrap();
    assert_eq!(vote(&follower), Some("first".into()));
    assert!(matches!(follower.stream(stream(1)).set_attribute("vote", "first"), Err(Error::ReadOnly)));
    assert_clean(&storage);
}

#[test]
fn concurrent_calls_do_not_exceed_the_limit() {
    let log = open(&manual_options(), &MemoryStorage::new());
    run_threads(4, |thread| {
        (0..100).for_each(|n| drop(log.stream(stream(1)).set_attribute(&format!("{thread} {n}"), "")));
    });
    assert_eq!(log.stream(stream(1)).attributes().len(), 256);
}
