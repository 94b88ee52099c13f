//! A clock that steps back: timestamps never decrease, in one session and over the next ones.

use std::sync::Arc;

use stratalog::storage::Storage;
use stratalog::{Batch, Log};
use testkit::clock::ClockedStorage;
use testkit::{all, assert_well_formed, payload, small, stream};

fn open(storage: &ClockedStorage) -> Log {
    small().open_storage(Arc::new(storage.clone())).unwrap()
}

/// A time, and what comes before the clock is set to it.
enum Then {
    Append(i64),
    Roll(i64),
    Close(i64),
    Crash(i64),
}

fn stamps(steps: &[Then]) -> Vec<i64> {
    let mut storage = ClockedStorage::at(5_000);
    let mut log = open(&storage);
    log.append(stream(1), &Batch::one(b"first")).unwrap();
    for step in steps {
        let (Then::Append(at) | Then::Roll(at) | Then::Close(at) | Then::Crash(at)) = *step;
        match step {
            Then::Append(_) => {}
            Then::Roll(_) => {
                log.append(stream(2), &Batch::one(&payload(1, 60_000))).unwrap();
            }
            Then::Close(_) => {
                log.close().unwrap();
                log = open(&storage);
            }
            Then::Crash(_) => {
                storage.inner = Arc::new(storage.inner.copy().unwrap());
                log = open(&storage);
            }
        }
        storage.set(at);
        log.append(stream(1), &Batch::one(b"later")).unwrap();
    }
    let records = all(&log);
    assert_well_formed(&records);
    records.iter().map(|record| record.unix_micros).collect()
}

#[test]
fn a_step_back_repeats_the_last_timestamp() {
    assert_eq!(
        stamps(&[Then::Append(4_000), Then::Append(6_000), Then::Append(-1)]),
        [5_000, 5_000, 6_000, 6_000]
    );
}

#[test]
fn a_step_back_over_a_new_segment() {
    assert_eq!(stamps(&[Then::Roll(10), Then::Roll(20)]), [5_000; 5]);
}

#[test]
fn a_step_back_while_the_log_is_closed() {
    assert_eq!(stamps(&[Then::Close(7), Then::Close(6_000), Then::Close(8)]), [5_000, 5_000, 6_000, 6_000]);
}

#[test]
fn a_step_back_beside_a_crash() {
    assert_eq!(stamps(&[Then::Append(9_000), Then::Crash(7), Then::Append(8)]), [5_000, 9_000, 9_000, 9_000]);
}

/// An operator may end what a clock that was years ahead began.
#[test]
fn times_begin_again_when_asked_to_and_stay_so() {
    let storage = ClockedStorage::at(9_000_000);
    let append = |log: &Log| log.append(stream(1), &Batch::one(b"one")).map(drop).unwrap();
    let times = |log: &Log| all(log).iter().map(|record| record.unix_micros).collect::<Vec<_>>();
    let log = open(&storage);
    append(&log);
    storage.set(100);
    append(&log);
    assert_eq!(log.stats().newest_unix_micros, 9_000_000);
    log.reset_time().unwrap();
    append(&log);
    storage.set(50);
    append(&log);
    assert_eq!(times(&log), [9_000_000, 9_000_000, 100, 100]);
    // After a crash too, and without the newest checkpoint.
    for lost in [None, Some("checkpoint-0"), Some("checkpoint-1")] {
        let mut copy = ClockedStorage::at(0);
        copy.inner = Arc::new(storage.inner.copy().unwrap());
        lost.iter().for_each(|name| drop(copy.remove(name)));
        let log = open(&copy);
        append(&log);
        assert_eq!(times(&log).last(), Some(&100), "without {lost:?}");
    }
    log.close().unwrap();
    let log = open(&storage);
    append(&log);
    assert_eq!(log.stats().newest_unix_micros, 100);
}

#[test]
fn the_ends_of_time_are_no_overflow() {
    let ends = [Then::Append(i64::MIN), Then::Append(i64::MAX), Then::Append(0)];
    assert_eq!(stamps(&ends), [5_000, 5_000, i64::MAX, i64::MAX]);
}
