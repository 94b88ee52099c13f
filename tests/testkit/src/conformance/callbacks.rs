//! Unsubscribing, and reentrant calls or panics in callbacks, wakers and observers.

use std::future::Future as _;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::internal::{AppendOptions, CommitObserver};
use stratalog::{Delivery, SeqId, Start, StreamId, SubscribeOptions};

use super::TestResult;
use super::support::*;

pub(super) fn unsubscribe_ignores_unknown_id(ingest: &Client) -> TestResult {
    ingest.unsubscribe(&"unknown".into())?;
    let subscriber = ingest.subscriber(1, SubscribeOptions::new())?;
    ingest.unsubscribe(&subscriber.id)?;
    ingest.unsubscribe(&subscriber.id)?;
    Ok(())
}

pub(super) fn unsubscribe_stops_delivery(ingest: &Client) -> TestResult {
    check_unsubscribe_under_load(ingest, 4)
}

pub(super) fn unsubscribe_stops_delivery_exhaustive(ingest: &Client) -> TestResult {
    check_unsubscribe_under_load(ingest, 20)
}

fn check_unsubscribe_under_load(ingest: &Client, rounds: u64) -> TestResult {
    for round in 0..rounds {
        let mut subscriber = ingest.subscriber(1, SubscribeOptions::new().start(Start::Now))?;
        let producer = ingest.spawn_threads(1, |ingest, _| {
            (0..20).try_for_each(|n| ingest.submit_embedding(collection(1), &record(n)).map(drop))
        });
        if round % 2 == 0 {
            subscriber.take(1)?;
        }
        ingest.unsubscribe(&subscriber.id)?;
        subscriber.drain();
        producer.join()?.pop().unwrap_or(Ok(()))?;
        let mut sentinel = ingest.subscriber(1, SubscribeOptions::new().start(Start::Now))?;
        ingest.submit_embedding(collection(1), &record(99))?;
        sentinel.take(1)?;
        ingest.unsubscribe(&sentinel.id)?;
        assert_eq!(subscriber.drain(), []);
    }
    Ok(())
}

pub(super) fn unsubscribe_waits_for_running_callback(ingest: &Client) -> TestResult {
    let threaded = SubscribeOptions::new().delivery(Delivery::Threaded);
    let (mut subscriber, gate) = ingest.blocking_subscriber(threaded)?;
    let id = subscriber.id.clone();
    ingest.submit_embedding(collection(1), &record(0))?;
    subscriber.next_batch()?;
    let (tx, rx) = mpsc::channel();
    let unsubscriber = ingest.spawn_threads(1, move |ingest, _| {
        let result = ingest.unsubscribe(&id);
        let _ = tx.send(());
        result
    });
    let result = rx.recv_timeout(Duration::from_millis(50));
    assert!(result.is_err(), "unsubscribe returned while the callback was running");
    gate.send(())?;
    rx.recv_timeout(ingest.timeout).map_err(|_| "unsubscribe did not return after the call")?;
    unsubscriber.join()?.pop().unwrap_or(Ok(()))?;
    ingest.submit_embedding(collection(1), &record(1))?;
    assert_eq!(subscriber.drain(), []);
    Ok(())
}

/// Checks that a callback that unsubscribes itself is never called again.
fn check_unsubscribe_from_callback(ingest: &Client, delivery: Delivery) -> TestResult {
    // The ID is not known until `subscribe` returns.
    let id_cell = Arc::new(OnceLock::new());
    let callback_id = Arc::clone(&id_cell);
    let client = ingest.clone();
    let options = SubscribeOptions::new().delivery(delivery).max_batch_records(1);
    let mut subscriber = ingest.subscriber_with(1, options, move |_| {
        let id = callback_id.get().ok_or("called before anything was submitted")?;
        Ok(client.unsubscribe(id)?)
    })?;
    let _ = id_cell.set(subscriber.id.clone());
    let assigned = ingest.submit(1, 0..3)?;
    assert_eq!(seq_ids(&subscriber.take(1)?), assigned[..1], "{delivery:?}");
    ingest.wait_for_status(&subscriber.id, |status| status.is_none())?;
    let mut sentinel = ingest.subscriber(1, SubscribeOptions::new().start(Start::Now))?;
    ingest.submit_embedding(collection(1), &record(3))?;
    sentinel.take(1)?;
    assert_eq!(subscriber.drain(), [], "{delivery:?}");
    Ok(())
}

pub(super) fn callback_can_unsubscribe_itself(ingest: &Client) -> TestResult {
    check_unsubscribe_from_callback(ingest, Delivery::Threaded)
}

