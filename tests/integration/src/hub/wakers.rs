//! Wakers can call into the hub without deadlocking on a running callback.

use std::panic::panic_any;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Wake, Waker};

use stratalog::storage::MemoryStorage;
use stratalog::{Delivery, Log, Maintenance, PullOptions, Record, Start, SubscribeOptions, Subscription};
use testkit::pull::next_batch;
use testkit::wrapped::Gate;
use testkit::{TIMEOUT, batch, small_options, stream};

type Call = Box<dyn FnOnce() + Send>;

/// Runs a closure when woken, like an executor that polls its tasks inline.
struct InlineWaker(Mutex<Option<Call>>);

impl Wake for InlineWaker {
    fn wake(self: Arc<Self>) {
        let call = self.0.lock().unwrap().take();
        call.into_iter().for_each(|call| call());
    }
}

fn waker(call: impl FnOnce() + Send + 'static) -> Waker {
    Waker::from(Arc::new(InlineWaker(Mutex::new(Some(Box::new(call))))))
}

/// Returns a log whose writes block while the gate is closed.
fn gated_log(maintenance: Maintenance) -> (Log, Gate) {
    let gate = Gate::default();
    let storage = gate.before("write", &MemoryStorage::new());
    let log = small_options().maintenance(maintenance).open_storage(storage).unwrap();
    log.stream(stream(3)).append(batch(0, 1, 20)).unwrap();
    (log, gate)
}

/// Asserts that `call` returns when invoked from a waker while a callback is blocked.
fn assert_returns_in_waker(call: fn(Log, Subscription)) {
    for wake_pull in [false, true] {
        let (log, gate) = gated_log(Maintenance::Threads);
        let (entered_tx, entered_rx) = mpsc::channel();
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let consume = move |_: &[Record]| {
            entered_tx.send(())?;
            release_rx.recv()?;
            Ok(())
        };
        let subscription = log
            .stream(stream(1))
            .subscribe(SubscribeOptions::new().start(Start::Now).delivery(Delivery::Threaded), consume)
            .unwrap();
        log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
        entered_rx.recv_timeout(TIMEOUT).unwrap();
        let mut pull = log.stream(stream(2)).pull(PullOptions::new().start(Start::Now)).unwrap();
        let (tx, rx) = mpsc::channel();
        let handle = log.clone();
        let waker = waker(move || {
            call(handle, subscription);
            tx.send(()).unwrap();
        });
        let mut context = Context::from_waker(&waker);
        let mut next = Box::pin(next_batch(&mut pull));
        gate.close();
        let mut pending = Box::pin(log.stream(stream(2)).submit(batch(1, 1, 20)).unwrap());
        if wake_pull {
            assert!(next.as_mut().poll(&mut context).is_pending());
        } else {
            assert!(pending.as_mut().poll(&mut context).is_pending());
        }
        gate.open();
        rx.recv_timeout(TIMEOUT).unwrap_or_else(|_| panic!("the waker deadlocked, wake_pull: {wake_pull}"));
        drop(release_tx);
    }
}

#[test]
fn waker_cannot_close_log() {
    assert_returns_in_waker(|log, _subscription| assert!(log.close().is_err()));
}

#[test]
fn waker_can_unsubscribe() {
    assert_returns_in_waker(|_, subscription| drop(subscription));
}

struct PanicOnDrop;

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        panic!("panic in destructor");
    }
}

#[test]
fn panicking_payload_destructor_does_not_fail_append() {
    let (log, _gate) = gated_log(Maintenance::Caller);
    let mut pull = log.stream(stream(1)).pull(PullOptions::new()).unwrap();
    let mut next = Box::pin(next_batch(&mut pull));
    let waker = waker(|| panic_any(PanicOnDrop));
    assert!(next.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    log.stream(stream(1)).append(batch(0, 1, 20)).unwrap();
    assert_eq!(pollster::block_on(next).unwrap().len(), 1);
}
