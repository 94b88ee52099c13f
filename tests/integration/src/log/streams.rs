//! Tests for stream IDs, names and statistics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{
    Batch, Condition, Error, Log, LogOffset, Maintenance, Options, SeqId, StreamId, SubscribeOptions,
};
use testkit::wrapped::Gate;
use testkit::{batch, buffered_options, last_offset, open, read_all, stream};

#[test]
fn stream_id_round_trips_through_text() {
    let text = "00112233-4455-6677-8899-aabbccddeeff";
    let id: StreamId = text.parse().unwrap();
    assert_eq!(id.to_string(), text);
    assert_eq!("00112233445566778899AABBCCDDEEFF".parse::<StreamId>().unwrap(), id);
}

#[test]
fn invalid_uuid_is_rejected() {
    for invalid in [
        "",
        "x",
        "+0112233445566778899aabbccddeeff",
        "0011223-34455-6677-8899-aabbccddeeff0",
        "ä0112233445566778899aabbccddeef",
    ] {
        let error = invalid.parse::<StreamId>().unwrap_err().to_string();
        assert!(error.contains("expected a UUID"), "{error}");
    }
}

fn names(log: &Log) -> Vec<(StreamId, String)> {
    log.stream_names().into_iter().collect()
}

#[test]
fn names_map_to_uuid_v5() {
    for (name, id) in [
        ("debian", "b7b02e18-91b9-5a1a-b756-3498f003aa7a"),
        ("default", "9eafecb8-3f29-56e4-b3de-24302068de41"),
        ("7f000001-0000-4000-8000-00000000002a", "a1557347-d9f9-5737-80b9-609c64729839"),
    ] {
        assert_eq!(StreamId::named(name).to_string(), id);
    }
}

#[test]
fn names_are_visible_to_followers_and_survive_restart() {
    let storage = MemoryStorage::new();
    let log = open(&buffered_options(), &storage);
    let debian = log.admin().name_stream("debian").unwrap();
    assert_eq!(debian, StreamId::named("debian"));
    log.stream(debian).append(batch(0, 2, 20)).unwrap();
    assert_eq!(log.admin().name_stream("índex").unwrap(), StreamId::named("índex"));
    log.admin().name_stream("debian").unwrap();
    let expected = [(StreamId::named("índex"), "índex".to_owned()), (debian, "debian".to_owned())];
    let expected: Vec<_> = BTreeMap::from(expected).into_iter().collect();
    assert_eq!(names(&log), expected);
    assert_eq!(names(&testkit::open_follower(&buffered_options(), &storage)), expected);
    // Each name is written once, and is not listed as a cursor or an attribute.
    assert_eq!((log.cursors().len(), log.committed(), read_all(&log).len()), (0, SeqId(4), 2));
    assert_eq!((log.stream(debian).attributes().len(), log.stream(debian).attribute("")), (0, None));
    assert_eq!(names(&open(&buffered_options(), &storage.copy().unwrap())), expected);
    log.close().unwrap();
    let log = open(&buffered_options(), &storage);
    assert!(log.recovery().clean);
    assert_eq!(names(&log), expected);
    // A name is persisted even if the session appends nothing.
    log.admin().name_stream("late").unwrap();
    log.close().unwrap();
    assert_eq!(names(&open(&buffered_options(), &storage)).len(), 3);
}

#[test]
fn name_persists_in_empty_log() {
    let storage = MemoryStorage::new();
    let log = open(&buffered_options().maintenance(Maintenance::Caller), &storage);
    let early = log.admin().name_stream("early").unwrap();
    log.close().unwrap();
    assert_eq!(names(&open(&buffered_options(), &storage)), [(early, "early".to_owned())]);
}

#[test]
fn invalid_names_are_rejected() {
    let storage = MemoryStorage::new();
    let log = open(&buffered_options(), &storage);
    assert!(matches!(log.admin().name_stream(""), Err(Error::OutOfRange { .. })));
    assert!(matches!(log.admin().name_stream(&"x".repeat(256)), Err(Error::Limit { .. })));
    assert_eq!(names(&log), []);
    let reader = buffered_options().open_storage_read_only(Arc::new(storage)).unwrap();
    assert!(matches!(reader.admin().name_stream("a"), Err(Error::ReadOnly)));
}

#[test]
fn stream_rejects_a_condition_on_ids() {
    let log = open(&buffered_options(), &MemoryStorage::new());
    let condition = Condition::NoneWritten { ids: vec!["a".into()], since: LogOffset(0) };
    let result = log.stream("orders").append(Batch::one(b"a").condition(condition));
    assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
    assert!(log.streams().is_empty());
}

/// Opens the gate when dropped, so that a failing test does not leave threads blocked.
struct OpenOnDrop(Gate);

impl Drop for OpenOnDrop {
    fn drop(&mut self) {
        self.0.open();
    }
}

#[test]
fn stats_exclude_batches_awaiting_sync() {
    let gate = Gate::default();
    let options = Options::new().witness_delay(Duration::from_secs(3_600));
    let log = options.open_storage(gate.before("sync", &MemoryStorage::new())).unwrap();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    log.stream(stream(1)).cursor("c").advance(SeqId(1)).unwrap();
    // The callback always fails, so the lag equals the number of committed records.
    let options = SubscribeOptions::new()
        .start(SeqId(0))
        .initial_backoff(Duration::from_secs(60))
        .max_backoff(Duration::from_secs(60));
    let subscription = log.stream(stream(1)).subscribe(options, |_| Err("injected failure".into())).unwrap();

    let _guard = OpenOnDrop(gate.clone());
    gate.close();
    let mut pending = vec![log.stream(stream(1)).submit(batch(1, 4, 20)).unwrap()];
    gate.wait_until_blocked();
    // These batches are staged behind the blocked group.
    for n in 2..40 {
        pending.push(log.stream(stream(1)).submit(batch(n, 5, 20)).unwrap());
        pending.push(log.stream(stream(2)).submit(batch(n, 1, 20)).unwrap());
    }
    assert_eq!((last_offset(&log, stream(1)), last_offset(&log, stream(2))), (Some(3), None));
    let last_offsets: Vec<_> = log.streams().iter().map(|stats| stats.last_log_offset.0).collect();
    assert_eq!(last_offsets, [3]);
    assert_eq!(
        (log.stream(stream(1)).cursor("c").backlog(), log.stream(stream(2)).cursor("c").backlog()),
        (2, 0)
    );
    let backlogs = log.backlogs("c", 1).unwrap();
    assert_eq!(backlogs.iter().map(|backlog| backlog.records).collect::<Vec<_>>(), [2]);
    assert_eq!(subscription.status().lag_records, 3);

    gate.open();
    pending.into_iter().for_each(|pending| assert!(pending.wait().is_ok()));
    assert_eq!(
        (last_offset(&log, stream(1)), last_offset(&log, stream(2))),
        (Some(3 + 4 + 38 * 5), Some(38))
    );
    assert_eq!(log.stream(stream(1)).cursor("c").backlog(), 2 + 4 + 38 * 5);
    assert_eq!(subscription.status().lag_records, 3 + 4 + 38 * 5);
}