/// Checks that a callback can submit to both its own collection and another one.
fn check_submit_from_callback(ingest: &Client, delivery: Delivery) -> TestResult {
    let client = ingest.clone();
    let options = SubscribeOptions::new().delivery(delivery);
    let mut subscriber = ingest.subscriber_with(1, options.clone(), move |records| {
        for offset in records.iter().map(|entry| entry.log_offset.0).filter(|offset| *offset < 10) {
            client.submit_embedding(collection(1), &record(offset + 1))?;
            client.submit_embedding(collection(2), &record(offset))?;
        }
        Ok(())
    })?;
    let mut other = ingest.subscriber(2, options)?;
    ingest.submit_embedding(collection(1), &record(1))?;
    let expected: Vec<_> = (1..=10).map(|n| format!("id {n}")).collect();
    let actual = subscriber.take(10)?;
    let mut offsets: Vec<_> = actual.iter().map(|r| r.log_offset.0).collect();
    // Batches are reported when their callback returns, so nested calls could appear out of order.
    offsets.sort_unstable();
    assert_eq!(offsets, (1..=10).collect::<Vec<_>>(), "{delivery:?}");
    assert_eq!(ids(&other.take(9)?), expected[..9], "{delivery:?}");
    Ok(())
}

pub(super) fn callback_can_submit(ingest: &Client) -> TestResult {
    check_submit_from_callback(ingest, Delivery::Threaded)
}

pub(super) fn inline_callback_can_submit(ingest: &Client) -> TestResult {
    check_submit_from_callback(ingest, Delivery::Inline)
}

pub(super) fn inline_callback_can_unsubscribe_itself(ingest: &Client) -> TestResult {
    check_unsubscribe_from_callback(ingest, Delivery::Inline)
}

pub(super) fn callback_can_subscribe(ingest: &Client) -> TestResult {
    for delivery in [Delivery::Threaded, Delivery::Inline] {
        ingest.submit(1, 0..3)?;
        let client = ingest.clone();
        let (tx, rx) = mpsc::channel();
        let options = SubscribeOptions::new().start(Start::Now).delivery(delivery);
        let mut inner_options = Some(options.clone().start(SeqId(0)));
        let outer = ingest.subscriber_with(1, options, move |_| {
            let Some(options) = inner_options.take() else { return Ok(()) };
            let _ = tx.send(client.subscriber(1, options)?);
            Ok(())
        })?;
        ingest.submit_embedding(collection(1), &record(3))?;
        let mut subscriber = rx.recv_timeout(ingest.timeout)?;
        let expected = seq_ids(&ingest.read(1)?);
        assert_eq!(seq_ids(&subscriber.take(expected.len())?), expected, "{delivery:?}");
        ingest.unsubscribe(&outer.id)?;
    }
    Ok(())
}

pub(super) fn callback_can_advance_cursor(ingest: &Client) -> TestResult {
    for (delivery, name) in [(Delivery::Threaded, "threaded"), (Delivery::Inline, "inline")] {
        let client = ingest.clone();
        let options = SubscribeOptions::new().start(Start::Now).delivery(delivery);
        let mut subscriber = ingest.subscriber_with(1, options, move |records| {
            if let Some(last) = records.last() {
                client.advance_cursor(collection(1), name, last.seq_id)?;
            }
            Ok(())
        })?;
        let assigned = ingest.submit(1, 0..5)?;
        subscriber.take(5)?;
        let actual = ingest.cursor(1, name)?.map(|(seq_id, _)| seq_id);
        assert_eq!(actual, assigned.last().copied(), "{delivery:?}");
    }
    Ok(())
}

/// The maximum number of submits to try in order to find one that is still pending when polled.
const MAX_ATTEMPTS: usize = 10_000;

type Task = Box<dyn FnOnce() + Send>;

struct TaskWaker(Mutex<Option<Task>>);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let task = self.0.lock().take();
        task.into_iter().for_each(|task| task());
    }
}

/// Runs `task` inside the waker of a submit to collection 1, and returns its result.
fn run_in_waker<T: Send + 'static>(
    ingest: &Client,
    task: impl FnOnce(&Client) -> T + Send + 'static,
) -> TestResult<T> {
    let (tx, rx) = mpsc::channel();
    let client = ingest.clone();
    let task: Task = Box::new(move || drop(tx.send(task(&client))));
    let waker = Waker::from(Arc::new(TaskWaker(Mutex::new(Some(task)))));
    for _ in 0..MAX_ATTEMPTS {
        let mut pending = ingest.submit_async(collection(1), &[record(0)], &AppendOptions::default())?;
        if Pin::new(&mut pending).poll(&mut Context::from_waker(&waker)).is_pending() {
            return Ok(rx
                .recv_timeout(ingest.timeout)
                .map_err(|error| format!("the waker failed: {error}"))?);
        }
    }
    Err("every submit completed before it was polled".into())
}

