//! A cursor and a purge before records that are damaged or were cut out neither hang nor claim more.

use std::sync::mpsc;

use crate::corruption::verbs;
use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{Batch, LogOffset, SeqId, StreamId};
use testkit::LONG;

fn s(n: u128) -> StreamId {
    StreamId::from_u128(n)
}

fn within<T: Send + 'static>(act: impl FnOnce() -> T + Send + 'static) -> T {
    let (tell, told) = mpsc::channel();
    std::thread::spawn(move || tell.send(act()));
    told.recv_timeout(LONG).unwrap()
}

/// Three records of stream 1 (SeqIds 1 to 3), the last one damaged on disk, the indexes lost.
fn damaged(last_of_all: bool) -> MemoryStorage {
    let storage = MemoryStorage::new();
    let log = verbs::open(&storage).unwrap();
    for n in 1..=3 {
        log.append(s(1), &Batch::one(format!("record number {n}").as_bytes())).unwrap();
    }
    if !last_of_all {
        log.append(s(2), &Batch::one(b"another stream")).unwrap();
    }
    log.close().unwrap();
    drop(log);
    let first = verbs::segments(&storage)[0].clone();
    let file = storage.open(&first, Access::Write).unwrap();
    let mut bytes = vec![0; file.size().unwrap() as usize];
    file.read_at(&mut bytes, 0).unwrap();
    let at = bytes.windows(15).position(|w| w == b"record number 3").unwrap() as u64;
    let header = at - 8 - 64;
    file.write_at(&[bytes[header as usize + 60] ^ 1], header + 60).unwrap();
    for entry in storage.list().unwrap() {
        if entry.name.ends_with(".index") {
            storage.remove(&entry.name).unwrap();
        }
    }
    storage
}

fn cursor_before_damage(last_of_all: bool) {
    let storage = damaged(last_of_all);
    let log = verbs::open(&storage).unwrap();
    let outcome = within(move || log.advance_cursor(s(1), "c", SeqId(2)));
    assert_eq!(outcome.unwrap().log_offset, LogOffset(2));
}

#[test]
fn a_cursor_before_a_damaged_last_record_of_a_stream() {
    cursor_before_damage(false);
}

#[test]
fn a_cursor_before_a_damaged_last_record() {
    cursor_before_damage(true);
}

#[test]
fn a_cursor_before_a_record_that_a_repair_dropped() {
    for last in [false, true] {
        let storage = damaged(last);
        let log = verbs::open(&storage).unwrap();
        let outcome = within(move || log.advance_cursor(s(1), "c", SeqId(2)));
        assert_eq!(outcome.unwrap().log_offset, LogOffset(2));
    }
}

#[test]
fn a_purge_before_a_record_that_a_repair_dropped() {
    for last in [false, true] {
        let storage = damaged(last);
        let log = verbs::open(&storage).unwrap();
        let outcome = within(move || log.purge(s(1), SeqId(2)));
        assert_eq!(outcome.unwrap().log_offset, LogOffset(2));
    }
}

#[test]
fn a_purge_said_twice_reaches_no_further() {
    let storage = MemoryStorage::new();
    let log = verbs::open(&storage).unwrap();
    for n in 1..=3u64 {
        log.append(s(1), &Batch::one(&n.to_le_bytes())).unwrap();
    }
    for n in 4..=9u64 {
        log.append(s(2), &Batch::one(&n.to_le_bytes())).unwrap();
    }
    log.append(s(1), &Batch::one(b"tenth")).unwrap();
    let once = log.purge(s(1), SeqId(9)).unwrap();
    // A reader that stands after the last purged record has lost nothing.
    let mut reader = log.stream_reader_by_seq_id(s(1), SeqId(5)..).unwrap();
    let again = log.purge(s(1), SeqId(9)).unwrap();
    let first = reader.next_record();
    assert_eq!(first.unwrap().unwrap().seq_id, SeqId(10));
    assert_eq!(once, again);
}

/// One that can't be read holds up the consumers of others no more than one that can.
#[test]
fn a_backlog_that_begins_with_damage_is_named_beside_the_others() {
    let log = verbs::open(&damaged(false)).unwrap();
    log.purge(s(1), SeqId(2)).unwrap();
    let found = within(move || log.backlogs("c", 1)).unwrap();
    let found: Vec<_> = found.iter().map(|one| (one.stream, one.first_log_offset, one.records)).collect();
    assert_eq!(found, [(s(1), LogOffset(3), 1), (s(2), LogOffset(1), 1)]);
}
