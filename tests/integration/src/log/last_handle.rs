//! The last handle may go anywhere, also in a waker that the log's own thread calls.

use std::future::Future;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use parking_lot::{Condvar, Mutex};
use stratalog::Log;
use stratalog::storage::MemoryStorage;
use testkit::wrapped::Gate;
use testkit::{LONG, all, batch, buffered, open, stream};

/// A log whose writes stop at the gate while that is shut.
fn open_gated(storage: &MemoryStorage, gate: &Gate) -> Log {
    let storage = gate.before_writes(storage);
    buffered().open_storage(storage).unwrap()
}

#[derive(Default)]
struct Drops {
    held: Mutex<Option<Log>>,
    gone: (Mutex<bool>, Condvar),
}

impl Wake for Drops {
    fn wake(self: Arc<Self>) {
        // What an executor that runs the rest of the task at once would do.
        let held = self.held.lock().take();
        drop(held);
        *self.gone.0.lock() = true;
        self.gone.1.notify_all();
    }
}

#[test]
fn the_last_handle_dropped_by_a_waker_closes_the_log_cleanly() {
    let (storage, gate) = (MemoryStorage::new(), Gate::default());
    let log = open_gated(&storage, &gate);
    gate.shut();
    let drops = Arc::new(Drops::default());
    let mut pending = Box::pin(log.submit(stream(1), &batch(0, 3, 100)).unwrap());
    *drops.held.lock() = Some(log);
    let waker = Waker::from(Arc::clone(&drops));
    assert!(pending.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    gate.open();
    let mut gone = drops.gone.0.lock();
    while !*gone {
        let timed_out = drops.gone.1.wait_for(&mut gone, LONG).timed_out();
        assert!(!timed_out, "the waker never returned");
    }
    drop(gone);
    drop(pending);
    let again = open(&buffered(), &storage);
    assert!(again.recovery().clean, "{:?}", again.recovery());
    assert_eq!(all(&again).len(), 3);
}

struct Closes {
    log: Log,
    /// Says that another thread closes the log and waits for this one.
    others: Mutex<std::sync::mpsc::Receiver<()>>,
}

impl Wake for Closes {
    fn wake(self: Arc<Self>) {
        self.others.lock().recv().unwrap();
        self.log.close().unwrap();
    }
}

#[test]
fn a_waker_may_close_the_log_that_another_thread_is_closing() {
    let gate = Gate::default();
    let log = open_gated(&MemoryStorage::new(), &gate);
    gate.shut();
    let (closing, others) = std::sync::mpsc::channel();
    let waker = Waker::from(Arc::new(Closes { log: log.clone(), others: Mutex::new(others) }));
    let mut pending = Box::pin(log.submit(stream(1), &batch(0, 3, 100)).unwrap());
    assert!(pending.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    gate.open();
    let (told, closed) = std::sync::mpsc::channel();
    let closer = log.clone();
    std::thread::spawn(move || told.send(closer.close()));
    // It refuses appends before it waits for the log's threads.
    while log.submit(stream(1), &batch(0, 1, 1)).is_ok() {
        std::thread::yield_now();
    }
    closing.send(()).unwrap();
    closed.recv_timeout(LONG).expect("it hangs").unwrap();
}
