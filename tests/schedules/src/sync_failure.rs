//! A failed sync must fail every waiter and prevent further acknowledgements.

use shuttle::rand::{Rng, thread_rng};
use shuttle::thread;
use stratalog::{Durability, Error};

use crate::disk::Disk;
use crate::harness::{
    assert_acknowledged, batch, explore, join_all, new_log, open, options, payload, read_all, spawn_with,
    stream,
};

#[test]
fn failed_sync_fails_all_waiters() {
    explore(|| {
        let (disk, log) = new_log();
        disk.fail_after(thread_rng().gen_range(0..6));
        let producers = (0..3).map(|producer| {
            let disk = disk.clone();
            let log = log.clone();
            thread::spawn(move || {
                let mut acknowledged = Vec::new();
                let mut rejected = false;
                for n in 0..2 {
                    let already_failed = disk.has_failed();
                    // Cover both write paths: `append` can lead a group commit, while `submit` delegates it.
                    let result = match producer {
                        0 => log
                            .stream(stream(1))
                            .submit(&batch(producer, n))
                            .and_then(|pending| pending.wait()),
                        _ => log.stream(stream(1)).append(&batch(producer, n)),
                    };
                    match result {
                        Ok(appended) => {
                            assert!(!already_failed, "acknowledged after a sync had failed");
                            assert!(!rejected, "acknowledged after an earlier append failed");
                            assert_acknowledged(&disk, &log, appended.first_seq_id, &payload(producer, n));
                            acknowledged.push(appended.first_seq_id);
                        }
                        Err(error) => {
                            assert!(disk.has_failed(), "{error}");
                            rejected = true;
                        }
                    }
                }
                acknowledged
            })
        });
        let acknowledged = join_all(producers).concat();
        for seq_id in acknowledged {
            assert!(log.record(seq_id).unwrap().is_some(), "an acknowledged record is not readable");
        }
        for record in read_all(&log) {
            assert!(disk.is_durable(&record.payload));
        }
        if disk.has_failed() {
            assert!(log.stream(stream(1)).append(&batch(9, 9)).is_err());
        }
        // The failure may also hit a sync during close, so either result is valid.
        let _ = log.close();
    });
}

#[test]
fn failed_background_sync_poisons_concurrent_appends() {
    explore(|| {
        let disk = Disk::default();
        let log = open(&options().durability(Durability::Buffered(None)), &disk);
        log.stream(stream(1)).append(&batch(9, 0)).unwrap();
        disk.fail_after(thread_rng().gen_range(0..2));
        let syncer = spawn_with(&log, |log| log.sync().err());
        let producers = (0..2).map(|producer| {
            let disk = disk.clone();
            let log = log.clone();
            thread::spawn(move || {
                for n in 0..2 {
                    let poisoned = matches!(log.sync(), Err(Error::Poisoned(_)));
                    let result = log.stream(stream(1)).append(&batch(producer, n));
                    assert!(!(poisoned && result.is_ok()), "acknowledged by a poisoned log");
                    assert!(result.is_ok() || disk.has_failed(), "{result:?}");
                    if result.is_ok() && log.sync().is_ok() {
                        assert!(
                            disk.is_durable(&payload(producer, n)),
                            "a sync succeeded after one that failed"
                        );
                    }
                }
            })
        });
        join_all(producers);
        if syncer.join().unwrap().is_some() {
            assert!(matches!(log.stream(stream(1)).append(&batch(9, 9)), Err(Error::Poisoned(_))));
        }
        let _ = log.close();
    });
}

#[test]
fn close_during_failed_sync_does_not_hang() {
    explore(|| {
        let (disk, log) = new_log();
        disk.fail_after(thread_rng().gen_range(0..4));
        let producers = (0..2).map(|producer| {
            let disk = disk.clone();
            let log = log.clone();
            thread::spawn(move || {
                if let Ok(appended) = log.stream(stream(1)).append(&batch(producer, 0)) {
                    assert!(disk.is_durable(&payload(producer, 0)), "{}", appended.first_seq_id);
                }
            })
        });
        let producers: Vec<_> = producers.collect();
        let _ = log.close();
        join_all(producers);
        assert!(log.stream(stream(1)).append(&batch(9, 9)).is_err());
    });
}
