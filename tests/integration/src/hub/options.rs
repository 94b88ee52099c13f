//! Batch limits and boundary values of the options.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use stratalog::{
    Batch, Error, Log, LogOffset, ProducerId, PullOptions, Record, SeqId, Start, SubscribeOptions,
    SubscriptionState,
};
use testkit::{at_offset, batch, idempotent, stream, with_options};

use super::{
    DELIVERY_MODES, from_start, log_with_threads, memory_log, noop, recv_seq_ids, seq_ids, subscribe_channel,
    wait_for_state, with_timeout,
};

/// Returns a log with records of the given sizes, appended in batches of three.
fn log_with_sizes(sizes: &[usize]) -> Log {
    let log = memory_log();
    for sizes in sizes.chunks(3) {
        let mut batch = Batch::new();
        sizes.iter().for_each(|size| batch.push(vec![7; *size]));
        log.stream(stream(1)).append(&batch).unwrap();
    }
    log
}

fn assert_within_limit(calls: &[Vec<Record>], limit: u64) {
    for call in calls {
        let bytes: usize = call.iter().map(|record| record.payload.len()).sum();
        assert!(call.len() == 1 || bytes as u64 <= limit, "{} records of {bytes} bytes", call.len());
    }
}

#[test]
fn record_exceeding_byte_limit_starts_next_batch() {
    let sizes = [700, 700, 229, 1_500, 1, 1_499, 4_000, 0, 0, 1_500, 3, 600, 600, 600];
    let log = log_with_sizes(&sizes);
    let all: Vec<u64> = (1..=sizes.len() as u64).collect();
    for limit in [1, 600, 1_500, 1_629, u64::MAX] {
        for delivery in DELIVERY_MODES {
            let (_subscription, rx) = subscribe_channel(
                &log,
                stream(1),
                from_start().end(SeqId(14)).max_batch_bytes(limit).delivery(delivery),
            );
            let calls: Vec<_> = rx.iter().collect();
            assert_eq!(calls.iter().flat_map(|call| seq_ids(call)).collect::<Vec<_>>(), all);
            assert_within_limit(&calls, limit);
        }
        let options = PullOptions::new().start(SeqId(0)).end(SeqId(14)).max_batch_bytes(limit);
        let mut pull = log.stream(stream(1)).pull(options).unwrap();
        let mut calls = Vec::new();
        while !pull.is_finished() {
            calls.push(pull.next_batch(None).unwrap());
        }
        assert_eq!(calls.iter().flat_map(|call| seq_ids(call)).collect::<Vec<_>>(), all);
        assert_within_limit(&calls, limit);
    }
}

#[test]
fn batches_fill_up_to_byte_limit() {
    let log = log_with_sizes(&[500; 9]);
    let (_subscription, rx) =
        subscribe_channel(&log, stream(1), from_start().end(SeqId(9)).max_batch_bytes(1_500));
    assert_eq!(rx.iter().map(|call| call.len()).collect::<Vec<_>>(), [3, 3, 3]);
}

#[test]
fn retries_preserve_batch_boundaries() {
    let log = log_with_sizes(&[400; 7]);
    let (tx, rx) = mpsc::channel();
    let mut calls = 0;
    let options = from_start().end(SeqId(7)).max_batch_bytes(1_000);
    log.stream(stream(1))
        .subscribe(options, move |records| {
            calls += 1;
            tx.send(seq_ids(records))?;
            if calls % 2 == 1 { Err("injected".into()) } else { Ok(()) }
        })
        .unwrap()
        .detach();
    let seen: Vec<Vec<u64>> = rx.iter().collect();
    assert_eq!(
        seen,
        [[1, 2], [1, 2], [3, 4], [3, 4], [5, 6], [5, 6]]
            .map(Vec::from)
            .into_iter()
            .chain([vec![7], vec![7]])
            .collect::<Vec<_>>()
    );
}

#[test]
fn out_of_range_options_are_rejected() {
    let log = memory_log();
    for options in [
        SubscribeOptions::new().max_batch_records(0),
        SubscribeOptions::new().max_batch_bytes(0),
        SubscribeOptions::new().max_attempts(Some(0)),
        SubscribeOptions::new().initial_backoff(Duration::from_secs(2)).max_backoff(Duration::from_secs(1)),
    ] {
        assert!(matches!(log.stream(stream(1)).subscribe(options, noop), Err(Error::OutOfRange { .. })));
    }
}

const DURATIONS: [Duration; 4] =
    [Duration::ZERO, Duration::from_nanos(1), Duration::from_secs(u64::MAX), Duration::MAX];

fn seeded_log() -> Log {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 100)).unwrap();
    log
}

