//! Tests that a waker cannot deadlock the log, whichever thread or operation wakes it.

use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;
use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, LogOffset, PendingAppend, Result, SeqId};
use testkit::wrapped::Gate;
use testkit::{
    TIMEOUT, batch, buffered_options, manual_options, open, read_all, small_options, spawn_with, stream,
};

struct FnWaker<F>(F);

impl<F: Fn()> Wake for FnWaker<F> {
    fn wake(self: Arc<Self>) {
        (self.0)();
    }
}

/// Polls `pending` once with a waker that runs `callback`, like an executor that resumes tasks inline.
pub(super) fn on_wake(pending: &mut PendingAppend, callback: impl Fn() + Send + Sync + 'static) {
    let waker = Waker::from(Arc::new(FnWaker(callback)));
    assert!(Pin::new(pending).poll(&mut Context::from_waker(&waker)).is_pending());
}

fn is_refused<T>(result: Result<T>) -> bool {
    matches!(result, Err(Error::Invalid(message)) if message.contains("waker"))
}

/// The waker runs on the thread that called `commit`, which may hold any of the log's locks.
fn wake_from(commit: fn(&Log) -> Result<()>) {
    let gate = Gate::default();
    let storage = gate.before("write", &MemoryStorage::new());
    // Without background threads, only `commit` can commit the batches.
    let log = manual_options().open_storage(storage).unwrap();
    log.stream(stream(1)).append(batch(0, 3, 100)).unwrap();
    let _staged = log.stream(stream(1)).submit(batch(3, 1, 100)).unwrap();
    gate.close();
    let committer = spawn_with(&log, commit);
    gate.wait_until_blocked();
    // The blocked thread also becomes the leader for this batch.
    let mut pending = log.stream(stream(1)).submit(batch(4, 1, 100)).unwrap();
    let waker_log = log.clone();
    let (tx, rx) = mpsc::channel();
    on_wake(&mut pending, move || {
        let log = &waker_log;
        let refused = [
            is_refused(log.stream(stream(1)).append(batch(5, 1, 100))),
            is_refused(log.stream(stream(1)).submit(batch(5, 1, 100))),
            is_refused(log.stream(stream(1)).cursor("waker").advance(SeqId(2))),
            is_refused(log.stream(stream(1)).purge(SeqId(1))),
            is_refused(log.checkpoint()),
            is_refused(log.sync()),
            is_refused(log.close()),
        ];
        tx.send((refused, log.record(SeqId(4)).unwrap().is_some())).unwrap();
    });
    gate.open();
    let (refused, can_read) = rx.recv_timeout(TIMEOUT).unwrap();
    assert_eq!((refused, can_read), ([true; 7], true));
    committer.join().unwrap().unwrap();
    assert_eq!(log.stream(stream(1)).append(batch(5, 1, 100)).unwrap().first_log_offset, LogOffset(6));
}

#[test]
fn waker_can_read_but_not_write() {
    wake_from(Log::checkpoint);
    wake_from(Log::run_maintenance);
    wake_from(|log| log.stream(stream(1)).purge(SeqId(1)).map(drop));
    wake_from(|log| log.stream(stream(1)).cursor("c").advance(SeqId(1)).map(drop));
    wake_from(|log| log.stream(stream(2)).append(batch(9, 1, 100)).map(drop));
}

/// The committer is busy running the waker, so it cannot commit the batch that the waker waits for.
#[test]
fn waker_can_wait_for_submitted_batch() {
    let gate = Gate::default();
    let log = small_options().open_storage(gate.before("write", &MemoryStorage::new())).unwrap();
    gate.close();
    let mut first = log.stream(stream(1)).submit(batch(0, 1, 100)).unwrap();
    gate.wait_until_blocked();
    let second = Mutex::new(Some(log.stream(stream(1)).submit(batch(1, 1, 100)).unwrap()));
    let (tx, rx) = mpsc::channel();
    on_wake(&mut first, move || tx.send(second.lock().take().unwrap().wait()).unwrap());
    gate.open();
    assert_eq!(rx.recv_timeout(TIMEOUT).unwrap().unwrap().first_log_offset, LogOffset(2));
}

#[test]
fn waker_can_drop_last_handle() {
    let storage = MemoryStorage::new();
    let gate = Gate::default();
    let log = buffered_options().open_storage(gate.before("write", &storage)).unwrap();
    gate.close();
    let mut pending = log.stream(stream(1)).submit(batch(0, 3, 100)).unwrap();
    let slot = Mutex::new(Some(log));
    let (tx, rx) = mpsc::channel();
    on_wake(&mut pending, move || {
        drop(slot.lock().take());
        tx.send(()).unwrap();
    });
    gate.open();
    rx.recv_timeout(TIMEOUT).unwrap();
    drop(pending);
    let reopened = open(&buffered_options(), &storage);
    assert!(reopened.recovery().clean, "{:?}", reopened.recovery());
    assert_eq!(read_all(&reopened).len(), 3);
}
