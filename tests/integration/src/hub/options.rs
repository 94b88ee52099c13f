//! Batch limits and boundary values of the options.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use stratalog::{
    AppendOptions, Batch, Error, HubOptions, Log, LogOffset, ProducerId, PullOptions, Record, SeqId,
    SubscribeOptions, SubscriptionState,
};
use testkit::{batch, stream, wait_until};

use super::{
    DELIVERY_MODES, from_start, hub_with, memory_log, noop, recv_seq_ids, seq_ids, subscribe_channel,
    wait_for_state, with_timeout,
};

/// Returns a log with records of the given sizes, appended in batches of three.
fn log_with_sizes(sizes: &[usize]) -> Log {
    let log = memory_log();
    for sizes in sizes.chunks(3) {
        let mut batch = Batch::new();
        sizes.iter().for_each(|size| batch.push(&vec![7; *size]));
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
    let hub = log.hub();
    let all: Vec<u64> = (1..=sizes.len() as u64).collect();
    for limit in [1, 600, 1_500, 1_629, u64::MAX] {
        for delivery in DELIVERY_MODES {
            let (_, rx) = subscribe_channel(
                &hub,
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
    let hub = log.hub();
    let (_, rx) = subscribe_channel(&hub, stream(1), from_start().end(SeqId(9)).max_batch_bytes(1_500));
    assert_eq!(rx.iter().map(|call| call.len()).collect::<Vec<_>>(), [3, 3, 3]);
}

#[test]
fn retries_preserve_batch_boundaries() {
    let log = log_with_sizes(&[400; 7]);
    let hub = log.hub();
    let (tx, rx) = mpsc::channel();
    let mut calls = 0;
    let options = from_start().end(SeqId(7)).max_batch_bytes(1_000);
    hub.log()
        .stream(stream(1))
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
fn batches_are_bounded_by_records_and_by_bytes() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 10, 100)).unwrap();
    let hub = log.hub();
    let (_, rx) = subscribe_channel(&hub, stream(1), from_start().max_batch_records(4));
    let sizes: Vec<_> = (0..3).map(|_| rx.recv().unwrap().len()).collect();
    assert_eq!(sizes, [4, 4, 2]);
    let (_, rx) = subscribe_channel(&hub, stream(1), from_start().max_batch_bytes(250));
    let sizes: Vec<_> = (0..5).map(|_| rx.recv().unwrap().len()).collect();
    assert_eq!(sizes, [2, 2, 2, 2, 2]);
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
    assert!(hub_with(HubOptions::new().max_threads(0)).is_err());
}

#[test]
fn zero_pull_limits_are_rejected() {
    let hub = memory_log().hub();
    for options in [PullOptions::new().max_batch_records(0), PullOptions::new().max_batch_bytes(0)] {
        let error = hub.log().stream(stream(1)).pull(options.clone()).unwrap_err();
        assert!(error.to_string().contains("at least 1, found 0"), "{options:?}: {error}");
    }
}

#[test]
fn extreme_options_deliver_all_records() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 100)).unwrap();
    let hub = log.hub();
    let smallest = from_start().max_batch_records(1).max_batch_bytes(1).max_attempts(1);
    let smallest = smallest.initial_backoff(Duration::ZERO).max_backoff(Duration::ZERO);
    let largest = from_start().max_batch_records(usize::MAX).max_batch_bytes(u64::MAX).max_attempts(u32::MAX);
    let largest = largest.initial_backoff(Duration::MAX).max_backoff(Duration::MAX);
    for options in [smallest, largest.clone()] {
        let (_, rx) = subscribe_channel(&hub, stream(1), options);
        assert_eq!(recv_seq_ids(&rx, 3), [1, 2, 3]);
    }
    // An unbounded backoff must not block `close`.
    let always_fail = |_: &[Record]| Err("injected".into());
    let id = log.stream(stream(1)).subscribe(largest, always_fail).unwrap().detach();
    wait_for_state(&hub, &id, SubscriptionState::Retrying);
    let largest = PullOptions::new().start(SeqId(0)).max_batch_records(usize::MAX).max_batch_bytes(u64::MAX);
    assert_eq!(
        log.stream(stream(1)).pull(largest).unwrap().next_batch(Some(Duration::MAX)).unwrap().len(),
        3
    );
    hub.close();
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
            let hub = log.hub();
            let options = SubscribeOptions::new().delivery(delivery).max_attempts(None);
            let options = options.initial_backoff(first).max_backoff(max);
            let result = hub.log().stream(stream(1)).subscribe(options, |_| Err("injected".into()));
            if first > max {
                assert!(matches!(result, Err(Error::OutOfRange { .. })), "{result:?}");
                continue;
            }
            let id = result.unwrap();
            let (_, rx) = subscribe_channel(&hub, stream(1), SubscribeOptions::new().delivery(delivery));
            for n in 0..3 {
                hub.log().stream(stream(1)).append(batch(3 + n, 1, 20)).unwrap();
            }
            assert_eq!(recv_seq_ids(&rx, 3), [4, 5, 6], "backoff of {first:?} to {max:?}");
            wait_for_state(&hub, id.id(), SubscriptionState::Retrying);
            assert!(id.status().last_error.is_some());
            with_timeout("close", move || hub.close());
        }
    }
}

