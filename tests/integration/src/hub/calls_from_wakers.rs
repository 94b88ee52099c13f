//! A waker may close the hub and end subscriptions: it never waits for a callback, which may wait for its thread.

use std::future::Future;
use std::panic::panic_any;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};

use crate::hub::verbs::hub;
use stratalog::storage::MemoryStorage;
use stratalog::{Delivery, Hub, Log, Maintenance, PullOptions, Start, SubscribeOptions, SubscriptionId};
use testkit::wrapped::Gate;
use testkit::{LONG, batch, small, stream};

type Call = Box<dyn FnOnce() + Send>;

/// As an executor that runs the rest of the task at once.
struct Calls(Mutex<Option<Call>>);

impl Wake for Calls {
    fn wake(self: Arc<Self>) {
        let call = self.0.lock().unwrap().take();
        call.into_iter().for_each(|call| call());
    }
}

fn waker(call: impl FnOnce() + Send + 'static) -> Waker {
    Waker::from(Arc::new(Calls(Mutex::new(Some(Box::new(call))))))
}

/// Its writes wait while the gate is shut.
fn gated(maintenance: Maintenance) -> (Log, Gate) {
    let gate = Gate::default();
    let storage = gate.before_writes(&MemoryStorage::new());
    let log = small().maintenance(maintenance).open_storage(storage).unwrap();
    log.append(stream(3), &batch(0, 1, 20)).unwrap();
    (log, gate)
}

/// The call is made by a waker while a callback waits for that waker to return.
fn returns_in_a_waker(delivery: Delivery, call: fn(Hub, &SubscriptionId)) {
    for of_a_pull in [false, true] {
        let (log, gate) = gated(Maintenance::Threads);
        let hub = hub(&log);
        let (entered, inside) = channel();
        let (go, wait) = channel::<()>();
        let consume = move |_: &[stratalog::Record]| {
            entered.send(())?;
            wait.recv()?;
            Ok(())
        };
        let id = hub.subscribe(stream(1), SubscribeOptions::new().delivery(delivery), consume).unwrap();
        log.append(stream(1), &batch(0, 1, 20)).unwrap();
        inside.recv_timeout(LONG).unwrap();
        let mut pull = hub.pull(stream(2), PullOptions::new()).unwrap();
        let (tell, told) = channel();
        let waker = waker(move || {
            call(hub, &id);
            tell.send(()).unwrap();
        });
        let mut context = Context::from_waker(&waker);
        let mut next = Box::pin(pull.next_batch_async());
        gate.shut();
        let mut pending = Box::pin(log.submit(stream(2), &batch(1, 1, 20)).unwrap());
        if of_a_pull {
            assert!(next.as_mut().poll(&mut context).is_pending());
        } else {
            assert!(pending.as_mut().poll(&mut context).is_pending());
        }
        gate.open();
        told.recv_timeout(LONG).unwrap_or_else(|_| panic!("it hangs, of a pull: {of_a_pull}"));
        drop(go);
    }
}

#[test]
fn a_waker_may_close_the_hub() {
    returns_in_a_waker(Delivery::Threaded, |hub, _| hub.close());
}

#[test]
fn a_waker_may_drop_the_last_handle() {
    returns_in_a_waker(Delivery::Threaded, |hub, _| drop(hub));
}

#[test]
fn a_waker_may_unsubscribe() {
    returns_in_a_waker(Delivery::Threaded, |hub, id| hub.unsubscribe(id));
}

#[test]
fn a_waker_may_append_to_a_stream_that_is_delivered_inline() {
    returns_in_a_waker(Delivery::Inline, |hub, _| {
        hub.append(stream(1), &batch(1, 1, 20)).unwrap();
    });
}

/// The subscription counts as running on the thread that makes its cursor.
#[test]
fn a_waker_may_close_the_hub_from_a_subscribe() {
    let (log, gate) = gated(Maintenance::Caller);
    let hub = hub(&log);
    gate.shut();
    let subscribing = hub.clone();
    let options = SubscribeOptions::new().start(Start::cursor("new"));
    std::thread::spawn(move || subscribing.subscribe(stream(1), options, |_| Ok(())));
    gate.wait_for_one();
    let (tell, told) = channel();
    let waker = waker(move || {
        hub.close();
        tell.send(()).unwrap();
    });
    // The thread at the gate leads this one, too.
    let mut pending = Box::pin(log.submit(stream(2), &batch(1, 1, 20)).unwrap());
    assert!(pending.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    gate.open();
    told.recv_timeout(LONG).unwrap_or_else(|_| panic!("it hangs"));
}

struct PanicsAgain;

impl Drop for PanicsAgain {
    fn drop(&mut self) {
        panic!("once more");
    }
}

#[test]
fn a_waker_that_panics_with_what_panics_when_dropped_harms_no_append() {
    let (log, _gate) = gated(Maintenance::Caller);
    let hub = hub(&log);
    let mut pull = hub.pull(stream(1), PullOptions::new()).unwrap();
    let mut next = Box::pin(pull.next_batch_async());
    let waker = waker(|| panic_any(PanicsAgain));
    assert!(next.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    log.append(stream(1), &batch(0, 1, 20)).unwrap();
    assert_eq!(pollster::block_on(next).unwrap().len(), 1);
}
