//! In-memory concurrency and lifetime tests that are small enough to run under Miri.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{Batch, Delivery, Durability, Log, Options, SeqId, Start, SubscribeOptions};
use testkit::{
    assert_well_formed, batch, open, open_follower, read_all, read_stream, run_threads, segment_names, stream,
};

/// Disables the idle witness, whose timing is unpredictable under Miri.
fn miri_options() -> Options {
    Options::new().segment_bytes(64 << 10).witness_delay(Duration::from_secs(3600))
}

#[test]
fn concurrent_appends_get_unique_seq_ids() {
    for durability in [Durability::Sync, Durability::Buffered(None)] {
        let storage = MemoryStorage::new();
        let log = open(&miri_options().durability(durability), &storage);
        run_threads(3, |k| {
            for n in 0..4 {
                let appended = log.stream(stream(u128::from(k))).append(batch(n, 2, 20)).unwrap();
                assert!(log.committed() >= appended.first_seq_id);
            }
        });
        let records = read_all(&log);
        assert_eq!(records.len(), 24);
        assert_well_formed(&records);
        log.close().unwrap();
        assert_eq!(read_all(&open(&miri_options(), &storage)), records);
    }
}

#[test]
fn submitted_batches_are_committed_in_order() {
    let log = open(&miri_options(), &MemoryStorage::new());
    run_threads(2, |k| {
        let first = log.stream(stream(u128::from(k))).submit(batch(0, 1, 20)).unwrap();
        let second = log.stream(stream(u128::from(k))).submit(batch(1, 1, 20)).unwrap();
        assert!(pollster::block_on(second).unwrap().first_seq_id > first.wait().unwrap().first_seq_id);
    });
    assert_well_formed(&read_all(&log));
}

#[test]
fn tailing_readers_see_every_record() {
    let log = open(&miri_options(), &MemoryStorage::new());
    let mut reader = log.read(..).unwrap();
    let mut stream_reader = log.stream(stream(1)).read(..).unwrap();
    let log_thread = thread::spawn(move || {
        for n in 1..=8 {
            assert_eq!(reader.wait_record(None).unwrap().unwrap().seq_id, SeqId(n));
        }
    });
    let stream_thread = thread::spawn(move || {
        for n in 1..=4 {
            assert_eq!(stream_reader.wait_record(None).unwrap().unwrap().log_offset.0, n);
        }
    });
    for n in 0..8 {
        log.stream(stream(u128::from(n) % 2)).append(batch(n, 1, 20)).unwrap();
    }
    log_thread.join().unwrap();
    stream_thread.join().unwrap();
}

#[test]
fn writing_to_a_file_does_not_change_the_records_that_were_read_from_it() {
    for reopen in [false, true] {
        let storage = MemoryStorage::new();
        let mut log = open(&miri_options(), &storage);
        log.stream(stream(1)).append(["valid UTF-8"]).unwrap();
        if reopen {
            log.close().unwrap();
            log = open(&miri_options(), &storage);
        }
        let records = read_all(&log);
        let text = str::from_utf8(&records[0].payload).unwrap();
        let file = storage.open(&segment_names(&storage)[0], Access::Write).unwrap();
        file.write_at(&[0xff; 8 << 10], 0).unwrap();
        file.set_len(0).unwrap();
        file.set_len(8 << 10).unwrap();
        assert_eq!(text, "valid UTF-8");
    }
}

#[test]
fn records_outlive_purge_log_and_storage() {
    let storage = MemoryStorage::new();
    let log = open(&miri_options(), &storage);
    // Each record fills a segment.
    log.stream(stream(1)).append(Batch::one(vec![1; 31_000])).unwrap();
    log.stream(stream(1)).append(Batch::one(vec![2; 31_000])).unwrap();
    let records = read_all(&log);
    let copies: Vec<Vec<u8>> = records.iter().map(|record| record.payload.to_vec()).collect();
    log.checkpoint().unwrap();
    log.stream(stream(2)).append(Batch::one(vec![3; 31_000])).unwrap();
    log.stream(stream(1)).purge(SeqId(2)).unwrap();
    log.checkpoint().unwrap();
    log.close().unwrap();
    drop(log);
    for entry in storage.list().unwrap() {
        storage.remove(&entry.name).unwrap();
    }
    drop(storage);
    assert!(records.iter().zip(&copies).all(|(record, copy)| record.payload[..] == copy[..]));
}

#[test]
fn recovers_after_each_append() {
    let options = miri_options().durability(Durability::Buffered(None));
    let mut storage = MemoryStorage::new();
    for n in 0..2 {
        let log = open(&options, &storage);
        log.stream(stream(1)).append(batch(n, 1, 100)).unwrap();
        let image = storage.copy().unwrap();
        drop(log);
        storage = image;
    }
    assert_eq!(read_stream(&open(&options, &storage), stream(1)).len(), 2);
}

#[test]
fn follower_reads_during_appends() {
    let storage = MemoryStorage::new();
    let log = open(&miri_options(), &storage);
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    let follower: Log = open_follower(&miri_options(), &storage);
    let writer_log = log.clone();
    let writer = thread::spawn(move || {
        for n in 1..6 {
            writer_log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        }
        writer_log.close().unwrap();
    });
    while follower.committed() < SeqId(6) {
        follower.refresh().unwrap();
        thread::yield_now();
    }
    writer.join().unwrap();
    follower.refresh().unwrap();
    assert_eq!(read_all(&follower).iter().filter(|record| record.stream == stream(1)).count(), 6);
}

#[test]
fn threaded_and_inline_subscribers_receive_concurrent_appends() {
    let log = open(&miri_options().max_callback_threads(2), &MemoryStorage::new());
    log.stream(stream(1)).append(["before"]).unwrap();
    let (tx, rx) = mpsc::channel();
    let from_start = || SubscribeOptions::new().start(Start::After(SeqId(0)));
    let threaded = log
        .stream(stream(1))
        .subscribe(from_start(), move |batch| {
            let result: Result<(), _> = batch.iter().try_for_each(|record| tx.send(record.seq_id));
            Ok(result?)
        })
        .unwrap();
    let count = Arc::new(AtomicU64::new(0));
    let callback_count = Arc::clone(&count);
    let inline = from_start().delivery(Delivery::Inline);
    let inline = log
        .stream(stream(1))
        .subscribe(inline, move |batch| {
            callback_count.fetch_add(batch.len() as u64, Ordering::Relaxed);
            Ok(())
        })
        .unwrap();
    run_threads(2, |_| {
        for _ in 0..2 {
            log.stream(stream(1)).append(["after"]).unwrap();
        }
    });
    assert_eq!(count.load(Ordering::Relaxed), 5, "inline delivery should finish before append returns");
    assert_eq!(rx.iter().take(5).map(|seq_id| seq_id.0).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
    drop(threaded);
    assert!(rx.recv().is_err(), "the callback was not dropped");
    drop(inline);
    log.close().unwrap();
}

#[test]
fn close_wakes_all_waiters() {
    let log = open(&miri_options(), &MemoryStorage::new());
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    let mut reader = log.read(SeqId(2)..).unwrap();
    let waiter = thread::spawn(move || reader.wait_record(None));
    let writer_log = log.clone();
    let writer = thread::spawn(move || {
        let results = (0..3).map(|n| writer_log.stream(stream(2)).append(batch(n, 1, 20)));
        results.filter(Result::is_ok).count()
    });
    log.close().unwrap();
    let acknowledged = writer.join().unwrap();
    assert!(acknowledged <= 3);
    let result = waiter.join().unwrap();
    assert!(result.is_err() || acknowledged > 0, "{result:?}");
}
