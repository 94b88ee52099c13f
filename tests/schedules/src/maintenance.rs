//! Checkpoints, cursor updates and purges during concurrent appends and reads.

use stratalog::{Batch, Delivery, Error, Log, Retention, SeqId, Start, SubscribeOptions};

use crate::harness::{
    batch, explore, join_all, new_log, open, options, payload, read_all, spawn_checked_producer, spawn_with,
    stream,
};

#[test]
fn crash_during_concurrent_checkpoints_loses_nothing() {
    explore(|| {
        let (disk, log) = new_log();
        let producers: Vec<_> =
            (0..2).map(|producer| spawn_checked_producer(&disk, &log, producer, 2)).collect();
        let maintenance = spawn_with(&log, |log| (0..2).for_each(|_| log.checkpoint().unwrap()));
        log.checkpoint().unwrap();
        // Simulate a process crash while the other threads are still running.
        let acknowledged = log.committed().0;
        let crashed = disk.after_crash();
        let reopened = open(&options(), &crashed);
        let records = read_all(&reopened);
        assert!(records.len() as u64 >= acknowledged, "{} of {acknowledged}", records.len());
        reopened.close().unwrap();
        join_all(producers);
        maintenance.join().unwrap();
        log.close().unwrap();
    });
}

#[test]
fn read_during_purge_returns_records_or_purged_error() {
    explore(|| {
        let (_disk, log) = new_log();
        for n in 1..=4_u8 {
            log.stream(stream(1)).append(&Batch::one(&[n; 40_000])).unwrap();
        }
        let readers = (0..2).map(|_| {
            spawn_with(&log, move |log| {
                for record in log.read(..).unwrap() {
                    match record {
                        Ok(record) => {
                            assert_eq!(record.payload, vec![record.seq_id.0 as u8; 40_000]);
                        }
                        Err(error) => {
                            assert!(matches!(error, Error::Purged { .. } | Error::Gone { .. }), "{error}")
                        }
                    }
                }
            })
        });
        let readers: Vec<_> = readers.collect();
        log.stream(stream(1)).purge(SeqId(1)).unwrap();
        log.stream(stream(1)).purge(SeqId(3)).unwrap();
        join_all(readers);
        let point = log.stream(stream(1)).purge_point().unwrap();
        let remaining: Vec<_> = log.stream(stream(1)).read(point.seq_id.next()..).unwrap().collect();
        assert_eq!(remaining.len(), 1);
        assert_eq!(remaining[0].as_ref().unwrap().seq_id, SeqId(4));
        log.close().unwrap();
    });
}

#[test]
fn purge_never_passes_concurrently_rolled_back_cursor() {
    explore(|| {
        let (_disk, log) = new_log();
        (0..3).for_each(|n| _ = log.stream(stream(1)).append(&batch(0, n)).unwrap());
        log.stream(stream(1)).cursor("a").advance(SeqId(3)).unwrap();
        let rollback = spawn_with(&log, |log| match log.stream(stream(1)).cursor("a").rollback(SeqId(1)) {
            Ok(_) => {}
            Err(error) => assert!(matches!(error, Error::Purged { .. }), "{error}"),
        });
        let create_cursor =
            spawn_with(&log, |log| match log.stream(stream(1)).cursor("b").advance(SeqId(2)) {
                Ok(_) => {}
                Err(error) => assert!(matches!(error, Error::Purged { .. }), "{error}"),
            });
        log.stream(stream(1)).purge_consumed().unwrap();
        rollback.join().unwrap();
        create_cursor.join().unwrap();
        let purged = log.stream(stream(1)).purge_point().map_or(SeqId(0), |point| point.seq_id);
        for cursor in log.stream(stream(1)).cursors() {
            assert!(purged <= cursor.seq_id, "the purge point {purged} is past {cursor:?}");
        }
        log.close().unwrap();
    });
}

/// Runs `purge` on three records while a cursor is created after the first, and another stream is purged.
fn race_with_new_cursor(purge: fn(&Log)) {
    explore(move || {
        let (_disk, log) = new_log();
        (0..3).for_each(|n| _ = log.stream(stream(1)).append(&batch(0, n)).unwrap());
        let other = log.stream(stream(2)).append(&batch(1, 0)).unwrap().first_seq_id;
        log.stream(stream(1)).cursor("a").open().unwrap();
        log.stream(stream(1)).cursor("a").advance(SeqId(2)).unwrap();
        let create_cursor = spawn_with(&log, |log| {
            let result = log.stream(stream(1)).cursor("b").advance(SeqId(1));
            assert!(matches!(result, Ok(_) | Err(Error::Purged { .. })), "{result:?}");
        });
        let purge_other = spawn_with(&log, move |log| _ = log.stream(stream(2)).purge(other).unwrap());
        purge(&log);
        join_all([create_cursor, purge_other]);
        assert_eq!(log.admin().overrun_cursors(), []);
        log.close().unwrap();
    });
}

#[test]
fn subscription_never_purges_past_a_cursor_that_is_being_created() {
    race_with_new_cursor(|log| {
        let options =
            SubscribeOptions::new().start(Start::cursor("a")).purge(true).delivery(Delivery::Inline);
        drop(log.stream(stream(1)).subscribe(options, |_| Ok(())).unwrap());
    });
}

#[test]
fn retention_never_purges_past_a_cursor_that_is_being_created() {
    race_with_new_cursor(|log| _ = log.apply_retention(&Retention::new().max_log_bytes(1)).unwrap());
}

#[test]
fn concurrent_purges_of_a_stream_end_at_the_later_record() {
    explore(|| {
        let (_disk, log) = new_log();
        (0..3).for_each(|n| _ = log.stream(stream(1)).append(&batch(0, n)).unwrap());
        let purge = |seq| spawn_with(&log, move |log| _ = log.stream(stream(1)).purge(SeqId(seq)).unwrap());
        join_all([1, 2].map(purge));
        let purged = log.stream(stream(1)).purge_point().unwrap();
        assert_eq!((purged.seq_id.0, purged.log_offset.0), (2, 2));
        log.close().unwrap();
    });
}

#[test]
fn concurrent_cursor_advances_are_monotonic() {
    explore(|| {
        let (disk, log) = new_log();
        let producer = spawn_checked_producer(&disk, &log, 0, 3);
        let consumers = (0..2).map(|_| {
            spawn_with(&log, move |log| {
                for n in 1..=2 {
                    let target = log.committed().min(SeqId(n));
                    match log.stream(stream(1)).cursor("a").advance(target) {
                        // The other consumer may have advanced the cursor further.
                        Ok(cursor) => assert!(cursor.seq_id >= target),
                        Err(error) => assert!(matches!(error, Error::CursorDirection { .. }), "{error}"),
                    }
                    let position =
                        log.stream(stream(1)).cursor("a").get().map_or(SeqId(0), |cursor| cursor.seq_id);
                    assert!(
                        target <= position || position == SeqId(0),
                        "the cursor moved back from {target} to {position}"
                    );
                    assert!(position <= SeqId(2));
                }
            })
        });
        join_all(consumers);
        producer.join().unwrap();
        assert!((0..3).all(|n| disk.is_durable(&payload(0, n))));
        log.close().unwrap();
    });
}
