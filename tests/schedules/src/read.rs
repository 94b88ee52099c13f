//! The visibility of records and the ordering of watermarks.

use std::time::Duration;

use shuttle::thread;
use stratalog::{Durability, Error, PullOptions, Record, SeqId, Start, SubscribeOptions};

use crate::disk::Disk;
use crate::harness::{
    assert_durable_prefix, batch, explore, join_all, new_log, open, options, payload, read_all,
    spawn_checked_producer, spawn_producer, spawn_with, stream,
};

const DURABILITIES: [Durability; 2] = [Durability::Sync, Durability::Buffered(None)];

#[test]
fn reads_are_durable_and_monotonic() {
    explore(|| {
        let (disk, log) = new_log();
        let producers: Vec<_> =
            (0..2).map(|producer| spawn_checked_producer(&disk, &log, producer, 2)).collect();
        let readers = (0..2).map(|_| {
            let disk = disk.clone();
            let log = log.clone();
            thread::spawn(move || {
                let mut last_read = 0;
                while last_read < 4 {
                    let committed = log.committed();
                    let durable = log.durable();
                    assert!(committed <= durable, "committed ({committed}) is ahead of durable ({durable})");
                    assert!(
                        committed >= SeqId(last_read),
                        "committed ({committed}) is behind the last read ({last_read})"
                    );
                    let records = read_all(&log);
                    assert_durable_prefix(&disk, &records);
                    assert!(records.len() as u64 >= committed.0, "{committed} is committed but not readable");
                    last_read = records.len() as u64;
                    thread::yield_now();
                }
            })
        });
        join_all(readers);
        join_all(producers);
        log.close().unwrap();
    });
}

#[test]
fn commit_during_a_read_does_not_hide_a_corrupt_frame() {
    explore(|| {
        let (disk, log) = new_log();
        log.stream(stream(1)).append(&batch(1, 0)).unwrap();
        let mut pull = log.stream(stream(1)).pull(Start::Now).unwrap();
        log.stream(stream(1)).append(&batch(1, 1)).unwrap();
        disk.corrupt_frame(&payload(1, 1));
        let producer = spawn_producer(&log, 0, 1);
        let result = pull.next_batch(Some(Duration::ZERO));
        assert!(matches!(result, Err(Error::Corrupt(_))), "{result:?}");
        producer.join().unwrap();
        log.close().unwrap();
    });
}

#[test]
fn visible_seq_id_is_valid_for_cursors_and_pulls() {
    for durability in DURABILITIES {
        explore(move || {
            let disk = Disk::default();
            let log = open(&options().durability(durability), &disk);
            let producer = spawn_producer(&log, 0, 2);
            let mut reader = log.stream(stream(1)).read(..).unwrap();
            for _ in 0..2 {
                let last_read = reader.wait_record(None).unwrap().unwrap().seq_id;
                assert!(log.committed() >= last_read, "{last_read} was seen before it was committed");
                log.stream(stream(1)).cursor("reader").advance(last_read).unwrap();
                log.stream(stream(1)).pull(PullOptions::new().start(Start::After(last_read))).unwrap();
            }
            producer.join().unwrap();
            log.close().unwrap();
        });
    }
}

#[test]
fn subscription_advances_cursor_during_appends() {
    explore(|| {
        let (_disk, log) = new_log();
        let options = SubscribeOptions::new().start(Start::Cursor("c".into())).max_batch_records(1);
        let subscription = log.stream(stream(1)).subscribe(options, |_: &[Record]| Ok(())).unwrap();
        let mut last = SeqId(0);
        for n in 0..2 {
            last = log.stream(stream(1)).append(&batch(0, n)).unwrap().first_seq_id;
        }
        while log.stream(stream(1)).cursor("c").get().is_none_or(|cursor| cursor.seq_id < last) {
            thread::yield_now();
        }
        let status = subscription.status();
        assert_eq!(status.failures, 0, "{status:?}");
        log.close().unwrap();
    });
}

#[test]
fn tailing_readers_wake_on_every_commit() {
    explore(|| {
        let (disk, log) = new_log();
        let readers: Vec<_> = (0..2)
            .map(|_| {
                let disk = disk.clone();
                let log = log.clone();
                thread::spawn(move || {
                    let mut reader = log.stream(stream(1)).read(..).unwrap();
                    let records: Vec<_> =
                        (0..4).map(|_| reader.wait_record(None).unwrap().unwrap()).collect();
                    assert_durable_prefix(&disk, &records);
                })
            })
            .collect();
        let producers: Vec<_> =
            (0..2).map(|producer| spawn_checked_producer(&disk, &log, producer, 2)).collect();
        join_all(readers);
        join_all(producers);
        log.close().unwrap();
    });
}

#[test]
fn durable_watermark_covers_only_synced_records() {
    explore(|| {
        let disk = Disk::default();
        let log = open(&options().durability(Durability::Buffered(None)), &disk);
        let producer = spawn_producer(&log, 0, 3);
        let syncer = spawn_with(&log, |log| (0..2).for_each(|_| log.sync().unwrap()));
        for _ in 0..3 {
            let durable = log.durable();
            let committed = log.committed();
            assert!(durable <= committed, "durable ({durable}) is ahead of committed ({committed})");
            let records = read_all(&log);
            assert!(records.len() as u64 >= committed.0);
            assert_durable_prefix(&disk, &records[..durable.0 as usize]);
        }
        producer.join().unwrap();
        syncer.join().unwrap();
        log.close().unwrap();
        assert_durable_prefix(&disk, &read_all(&open(&options(), &disk)));
    });
}

#[test]
fn reader_follows_segment_rollover() {
    explore(|| {
        let (disk, log) = new_log();
        let reader = spawn_with(&log, |log| {
            let mut reader = log.read(..).unwrap();
            for n in 1..=3 {
                let record = reader.wait_record(None).unwrap().unwrap();
                assert_eq!(record.seq_id, SeqId(n));
                assert_eq!(record.payload, vec![n as u8; 40_000]);
            }
        });
        for n in 1..=3 {
            log.stream(stream(1)).append(&stratalog::Batch::one(&[n; 40_000])).unwrap();
        }
        reader.join().unwrap();
        assert!(disk.syncs() > 3);
        log.close().unwrap();
    });
}