#[test]
fn extreme_backoffs_do_not_block_append_or_close() {
    for delivery in DELIVERY_MODES {
        for (first, max) in DURATIONS.into_iter().flat_map(|a| DURATIONS.map(|b| (a, b))) {
            let log = seeded_log();
            let options = SubscribeOptions::new().start(Start::Now).delivery(delivery).max_attempts(None);
            let options = options.initial_backoff(first).max_backoff(max);
            let result = log.stream(stream(1)).subscribe(options, |_| Err("injected".into()));
            if first > max {
                assert!(matches!(result, Err(Error::OutOfRange { .. })), "{result:?}");
                continue;
            }
            let subscription = result.unwrap();
            let (_subscription, rx) = subscribe_channel(
                &log,
                stream(1),
                SubscribeOptions::new().start(Start::Now).delivery(delivery),
            );
            for n in 0..3 {
                log.stream(stream(1)).append(batch(3 + n, 1, 20)).unwrap();
            }
            assert_eq!(recv_seq_ids(&rx, 3), [4, 5, 6], "backoff of {first:?} to {max:?}");
            wait_for_state(&subscription, SubscriptionState::Retrying);
            assert!(subscription.status().last_error.is_some());
            with_timeout(move || log.close().unwrap());
        }
    }
}

#[test]
fn batch_and_attempt_limit_boundaries() {
    let log = seeded_log();
    for delivery in DELIVERY_MODES {
        for records in [0, 1, usize::MAX] {
            for bytes in [0, 1, u64::MAX] {
                let options = from_start().delivery(delivery).max_batch_records(records);
                let options = options.max_batch_bytes(bytes).id("one");
                let pull =
                    PullOptions::new().start(SeqId(0)).max_batch_records(records).max_batch_bytes(bytes);
                if records == 0 || bytes == 0 {
                    let result = log.stream(stream(1)).subscribe(options, |_| Ok(()));
                    assert!(matches!(result, Err(Error::OutOfRange { .. })), "{result:?}");
                    assert!(matches!(log.stream(stream(1)).pull(pull), Err(Error::OutOfRange { .. })));
                    continue;
                }
                let (subscription, rx) = subscribe_channel(&log, stream(1), options);
                assert_eq!(recv_seq_ids(&rx, 3), [1, 2, 3]);
                drop(subscription);
                assert!(!log.stream(stream(1)).pull(pull).unwrap().next_batch(None).unwrap().is_empty());
            }
        }
        for attempts in [1, u32::MAX] {
            let options = from_start().delivery(delivery).max_attempts(attempts).id("one");
            let subscription = log.stream(stream(1)).subscribe(options, |_| Err("injected".into())).unwrap();
            let state = if attempts == 1 { SubscriptionState::Stopped } else { SubscriptionState::Retrying };
            wait_for_state(&subscription, state);
            drop(subscription);
        }
    }
}

#[test]
fn pull_timeout_boundaries() {
    for timeout in DURATIONS {
        let log = seeded_log();
        let mut pull = log.stream(stream(1)).pull(PullOptions::new().start(Start::Now)).unwrap();
        if timeout < Duration::from_secs(1) {
            assert!(pull.next_batch(Some(timeout)).unwrap().is_empty());
        }
        let waiter = thread::spawn(move || pull.next_batch(Some(timeout)).map(|batch| batch.len()));
        log.stream(stream(1)).append(batch(3, 1, 20)).unwrap();
        let consumed = with_timeout(move || waiter.join().unwrap().unwrap());
        assert!(consumed == 1 || timeout < Duration::from_secs(1), "{timeout:?}: {consumed}");
        log.close().unwrap();
    }
}

#[test]
fn thread_limit_boundaries() {
    for threads in [0, 65_537, usize::MAX] {
        let result = log_with_threads(threads);
        assert!(matches!(result, Err(Error::OutOfRange { .. })), "{threads} threads");
    }
    for threads in [1, 65_536] {
        let log = log_with_threads(threads).unwrap();
        log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
        let (_subscription, rx) = subscribe_channel(&log, stream(1), from_start());
        assert_eq!(recv_seq_ids(&rx, 3), [1, 2, 3]);
    }
}

#[test]
fn append_option_boundaries() {
    let log = seeded_log();
    let records = batch(3, 1, 20);
    for next in [LogOffset(0), LogOffset(1), LogOffset(u64::MAX)] {
        let result = log.stream(stream(1)).append(with_options(&records, &at_offset(next)));
        assert!(matches!(result, Err(Error::Conflict { .. })), "{result:?}");
    }
    let append =
        |n| log.stream(stream(1)).append(with_options(&records, &idempotent(ProducerId::default(), n)));
    assert!(matches!(append(0), Err(Error::OutOfRange { .. })));
    assert!(matches!(append(u64::MAX), Err(Error::SequenceGap { .. })));
}
