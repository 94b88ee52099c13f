//! Every time and limit at 0, 1 and the most: refused by name, or it works. No panic, and nothing hangs.

use std::time::Duration;

use crate::hub::verbs::{from_start, hub, in_time, receive, take, until, until_state};
use stratalog::storage::MemoryStorage;
use stratalog::{
    AppendOptions, Delivery, Error, Hub, HubOptions, Log, LogOffset, ProducerId, PullOptions, SeqId,
    SubscribeOptions, SubscriptionState,
};
use testkit::{batch, buffered, open, stream};

const TIMES: [Duration; 4] =
    [Duration::ZERO, Duration::from_nanos(1), Duration::from_secs(u64::MAX), Duration::MAX];
const BOTH: [Delivery; 2] = [Delivery::Threaded, Delivery::Inline];

fn log() -> Log {
    let log = open(&buffered(), &MemoryStorage::new());
    log.append(stream(1), &batch(0, 3, 100)).unwrap();
    log
}

#[test]
fn a_pause_of_any_length_neither_panics_nor_holds_up_the_append_or_a_close() {
    for delivery in BOTH {
        for (first, longest) in TIMES.into_iter().flat_map(|a| TIMES.map(|b| (a, b))) {
            let log = log();
            let hub = hub(&log);
            let options = SubscribeOptions::new().delivery(delivery).max_attempts(None);
            let options = options.initial_backoff(first).max_backoff(longest);
            let subscribed = hub.subscribe(stream(1), options, |_| Err("fails".into()));
            if first > longest {
                assert!(matches!(subscribed, Err(Error::OutOfRange { .. })), "{subscribed:?}");
                continue;
            }
            let id = subscribed.unwrap();
            let (_, told) = receive(&hub, stream(1), SubscribeOptions::new().delivery(delivery));
            for n in 0..3 {
                hub.append(stream(1), &batch(3 + n, 1, 20)).unwrap();
            }
            assert_eq!(take(&told, 3), [4, 5, 6], "pauses of {first:?} to {longest:?}");
            until_state(&hub, &id, SubscriptionState::Retrying);
            assert!(hub.status(&id).unwrap().last_error.is_some());
            in_time("close", move || hub.close());
        }
    }
}

#[test]
fn any_number_of_tries_and_any_batch_limit_is_refused_or_works() {
    let log = log();
    let hub = hub(&log);
    for delivery in BOTH {
        for records in [0, 1, usize::MAX] {
            for bytes in [0, 1, u64::MAX] {
                let options = from_start().delivery(delivery).max_batch_records(records);
                let options = options.max_batch_bytes(bytes).id("one");
                let pull =
                    PullOptions::new().start(SeqId(0)).max_batch_records(records).max_batch_bytes(bytes);
                if records == 0 || bytes == 0 {
                    let refused = hub.subscribe(stream(1), options, |_| Ok(()));
                    assert!(matches!(refused, Err(Error::OutOfRange { .. })), "{refused:?}");
                    assert!(matches!(hub.pull(stream(1), pull), Err(Error::OutOfRange { .. })));
                    continue;
                }
                let (id, told) = receive(&hub, stream(1), options);
                assert_eq!(take(&told, 3), [1, 2, 3]);
                hub.unsubscribe(&id);
                assert!(!hub.pull(stream(1), pull).unwrap().next_batch(None).unwrap().is_empty());
            }
        }
        for tries in [1, u32::MAX] {
            let options = from_start().delivery(delivery).max_attempts(tries).id("one");
            let id = hub.subscribe(stream(1), options, |_| Err("fails".into())).unwrap();
            let state = if tries == 1 { SubscriptionState::Stopped } else { SubscriptionState::Retrying };
            until_state(&hub, &id, state);
            hub.unsubscribe(&id);
        }
    }
}

#[test]
fn a_range_at_the_ends_of_the_numbers_is_refused_or_works() {
    let log = log();
    let hub = hub(&log);
    for number in [SeqId::MAX, SeqId(u64::MAX)] {
        let after = hub.subscribe(stream(1), SubscribeOptions::new().start(number), |_| Ok(()));
        assert!(matches!(after, Err(Error::NotCommitted { .. })), "{after:?}");
        let (id, told) = receive(&hub, stream(1), from_start().end(number));
        assert_eq!(take(&told, 3), [1, 2, 3]);
        until("it took them", || hub.status(&id).unwrap().lag_records == 0);
        assert_eq!(hub.lag_bytes(&id).unwrap(), Some(0));
        hub.deliver(stream(1), number);
        let mut pull = hub.pull(stream(1), PullOptions::new().start(SeqId(0)).end(number)).unwrap();
        assert_eq!(pull.next_batch(None).unwrap().len(), 3);
        assert!(pull.next_batch(Some(Duration::ZERO)).unwrap().is_empty() && !pull.is_finished());
    }
    let zero = hub.subscribe(stream(1), from_start().end(SeqId(0)), |_| Ok(()));
    assert!(matches!(zero, Err(Error::OutOfRange { .. })), "{zero:?}");
}

#[test]
fn a_wait_of_any_length_ends_with_the_record_it_waits_for() {
    for timeout in TIMES {
        let log = log();
        let hub = hub(&log);
        let mut pull = hub.pull(stream(1), PullOptions::new()).unwrap();
        if timeout < Duration::from_secs(1) {
            assert!(pull.next_batch(Some(timeout)).unwrap().is_empty());
        }
        let waits = std::thread::spawn(move || pull.next_batch(Some(timeout)).map(|batch| batch.len()));
        hub.append(stream(1), &batch(3, 1, 20)).unwrap();
        let taken = in_time("the pull", move || waits.join().unwrap().unwrap());
        assert!(taken == 1 || timeout < Duration::from_secs(1), "{timeout:?}: {taken}");
        hub.close();
    }
}

#[test]
fn the_numbers_of_a_hub_are_refused_or_work() {
    let log = log();
    for (threads, remembered, good) in [
        (0, 1, false),
        (1, 0, true),
        (1, 1, true),
        (65_536, 1 << 20, true),
        (65_537, 1, false),
        (usize::MAX, 1, false),
        (1, usize::MAX, false),
    ] {
        let options = HubOptions::new().max_threads(threads).max_terminated(remembered);
        let Ok(hub) = Hub::new(log.clone(), options) else {
            assert!(!good, "{threads} threads, {remembered} remembered");
            continue;
        };
        assert!(good, "{threads} threads, {remembered} remembered");
        let (_, told) = receive(&hub, stream(1), from_start());
        assert_eq!(take(&told, 3), [1, 2, 3]);
        in_time("close", move || hub.close());
    }
}

#[test]
fn the_numbers_of_an_append_are_refused_or_work() {
    let log = log();
    let hub = hub(&log);
    let one = batch(3, 1, 20);
    for next in [LogOffset(0), LogOffset(1), LogOffset(u64::MAX)] {
        let refused = hub.append_with(stream(1), &one, &AppendOptions::new().first_log_offset(next));
        assert!(matches!(refused, Err(Error::Conflict { .. })), "{refused:?}");
    }
    for (n, sequence) in [0, 1, u64::MAX].into_iter().enumerate() {
        let options = AppendOptions::new().producer(ProducerId::from_u128(n as u128), sequence);
        let first = hub.append_with(stream(1), &one, &options).unwrap();
        assert_eq!(hub.append_with(stream(1), &one, &options).unwrap(), first);
    }
}
