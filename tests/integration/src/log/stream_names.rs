//! A stream's name leads to its id everywhere, and a log leads back.

use std::sync::Arc;
use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, Maintenance, SeqId, StreamId};
use testkit::{all, batch, buffered, open, stream, until};

fn names(log: &Log) -> Vec<(StreamId, String)> {
    log.stream_names().into_iter().collect()
}

#[test]
fn a_name_is_a_uuid_of_version_5_and_a_uuid_is_itself() {
    for (name, id) in [
        ("debian", "b7b02e18-91b9-5a1a-b756-3498f003aa7a"),
        ("default", "9eafecb8-3f29-56e4-b3de-24302068de41"),
        ("7f000001-0000-4000-8000-00000000002a", "7f000001-0000-4000-8000-00000000002a"),
    ] {
        assert_eq!(StreamId::named(name).to_string(), id);
    }
}

#[test]
fn names_are_listed_by_the_log_also_beside_its_writer_and_after_a_restart() {
    let storage = MemoryStorage::new();
    let log = open(&buffered(), &storage);
    let debian = log.name_stream("debian").unwrap();
    assert_eq!(debian, StreamId::named("debian"));
    log.append(debian, &batch(0, 2, 20)).unwrap();
    assert_eq!(log.name_stream("índex").unwrap(), StreamId::named("índex"));
    log.name_stream("debian").unwrap();
    let due = [(StreamId::named("índex"), "índex".to_owned()), (debian, "debian".to_owned())];
    let due: Vec<_> = std::collections::BTreeMap::from(due).into_iter().collect();
    assert_eq!(names(&log), due);
    // Soon, without an append.
    until("readers see them", || {
        let reader = buffered().open_storage_read_only(Arc::new(storage.clone()));
        names(&reader.unwrap()) == due
    });
    // They are nobody's cursors, and take no number.
    assert_eq!((log.cursors().len(), log.committed(), all(&log).len()), (0, SeqId(2), 2));
    assert_eq!(names(&open(&buffered(), &storage.copy().unwrap())), due);
    log.close().unwrap();
    let log = open(&buffered(), &storage);
    assert!(log.recovery().clean);
    assert_eq!(names(&log), due);
    // What a session that appends nothing names is kept.
    log.name_stream("late").unwrap();
    log.close().unwrap();
    assert_eq!(names(&open(&buffered(), &storage)).len(), 3);
}

#[test]
fn a_name_is_kept_by_a_log_in_which_nothing_was_appended() {
    let storage = MemoryStorage::new();
    // Nobody writes a checkpoint before it is closed.
    let log = open(&buffered().maintenance(Maintenance::Caller), &storage);
    let early = log.name_stream("early").unwrap();
    log.close().unwrap();
    assert_eq!(names(&open(&buffered(), &storage)), [(early, "early".to_owned())]);
}

#[test]
fn what_is_no_name_is_refused_or_not_stored() {
    let storage = MemoryStorage::new();
    let log = open(&buffered(), &storage);
    assert!(matches!(log.name_stream(""), Err(Error::OutOfRange { .. })));
    assert!(matches!(log.name_stream(&"x".repeat(256)), Err(Error::Limit { .. })));
    assert_eq!(log.name_stream(&stream(7).to_string()).unwrap(), stream(7));
    assert_eq!(names(&log), []);
    let reader = buffered().open_storage_read_only(Arc::new(storage)).unwrap();
    assert!(matches!(reader.name_stream("a"), Err(Error::ReadOnly)));
}
