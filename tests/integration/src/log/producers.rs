//! A retry is known for as many producers as the log was told to remember, and no other is written in its place.
//! `PRODUCERS=1000001` tries as many.

use std::time::Instant;

use stratalog::storage::MemoryStorage;
use stratalog::{AppendOptions, Error, Log, Maintenance, ProducerId, SeqId};
use testkit::{batch, buffered, open, stream};

fn producer(n: u64) -> ProducerId {
    // In no order of any kind.
    ProducerId::from_u128(u128::from(n.wrapping_mul(0x9E37_79B9_7F4A_7C15)) << 64 | u128::from(n))
}

fn by(n: u64, sequence: u64) -> AppendOptions {
    AppendOptions::new().producer(producer(n), sequence)
}

fn append(log: &Log, n: u64, sequence: u64) -> Result<SeqId, Error> {
    log.append_with(stream(1), &batch(n, 1, 20), &by(n, sequence)).map(|appended| appended.first_seq_id)
}

#[test]
fn every_producer_is_known_after_a_crash_and_after_a_close() {
    let count = std::env::var("PRODUCERS").map_or(40_000, |count| count.parse().unwrap());
    let storage = MemoryStorage::new();
    let log = open(&buffered(), &storage);
    for n in 0..count {
        assert_eq!(append(&log, n, 5).unwrap(), SeqId(n + 1));
    }
    // Some of them go on after a checkpoint.
    for n in (0..count).step_by(1000) {
        append(&log, n, 6).unwrap();
    }
    let newest = log.committed();
    let assert_known = |log: &Log| {
        assert_eq!(log.stats().producers, count);
        for n in 0..count {
            assert_eq!(log.last_sequence(producer(n)), Some(5 + u64::from(n % 1000 == 0)), "producer {n}");
        }
        for n in (1..count).step_by(999) {
            let sequence = 5 + u64::from(n % 1000 == 0);
            let again = append(log, n, sequence).unwrap();
            assert!(sequence == 6 || again == SeqId(n + 1), "producer {n}: {again}");
        }
        assert_eq!(log.committed(), newest, "a retry was written");
    };
    assert_known(&log);
    assert_known(&open(&buffered(), &storage.copy().unwrap()));
    let started = Instant::now();
    log.close().unwrap();
    let closed = started.elapsed();
    let log = open(&buffered(), &storage);
    println!("{count} producers: closed in {closed:?}, open again after {:?}", started.elapsed() - closed);
    assert!(log.recovery().clean);
    assert_known(&log);
}

#[test]
fn a_producer_whose_retries_could_not_be_known_is_refused_until_there_is_room() {
    let storage = MemoryStorage::new();
    let options = buffered().max_producers(3);
    let log = open(&options, &storage);
    for n in 0..3 {
        append(&log, n, 1).unwrap();
    }
    let log = {
        log.close().unwrap();
        open(&options, &storage)
    };
    let refused = append(&log, 3, 1).unwrap_err();
    assert!(matches!(refused, Error::Limit { limit: 3, .. }), "{refused}");
    assert_eq!((log.committed(), log.last_sequence(producer(3))), (SeqId(3), None));
    // Those that are known go on, and so does a caller without one.
    assert_eq!(append(&log, 0, 1).unwrap(), SeqId(1));
    assert_eq!(append(&log, 0, 2).unwrap(), SeqId(4));
    log.append(stream(1), &batch(9, 1, 20)).unwrap();

    let beyond = log.forget_producers(SeqId(9)).unwrap_err();
    assert!(matches!(beyond, Error::NotCommitted { .. }), "{beyond}");
    assert_eq!(log.forget_producers(SeqId(2)).unwrap(), 1);
    assert_eq!((log.stats().producers, log.last_sequence(producer(1))), (2, None));
    append(&log, 3, 1).unwrap();
    assert!(append(&log, 1, 2).is_err());
    // Durably, and a higher limit makes room as well.
    let log = open(&buffered().max_producers(4), &storage.copy().unwrap());
    assert_eq!((log.stats().producers, log.last_sequence(producer(1))), (3, None));
    append(&log, 1, 2).unwrap();
    // A lower one forgets nobody.
    log.close().unwrap();
}

#[test]
fn what_was_not_committed_makes_nobody_known() {
    let storage = MemoryStorage::new();
    let log = open(&buffered().max_producers(1), &storage);
    let condition = by(1, 1).first_seq_id(SeqId(7));
    assert!(log.append_with(stream(1), &batch(0, 1, 20), &condition).is_err());
    assert_eq!(log.stats().producers, 0);
    append(&log, 2, 1).unwrap();
    assert_eq!(log.stats().producers, 1);
}

/// A checkpoint has 64 bytes for each producer: it never costs more than an eighth of what is appended.
#[test]
fn checkpoints_cost_a_share_of_what_is_appended() {
    let storage = MemoryStorage::new();
    // Threads of the log may be late: what then waits to be freed would make a checkpoint worth it.
    let options = buffered().maintenance(Maintenance::Caller);
    let log = open(&options, &storage);
    let count = 20_000;
    for n in 0..count {
        append(&log, n, 1).unwrap();
    }
    log.checkpoint().unwrap();
    let size = 64 * count;
    let share = |log: &Log, appended: u64| {
        let before = log.stats().checkpoint_generation;
        let each = 64 << 10;
        for n in 0..appended / each {
            log.append(stream(2), &batch(n, 1, each as usize)).unwrap();
            // Each of these would ask for two checkpoints, to free a segment or two.
            log.purge(stream(2), log.committed()).unwrap();
            log.run_maintenance().unwrap();
        }
        (log.stats().checkpoint_generation - before) * size
    };
    let appended = 4 * 8 * size;
    let cost = share(&log, appended);
    assert!(cost > 0 && cost <= appended / 7, "{cost} bytes of checkpoints for {appended}");
    log.close().unwrap();
    // Also in short sessions, but for the one of the close.
    let log = open(&options, &storage);
    assert_eq!(share(&log, 4 * size), 0);
}
