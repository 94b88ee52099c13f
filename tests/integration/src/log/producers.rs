//! Tests for the producer table that deduplicates retries. Set `PRODUCERS` to test a larger table.

use std::time::Instant;

use stratalog::internal::AppendOptions;
use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, LogOffset, Maintenance, ProducerId, SeqId};
use testkit::{batch, buffered_options, idempotent, open, sampled_tests, sized, stream, with_options};

fn producer(n: u64) -> ProducerId {
    // Scramble the IDs so that they are not inserted in order.
    ProducerId::from_u128(u128::from(n.wrapping_mul(0x9E37_79B9_7F4A_7C15)) << 64 | u128::from(n))
}

fn with_sequence(n: u64, sequence: u64) -> AppendOptions {
    idempotent(producer(n), sequence)
}

fn append(log: &Log, n: u64, sequence: u64) -> Result<SeqId, Error> {
    log.stream(stream(1))
        .append(with_options(batch(n, 1, 20), &with_sequence(n, sequence)))
        .map(|appended| appended.first_seq_id)
}

#[test]
fn producers_survive_crash_and_close() {
    let count = std::env::var("PRODUCERS").map_or(sized(4_000, 40_000), |count| count.parse().unwrap());
    let storage = MemoryStorage::new();
    let log = open(&buffered_options(), &storage);
    for n in 0..count {
        assert_eq!(append(&log, n, 1).unwrap(), SeqId(n + 1));
    }
    // Some producers append again after a checkpoint.
    for n in (0..count).step_by(1000) {
        append(&log, n, 2).unwrap();
    }
    let newest = log.committed();
    let assert_known = |log: &Log| {
        assert_eq!(log.stats().producers, count);
        for n in 0..count {
            assert_eq!(
                log.last_sequence(producer(n)).unwrap(),
                Some(1 + u64::from(n % 1000 == 0)),
                "producer {n}"
            );
        }
        for n in (1..count).step_by(999) {
            let sequence = 1 + u64::from(n % 1000 == 0);
            let retry = append(log, n, sequence).unwrap();
            assert!(sequence == 2 || retry == SeqId(n + 1), "producer {n}: {retry}");
        }
        assert_eq!(log.committed(), newest, "a retry was written");
    };
    assert_known(&log);
    assert_known(&open(&buffered_options(), &storage.copy().unwrap()));
    let started = Instant::now();
    log.close().unwrap();
    let close_time = started.elapsed();
    let log = open(&buffered_options(), &storage);
    println!("{count} producers: closed in {close_time:?}, reopened in {:?}", started.elapsed() - close_time);
    assert!(log.recovery().clean);
    assert_known(&log);
}

#[test]
fn new_producer_is_rejected_when_table_is_full() {
    let storage = MemoryStorage::new();
    let options = buffered_options().max_producers(3);
    let log = open(&options, &storage);
    for n in 0..3 {
        append(&log, n, 1).unwrap();
    }
    log.close().unwrap();
    let log = open(&options, &storage);
    let error = append(&log, 3, 1).unwrap_err();
    assert!(matches!(error, Error::Limit { limit: 3, .. }), "{error}");
    assert_eq!((log.committed(), log.last_sequence(producer(3)).unwrap()), (SeqId(3), None));
    // Existing producers and appends without a producer ID are unaffected.
    assert_eq!(append(&log, 0, 1).unwrap(), SeqId(1));
    assert!(append(&log, 0, 2).unwrap() > SeqId(3));
    log.stream(stream(1)).append(batch(9, 1, 20)).unwrap();

    let error = log.admin().forget_producers(log.committed().next()).unwrap_err();
    assert!(matches!(error, Error::Diverged { .. }), "{error}");
    assert_eq!(log.admin().forget_producers(SeqId(2)).unwrap(), 1);
    assert_eq!((log.stats().producers, log.last_sequence(producer(1)).unwrap()), (2, None));
    append(&log, 3, 1).unwrap();
    assert!(matches!(append(&log, 1, 2), Err(Error::SequenceGap { last: 0, .. })));
    // Forgetting is durable, and raising the limit also admits new producers.
    let log = open(&buffered_options().max_producers(4), &storage.copy().unwrap());
    assert_eq!((log.stats().producers, log.last_sequence(producer(1)).unwrap()), (3, None));
    append(&log, 1, 1).unwrap();
    log.close().unwrap();
}

#[test]
fn rejected_append_does_not_register_producer() {
    let storage = MemoryStorage::new();
    let log = open(&buffered_options().max_producers(1), &storage);
    let conflicting =
        batch(0, 1, 20).producer(producer(1), 1).condition(stratalog::Condition::NextOffset(LogOffset(7)));
    assert!(log.stream(stream(1)).append(conflicting).is_err());
    assert_eq!(log.stats().producers, 0);
    append(&log, 2, 1).unwrap();
    assert_eq!(log.stats().producers, 1);
}

/// A checkpoint takes 80 bytes per producer, and should add at most an eighth to the bytes appended.
fn checkpoint_write_amplification_is_bounded(count: u64) {
    let storage = MemoryStorage::new();
    // If background threads lagged, the backlog of reclaimable segments would justify extra checkpoints.
    let options = buffered_options().maintenance(Maintenance::Caller);
    let log = open(&options, &storage);
    for n in 0..count {
        append(&log, n, 1).unwrap();
    }
    log.checkpoint().unwrap();
    let size = 80 * count;
    let checkpoint_cost = |log: &Log, appended: u64| {
        let before = log.stats().checkpoint_generation;
        let batch_bytes = 64 << 10;
        for n in 0..appended / batch_bytes {
            log.stream(stream(2)).append(batch(n, 1, batch_bytes as usize)).unwrap();
            // Without throttling, each purge would write two checkpoints to free a segment or two.
            log.stream(stream(2)).purge(log.committed()).unwrap();
            log.run_maintenance().unwrap();
        }
        (log.stats().checkpoint_generation - before) * size
    };
    let appended = 4 * 8 * size;
    let cost = checkpoint_cost(&log, appended);
    assert!(cost > 0 && cost <= appended / 7, "{cost} bytes of checkpoints for {appended}");
    log.close().unwrap();
    // The bound also holds in a short session, apart from the checkpoint written on close.
    let log = open(&options, &storage);
    assert_eq!(checkpoint_cost(&log, 4 * size), 0);
}
sampled_tests!(checkpoint_write_amplification_is_bounded, sample = 8_000, exhaustive = 20_000);

#[test]
fn different_retry_is_rejected_after_crash() {
    let storage = MemoryStorage::new();
    let options = with_sequence(1, 1);
    let log = open(&buffered_options(), &storage);
    let original = log.stream(stream(1)).append(with_options(["a", "b"], &options)).unwrap();
    let stream = open(&buffered_options(), &storage.copy().unwrap()).stream(stream(1));
    for records in [["a", "c"], ["a", "b\0"], ["ab", ""]] {
        assert!(matches!(stream.append(with_options(records, &options)), Err(Error::SequenceReused { .. })));
    }
    assert_eq!(stream.append(with_options(["a", "b"], &options)).unwrap(), original);
}

#[test]
fn records_that_end_with_their_own_crc_are_told_apart() {
    let stream = open(&buffered_options(), &MemoryStorage::new()).stream(stream(1));
    stream.append(with_options([b"a\x43\xbe\xb7\xe8"], &with_sequence(1, 1))).unwrap();
    let other = stream.append(with_options([b"b\xf9\xef\xbe\x71"], &with_sequence(1, 1)));
    assert!(matches!(other, Err(Error::SequenceReused { .. })), "{other:?}");
}
