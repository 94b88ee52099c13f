//! Blocking and async pull consumers.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use stratalog::{Error, PullOptions, SeqId, Start};
use testkit::pull::next_batch;
use testkit::{batch, stream, wait_until};

use super::{memory_log, seq_ids, with_timeout};

const FROM_START: Start = Start::After(SeqId(0));

/// A waker that counts its wakeups.
#[derive(Default)]
struct CountingWaker(AtomicU64);

impl Wake for CountingWaker {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn returns_backlog_then_new_records() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 10, 20)).unwrap();
    let mut pull =
        log.stream(stream(1)).pull(PullOptions::new().start(FROM_START).max_batch_records(4)).unwrap();
    let mut seen = Vec::new();
    for _ in 0..3 {
        seen.push(seq_ids(&pull.next_batch(None).unwrap()));
    }
    assert_eq!(seen, [vec![1, 2, 3, 4], vec![5, 6, 7, 8], vec![9, 10]]);
    assert!(pull.next_batch(Some(Duration::ZERO)).unwrap().is_empty());
    assert_eq!(pull.seq_id(), SeqId(10));
    let producer = log.clone();
    let waiter = thread::spawn(move || seq_ids(&pull.next_batch(None).unwrap()));
    producer.stream(stream(1)).append(batch(10, 1, 20)).unwrap();
    assert_eq!(waiter.join().unwrap(), [11]);
}

#[test]
fn timeout_returns_empty_batch() {
    let log = memory_log();
    let mut pull = log.stream(stream(1)).pull(PullOptions::new()).unwrap();
    let start = Instant::now();
    assert!(pull.next_batch(Some(Duration::from_millis(30))).unwrap().is_empty());
    assert!(start.elapsed() >= Duration::from_millis(30));
    assert!(!pull.is_finished());
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    assert_eq!(seq_ids(&pull.next_batch(Some(Duration::from_millis(30))).unwrap()), [1]);
}

#[test]
fn finishes_at_end_of_range() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 5, 20)).unwrap();
    let mut pull =
        log.stream(stream(1)).pull(PullOptions::new().start(Start::After(SeqId(1))).end(SeqId(3))).unwrap();
    assert_eq!(seq_ids(&pull.next_batch(None).unwrap()), [2, 3]);
    assert!(pull.is_finished());
    assert!(pull.next_batch(None).unwrap().is_empty());
}

#[test]
fn idle_pulls_ignore_other_streams() {
    let log = memory_log();
    let count = Arc::new(CountingWaker::default());
    let waker = Waker::from(Arc::clone(&count));
    let mut context = Context::from_waker(&waker);
    let mut pulls: Vec<_> =
        (0..1_000).map(|n| log.stream(stream(10 + n)).pull(PullOptions::new()).unwrap()).collect();
    let mut waiters: Vec<_> = pulls.iter_mut().map(|pull| Box::pin(next_batch(pull))).collect();
    assert!(waiters.iter_mut().all(|next| next.as_mut().poll(&mut context).is_pending()));
    for n in 0..1_000 {
        log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
    }
    assert_eq!(count.0.load(Ordering::SeqCst), 0);
    log.stream(stream(500)).append(batch(0, 1, 20)).unwrap();
    wait_until("one pull is woken", || count.0.load(Ordering::SeqCst) == 1);
}

#[test]
fn readable_is_cancel_safe() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 2, 20)).unwrap();
    let mut pull = log.stream(stream(1)).pull(PullOptions::new().start(Start::Now)).unwrap();
    for n in 0..10 {
        let count = Arc::new(CountingWaker::default());
        let waker = Waker::from(Arc::clone(&count));
        {
            let mut next = pin!(next_batch(&mut pull));
            assert!(next.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            if n % 2 == 0 {
                log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
                wait_until("the pull is woken", || count.0.load(Ordering::SeqCst) > 0);
            }
        }
        if n % 2 == 0 {
            assert_eq!(seq_ids(&pollster::block_on(next_batch(&mut pull)).unwrap()), [3 + n / 2]);
        }
        drop(waker);
        assert_eq!(Arc::strong_count(&count), 1, "the waker was leaked");
    }
}

#[test]
fn waker_panic_is_contained() {
    struct PanickingWaker;
    impl Wake for PanickingWaker {
        fn wake(self: Arc<Self>) {
            std::panic::resume_unwind(Box::new("panic in waker"));
        }
    }
    let log = memory_log();
    let mut pull = log.stream(stream(1)).pull(PullOptions::new()).unwrap();
    let waker = Waker::from(Arc::new(PanickingWaker));
    let mut next = Box::pin(next_batch(&mut pull));
    assert!(next.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    log.stream(stream(1)).append(batch(1, 1, 20)).unwrap();
    assert_eq!(seq_ids(&pollster::block_on(next).unwrap()), [1, 2]);
}

#[test]
fn concurrent_async_pulls_see_no_gaps() {
    let log = memory_log();
    let consumers: Vec<_> = (0..4)
        .map(|_| {
            let mut pull = log.stream(stream(1)).pull(PullOptions::new().end(SeqId(4_000))).unwrap();
            thread::spawn(move || {
                let mut seen = Vec::new();
                while !pull.is_finished() {
                    seen.extend(seq_ids(&pollster::block_on(next_batch(&mut pull)).unwrap()));
                }
                seen
            })
        })
        .collect();
    let producers: Vec<_> = (0..4)
        .map(|_| {
            let log = log.clone();
            thread::spawn(move || {
                for n in 0..1_000 {
                    log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
                }
            })
        })
        .collect();
    producers.into_iter().for_each(|producer| producer.join().unwrap());
    for pull in consumers {
        let seen = with_timeout(move || pull.join().unwrap());
        assert_eq!(seen, (1..=4_000).collect::<Vec<_>>());
    }
}

#[test]
fn closing_log_wakes_pulls() {
    let log = memory_log();
    let mut blocking_pull = log.stream(stream(1)).pull(PullOptions::new()).unwrap();
    let mut async_pull = log.stream(stream(1)).pull(PullOptions::new()).unwrap();
    let blocked = thread::spawn(move || blocking_pull.next_batch(None));
    let pending = thread::spawn(move || pollster::block_on(next_batch(&mut async_pull)));
    thread::sleep(Duration::from_millis(20));
    log.close().unwrap();
    for waiter in [blocked, pending] {
        let outcome = with_timeout(move || waiter.join().unwrap());
        assert!(matches!(outcome, Err(Error::Closed)), "{outcome:?}");
    }
}