/// A backend may refuse the submit, but it must not deadlock or store a batch that it refused.
pub(super) fn submit_in_waker_returns(ingest: &Client) -> TestResult {
    let result = run_in_waker(ingest, |ingest| ingest.submit_embedding(collection(2), &record(1)))?;
    let next = ingest.submit_async(collection(2), &[record(2)], &AppendOptions::default())?.wait()?;
    assert_eq!(next.first_log_offset.0, if result.is_ok() { 2 } else { 1 });
    Ok(())
}

pub(super) fn waker_gets_an_error_instead_of_waiting(ingest: &Client) -> TestResult {
    let last = ingest.submit_embedding(collection(2), &record(0))?;
    let mut pull = ingest.collection(collection(2)).pull(last)?;
    let results = run_in_waker(ingest, move |ingest| {
        let target = ingest.collection(collection(2));
        // Whether these have to wait depends on the backend.
        let _ = target.stats();
        let _ = ingest.collection(collection(3)).submit([record(1)]).and_then(|pending| pending.wait());
        [
            target.append([record(1)]).map(drop),
            target.cursor("c").advance(last).map(drop),
            target.set_attribute("key", "value"),
            target.delete(),
            pull.next_batch(None).map(drop),
        ]
    })?;
    for result in results {
        assert_err!(result, error if error.kind() == stratalog::ErrorKind::InvalidArgument);
    }
    assert_eq!(seq_ids(&ingest.read(2)?), [last]);
    assert_eq!(ingest.cursor(2, "c")?, None);
    Ok(())
}

pub(super) fn waker_can_drop_a_consumer_of_all_collections(ingest: &Client) -> TestResult {
    (2..20).try_for_each(|n| ingest.fill(n, 1).map(drop))?;
    let all = ingest.subscribe_all(stratalog::Start::cursor("c"), |_, _| Ok(()))?;
    run_in_waker(ingest, move |_| drop(all))?;
    crate::wait_until("its subscriptions end", || ingest.status().unwrap().subscriptions.is_empty());
    Ok(())
}

pub(super) fn waker_can_unsubscribe_while_callback_submits(ingest: &Client) -> TestResult {
    let client = ingest.clone();
    let (tx, rx) = mpsc::channel();
    let (resume_tx, resume_rx) = mpsc::channel();
    let options = SubscribeOptions::new().delivery(Delivery::Threaded);
    let mut subscriber = ingest.subscriber_with(2, options, move |_| {
        tx.send(())?;
        resume_rx.recv()?;
        (0..3).try_for_each(|n| client.submit_embedding(collection(1), &record(n)).map(drop))?;
        Ok(())
    })?;
    ingest.submit_embedding(collection(2), &record(0))?;
    rx.recv_timeout(ingest.timeout)?;
    let id = subscriber.id.clone();
    run_in_waker(ingest, move |ingest| {
        let _ = resume_tx.send(());
        ingest.unsubscribe(&id)
    })??;
    assert_eq!(subscriber.next_batch()?.len(), 1);
    Ok(())
}

pub(super) fn close_in_waker_returns(ingest: &Client) -> TestResult {
    let result = run_in_waker(ingest, |ingest| ingest.close())?;
    assert_eq!(ingest.status().is_err(), result.is_ok());
    Ok(())
}

pub(super) fn panicking_waker_does_not_block_submits(ingest: &Client) -> TestResult {
    let result = run_in_waker(ingest, |_| -> () { resume_unwind(Box::new("injected panic")) });
    assert!(result.is_err());
    let next = ingest.submit_embedding(collection(1), &record(1))?;
    assert!(next > ingest.read(1)?[0].seq_id, "{next:?}");
    Ok(())
}

/// Reports each commit, then panics.
struct PanickingObserver(mpsc::Sender<StreamId>);

impl CommitObserver for PanickingObserver {
    fn committed(&self, stream: StreamId) {
        let _ = self.0.send(stream);
        resume_unwind(Box::new("injected panic"));
    }

    fn log_advanced(&self) {}

    fn closed(&self) {
        resume_unwind(Box::new("injected panic"));
    }
}

pub(super) fn panicking_observer_is_isolated(ingest: &Client) -> TestResult {
    let (tx, rx) = mpsc::channel();
    let observers =
        [mpsc::channel().0, tx].map(|tx| Arc::new(PanickingObserver(tx)) as Arc<dyn CommitObserver>);
    observers.iter().try_for_each(|observer| ingest.admin().observe(Arc::downgrade(observer)))?;
    for n in 1..=2 {
        let mut subscriber = ingest.subscriber(n, SubscribeOptions::new().start(Start::Now))?;
        ingest.submit(n, 0..3)?;
        subscriber.take(3)?;
        while rx.recv_timeout(ingest.timeout)? != collection(n) {}
    }
    Ok(ingest.close()?)
}