#[test]
fn batch_and_attempt_limit_boundaries() {
    let log = seeded_log();
    let hub = log.hub();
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
                let (id, rx) = subscribe_channel(&hub, stream(1), options);
                assert_eq!(recv_seq_ids(&rx, 3), [1, 2, 3]);
                hub.unsubscribe(&id);
                assert!(!log.stream(stream(1)).pull(pull).unwrap().next_batch(None).unwrap().is_empty());
            }
        }
        for attempts in [1, u32::MAX] {
            let options = from_start().delivery(delivery).max_attempts(attempts).id("one");
            let id = log.stream(stream(1)).subscribe(options, |_| Err("injected".into())).unwrap().detach();
            let state = if attempts == 1 { SubscriptionState::Stopped } else { SubscriptionState::Retrying };
            wait_for_state(&hub, &id, state);
            hub.unsubscribe(&id);
        }
    }
}

#[test]
fn range_boundaries() {
    let log = seeded_log();
    let hub = log.hub();
    for seq_id in [SeqId::MAX, SeqId(u64::MAX)] {
        let result = log.stream(stream(1)).subscribe(SubscribeOptions::new().start(seq_id), |_| Ok(()));
        assert!(matches!(result, Err(Error::NotCommitted { .. })), "{result:?}");
        let (id, rx) = subscribe_channel(&hub, stream(1), from_start().end(seq_id));
        assert_eq!(recv_seq_ids(&rx, 3), [1, 2, 3]);
        wait_until("the lag is zero", || hub.status(&id).unwrap().lag_records == 0);
        let mut pull = log.stream(stream(1)).pull(PullOptions::new().start(SeqId(0)).end(seq_id)).unwrap();
        assert_eq!(pull.next_batch(None).unwrap().len(), 3);
        assert!(pull.next_batch(Some(Duration::ZERO)).unwrap().is_empty() && !pull.is_finished());
    }
    let result = log.stream(stream(1)).subscribe(from_start().end(SeqId(0)), |_| Ok(()));
    assert!(matches!(result, Err(Error::OutOfRange { .. })), "{result:?}");
}

#[test]
fn pull_timeout_boundaries() {
    for timeout in DURATIONS {
        let log = seeded_log();
        let hub = log.hub();
        let mut pull = hub.log().stream(stream(1)).pull(PullOptions::new()).unwrap();
        if timeout < Duration::from_secs(1) {
            assert!(pull.next_batch(Some(timeout)).unwrap().is_empty());
        }
        let waiter = thread::spawn(move || pull.next_batch(Some(timeout)).map(|batch| batch.len()));
        hub.log().stream(stream(1)).append(batch(3, 1, 20)).unwrap();
        let consumed = with_timeout("the pull", move || waiter.join().unwrap().unwrap());
        assert!(consumed == 1 || timeout < Duration::from_secs(1), "{timeout:?}: {consumed}");
        hub.close();
    }
}

#[test]
fn hub_option_boundaries() {
    for (threads, max_terminated, valid) in [
        (0, 1, false),
        (1, 0, true),
        (1, 1, true),
        (65_536, 1 << 20, true),
        (65_537, 1, false),
        (usize::MAX, 1, false),
        (1, usize::MAX, false),
    ] {
        let options = HubOptions::new().max_threads(threads).max_terminated(max_terminated);
        let Ok((log, hub)) = hub_with(options) else {
            assert!(!valid, "{threads} threads, {max_terminated} statuses");
            continue;
        };
        assert!(valid, "{threads} threads, {max_terminated} statuses");
        log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
        let (_, rx) = subscribe_channel(&hub, stream(1), from_start());
        assert_eq!(recv_seq_ids(&rx, 3), [1, 2, 3]);
        with_timeout("close", move || hub.close());
    }
}

#[test]
fn append_option_boundaries() {
    let log = seeded_log();
    let hub = log.hub();
    let records = batch(3, 1, 20);
    for next in [LogOffset(0), LogOffset(1), LogOffset(u64::MAX)] {
        let result =
            hub.log().stream(stream(1)).append_with(&records, &AppendOptions::new().first_log_offset(next));
        assert!(matches!(result, Err(Error::Conflict { .. })), "{result:?}");
    }
    for (n, sequence) in [0, 1, u64::MAX].into_iter().enumerate() {
        let options = AppendOptions::new().producer(ProducerId::from_u128(n as u128), sequence);
        let first = hub.log().stream(stream(1)).append_with(&records, &options).unwrap();
        assert_eq!(hub.log().stream(stream(1)).append_with(&records, &options).unwrap(), first);
    }
}
