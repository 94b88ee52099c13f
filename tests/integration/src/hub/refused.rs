//! What is refused leaves nothing that holds a purge: no cursor, no name.

use std::sync::Arc;

use crate::hub::verbs::{hub, receive, take};
use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, PullOptions, SeqId, Start, SubscribeOptions};
use testkit::{batch, buffered, open, stream};

fn log() -> Log {
    let log = open(&buffered(), &MemoryStorage::new());
    log.append(stream(1), &batch(0, 5, 20)).unwrap();
    log
}

fn at_new_cursor() -> SubscribeOptions {
    SubscribeOptions::new().start(Start::cursor("new"))
}

fn ignore(_: &[stratalog::Record]) -> Result<(), stratalog::ConsumeError> {
    Ok(())
}

/// As after no call at all.
fn assert_nothing_left(log: &Log) {
    assert_eq!(log.cursors(), []);
    assert_eq!(log.purge_passed(stream(1)).unwrap(), None);
}

#[test]
fn a_subscribe_under_a_name_in_use_makes_no_cursor() {
    let log = log();
    let hub = hub(&log);
    let (_, _told) = receive(&hub, stream(2), SubscribeOptions::new().id("used"));
    let refused = hub.subscribe(stream(1), at_new_cursor().id("used"), ignore);
    assert!(matches!(refused, Err(Error::NameInUse { .. })), "{refused:?}");
    assert_nothing_left(&log);
    assert_eq!(hub.statuses().len(), 1);
}

#[test]
fn a_range_that_ends_before_a_new_cursor_makes_none() {
    let log = log();
    log.purge(stream(1), SeqId(3)).unwrap();
    let hub = hub(&log);
    for end in [0, 2, 3] {
        let refused = hub.subscribe(stream(1), at_new_cursor().id("one").end(SeqId(end)), ignore);
        assert!(matches!(refused, Err(Error::OutOfRange { .. })), "{refused:?}");
        let options = PullOptions::new().start(Start::cursor("new")).end(SeqId(end));
        let refused = hub.pull(stream(1), options);
        assert!(matches!(refused, Err(Error::OutOfRange { .. })), "{refused:?}");
        assert_nothing_left(&log);
        assert!(hub.statuses().is_empty(), "the name is free");
    }
    let (_, told) = receive(&hub, stream(1), at_new_cursor().id("one"));
    assert_eq!(take(&told, 2), [4, 5]);
    assert_eq!(log.cursor(stream(1), "new").unwrap().seq_id, SeqId(3));
}

#[test]
fn options_and_a_closed_hub_refuse_before_a_cursor_is_made() {
    let log = log();
    let hub = hub(&log);
    for options in [at_new_cursor().max_batch_records(0), at_new_cursor().purge(true), at_new_cursor().id("")]
    {
        hub.subscribe(stream(1), options, ignore).unwrap_err();
    }
    hub.pull(stream(1), PullOptions::new().start(Start::cursor("new")).max_batch_bytes(0)).unwrap_err();
    hub.close();
    assert!(matches!(hub.subscribe(stream(1), at_new_cursor(), ignore), Err(Error::Closed)));
    assert!(matches!(
        hub.pull(stream(1), PullOptions::new().start(Start::cursor("new"))),
        Err(Error::Closed)
    ));
    assert_nothing_left(&log);
}

#[test]
fn a_cursor_that_cannot_be_made_leaves_neither_a_subscription_nor_its_callback() {
    let log = log();
    let hub = hub(&log);
    let held = Arc::new(());
    let inside = Arc::clone(&held);
    let nameless = SubscribeOptions::new().start(Start::cursor("")).id("one");
    let refused = hub.subscribe(stream(1), nameless, move |_| {
        let _held = &inside;
        Ok(())
    });
    assert!(matches!(refused, Err(Error::OutOfRange { .. })), "{refused:?}");
    assert!(hub.statuses().is_empty());
    assert_eq!(Arc::strong_count(&held), 1, "the callback stays");
    let (_, told) = receive(&hub, stream(1), at_new_cursor().id("one"));
    assert_eq!(take(&told, 5), [1, 2, 3, 4, 5]);
}

#[test]
fn an_old_cursor_stays_where_it_is_when_a_subscribe_from_it_is_refused() {
    let log = log();
    log.advance_cursor(stream(1), "new", SeqId(2)).unwrap();
    let hub = hub(&log);
    hub.subscribe(stream(1), at_new_cursor().end(SeqId(2)), ignore).unwrap_err();
    assert_eq!(log.cursor(stream(1), "new").unwrap().seq_id, SeqId(2));
}
