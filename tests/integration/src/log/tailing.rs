//! Tests that readers at the tail miss no records when segments are freed, added or replaced.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, LogOffset, Reader, SeqId, Start, SubscribeOptions};
use testkit::faults::FaultyStorage;
use testkit::{TIMEOUT, batch, buffered_options, fill, open, sized, small_options, stream, thinned};

/// Fills two segments with stream 1, and writes the first record of stream 2 to a third.
fn three_segment_log() -> (Log, SeqId) {
    let log = open(&small_options(), &MemoryStorage::new());
    fill(&log, stream(1), 40);
    let first = log.stream(stream(2)).append(["one"]).unwrap().first_seq_id;
    (log, first)
}

/// Frees the first two segments, and writes the second record of stream 2 to a fourth.
fn free_and_roll(log: &Log, up_to: SeqId) -> SeqId {
    log.stream(stream(1)).purge(up_to).unwrap();
    fill(log, stream(1), 14);
    log.stream(stream(2)).append(["two"]).unwrap().first_seq_id
}

#[test]
fn stream_reader_continues_after_free_and_roll() {
    let (log, first) = three_segment_log();
    let mut reader = log.stream(stream(2)).read_offsets(LogOffset(1)..).unwrap();
    assert_eq!(reader.next_record().unwrap().unwrap().seq_id, first);
    assert!(reader.next_record().unwrap().is_none());
    let second = free_and_roll(&log, first);
    assert_eq!(reader.next_record().unwrap().map(|record| record.seq_id), Some(second));
}

#[test]
fn stream_reader_continues_after_free_roll_and_checkpoint() {
    let (log, first) = three_segment_log();
    let mut reader = log.stream(stream(2)).read_offsets(LogOffset(1)..).unwrap();
    assert_eq!(reader.next_record().unwrap().unwrap().seq_id, first);
    assert!(reader.next_record().unwrap().is_none());
    let second = free_and_roll(&log, first);
    log.checkpoint().unwrap();
    let result = reader.next_record();
    assert_eq!(result.unwrap().map(|record| record.seq_id), Some(second));
}

#[test]
fn log_reader_continues_after_free_and_roll() {
    let (log, first) = three_segment_log();
    let mut reader = log.read(first..).unwrap();
    assert_eq!(reader.next_record().unwrap().unwrap().seq_id, first);
    assert!(reader.next_record().unwrap().is_none());
    let second = free_and_roll(&log, first);
    let rest: Vec<SeqId> = reader.map(|record| record.unwrap().seq_id).collect();
    assert_eq!(rest.last(), Some(&second));
}

/// Subscribes to stream 2 and waits for `first`. The channel receives the SeqIds of later records.
fn subscriber(log: &Log, first: SeqId) -> mpsc::Receiver<SeqId> {
    let (tx, rx) = mpsc::channel();
    log.stream(stream(2))
        .subscribe(SubscribeOptions::new().start(Start::After(SeqId(0))), move |records| {
            records.iter().for_each(|record| tx.send(record.seq_id).unwrap());
            Ok(())
        })
        .unwrap()
        .detach();
    assert_eq!(rx.recv_timeout(TIMEOUT).unwrap(), first);
    // Give the subscription time to reach the tail.
    thread::sleep(Duration::from_millis(50));
    rx
}

/// The pause is usually long enough for the hub to evict the idle reader.
#[test]
fn idle_subscriber_skips_no_records() {
    let (log, first) = three_segment_log();
    let rx = subscriber(&log, first);
    let second = free_and_roll(&log, first);
    thread::sleep(Duration::from_millis(3_000));
    let third = log.stream(stream(2)).append(["three"]).unwrap().first_seq_id;
    let received = [(); 2].map(|()| rx.recv_timeout(TIMEOUT).unwrap());
    assert_eq!(received, [second, third]);
}

#[test]
fn subscriber_does_not_wait_for_another_commit() {
    let (log, first) = three_segment_log();
    let rx = subscriber(&log, first);
    let second = free_and_roll(&log, first);
    assert_eq!(rx.recv_timeout(TIMEOUT).ok(), Some(second));
}

fn drain(reader: &mut Reader, seen: &mut Vec<SeqId>) {
    for result in reader {
        match result {
            Ok(record) => seen.push(record.seq_id),
            // The one injected fault has hit a read, which the reader repeats.
            Err(error) => assert!(matches!(error, Error::Io { .. }), "{error}"),
        }
    }
}

#[test]
fn reader_follows_segment_replaced_after_failed_append() {
    let mut failures = 0;
    for (options, nth) in
        thinned(1..200, 3).flat_map(|nth| [(small_options(), nth), (buffered_options(), nth)])
    {
        let storage = FaultyStorage::default();
        let log = open(&options, &storage);
        let mut log_reader = log.read(..).unwrap();
        let mut stream_reader = log.stream(stream(1)).read(..).unwrap();
        let mut seen = Vec::new();
        let mut seen_in_stream = Vec::new();
        storage.fail_nth(nth, false);
        let mut expected = Vec::new();
        let mut errors = Vec::new();
        for n in 0..8 {
            // Each record fills a segment.
            match log.stream(stream(1)).append(batch(n, 1, 50 << 10)) {
                Ok(appended) => expected.push(appended.first_seq_id),
                Err(error) => errors.push(error),
            }
            drain(&mut log_reader, &mut seen);
            drain(&mut stream_reader, &mut seen_in_stream);
        }
        failures += errors.len();
        // If the log is poisoned during a commit, that append fails but may still be visible.
        let is_poisoned = matches!(errors.first(), Some(Error::Poisoned(_)));
        if is_poisoned && log.committed() > expected.last().copied().unwrap_or_default() {
            expected.push(log.committed());
        }
        assert_eq!(seen, expected, "{nth} {errors:?} {options:?}");
        assert_eq!(seen_in_stream, expected, "{nth} {errors:?} {options:?}");
    }
    assert!(failures > sized(3, 20), "only {failures} appends failed");
}
