//! Tests that a waker can call or drop the log, whichever thread or operation wakes it.

use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::storage::MemoryStorage;
use stratalog::{Log, PendingAppend, Result, SeqId};
use testkit::wrapped::Gate;
use testkit::{
    TIMEOUT, batch, buffered_options, manual_options, open, read_all, small_options, spawn_with, stream,
    with_timeout,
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

fn reenter_from(commit: impl Fn(&Log) -> Result<()> + Send + 'static) {
    let gate = Gate::default();
    let storage = gate.before("write", &MemoryStorage::new());
    // Without background threads, only `commit` can commit the batches.
    let log = manual_options().open_storage(storage).unwrap();
    log.append(stream(1), &batch(0, 3, 100)).unwrap();
    let _staged = log.submit(stream(1), &batch(3, 1, 100)).unwrap();
    gate.close();
    spawn_with(&log, commit);
    gate.wait_until_blocked();
    // The blocked thread also becomes the leader for this batch.
    let mut pending = log.submit(stream(1), &batch(4, 1, 100)).unwrap();
    let (waker_log, (tx, rx)) = (log.clone(), mpsc::channel());
    let reenter = move || {
        waker_log.checkpoint()?;
        waker_log.purge(stream(1), SeqId(1))?;
        waker_log.advance_cursor(stream(1), "waker", SeqId(2))?;
        waker_log.close()
    };
    on_wake(&mut pending, move || tx.send(reenter()).unwrap());
    gate.open();
    rx.recv_timeout(TIMEOUT).unwrap().unwrap();
}

#[test]
fn waker_can_reenter_from_checkpoint() {
    reenter_from(Log::checkpoint);
}

#[test]
fn waker_can_reenter_from_purge() {
    reenter_from(|log| log.purge(stream(1), SeqId(1)).map(|_| ()));
}

#[test]
fn waker_can_reenter_from_advance_cursor() {
    reenter_from(|log| log.advance_cursor(stream(1), "c", SeqId(1)).map(|_| ()));
}

#[test]
fn waker_can_reenter_from_maintenance() {
    reenter_from(Log::run_maintenance);
}

#[test]
fn waker_can_reenter_from_append() {
    reenter_from(|log| log.append(stream(2), &batch(9, 1, 100)).map(|_| ()));
}

/// Runs `call` in a waker while another thread leads a group. The committer thread is busy running the waker,
/// so it cannot commit the next group.
fn reenter_during_commit(call: fn(&Log) -> Result<()>) {
    let gate = Gate::default();
    let storage = gate.before("write", &MemoryStorage::new());
    let log = small_options().open_storage(storage).unwrap();
    log.append(stream(1), &batch(0, 1, 100)).unwrap();
    let (tx, rx) = mpsc::channel();
    let (waker_gate, waker_log) = (gate.clone(), log.clone());
    gate.close();
    let mut pending = log.submit(stream(1), &batch(4, 1, 100)).unwrap();
    on_wake(&mut pending, move || {
        waker_gate.close();
        spawn_with(&waker_log, |log| log.append(stream(2), &batch(9, 1, 100)));
        waker_gate.wait_until_blocked();
        spawn_with(&waker_gate, |gate| {
            thread::sleep(Duration::from_millis(50));
            gate.open();
        });
        tx.send(call(&waker_log)).unwrap();
    });
    gate.open();
    rx.recv_timeout(TIMEOUT).unwrap().unwrap();
}

#[test]
fn waker_can_close_during_commit() {
    reenter_during_commit(Log::close);
}

#[test]
fn waker_can_append_during_commit() {
    reenter_during_commit(|log| log.append(stream(3), &batch(1, 1, 100)).map(drop));
    reenter_during_commit(|log| log.submit(stream(3), &batch(1, 1, 100))?.wait().map(drop));
}

#[test]
fn waker_can_checkpoint_during_commit() {
    reenter_during_commit(Log::checkpoint);
}

/// The other thread holds the lock that the waker needs, and has staged work for the committer thread.
#[test]
fn waker_can_checkpoint_during_another_checkpoint() {
    let gate = Gate::default();
    let storage = gate.before("write", &MemoryStorage::new());
    let log = small_options().open_storage(storage).unwrap();
    log.append(stream(1), &batch(0, 1, 100)).unwrap();
    let (tx, rx) = mpsc::channel();
    let waker_log = log.clone();
    gate.close();
    let mut pending = log.submit(stream(1), &batch(4, 1, 100)).unwrap();
    on_wake(&mut pending, move || tx.send(waker_log.checkpoint()).unwrap());
    gate.wait_until_blocked();
    thread::spawn(move || log.checkpoint());
    thread::sleep(Duration::from_millis(50));
    gate.open();
    rx.recv_timeout(TIMEOUT).unwrap().unwrap();
}

#[test]
fn waker_can_drop_last_handle() {
    let (storage, gate) = (MemoryStorage::new(), Gate::default());
    let log = buffered_options().open_storage(gate.before("write", &storage)).unwrap();
    gate.close();
    let mut pending = log.submit(stream(1), &batch(0, 3, 100)).unwrap();
    let (slot, (tx, rx)) = (Mutex::new(Some(log)), mpsc::channel());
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

#[test]
fn waker_can_close_during_another_close() {
    let gate = Gate::default();
    let log = buffered_options().open_storage(gate.before("write", &MemoryStorage::new())).unwrap();
    gate.close();
    let (resume_tx, resume_rx) = mpsc::channel();
    let (waker_log, resume_rx) = (log.clone(), Mutex::new(resume_rx));
    let mut pending = log.submit(stream(1), &batch(0, 3, 100)).unwrap();
    on_wake(&mut pending, move || {
        resume_rx.lock().recv().unwrap();
        waker_log.close().unwrap();
    });
    gate.open();
    let closer = spawn_with(&log, Log::close);
    // `close` starts rejecting appends before it joins the background threads.
    while log.submit(stream(1), &batch(0, 1, 1)).is_ok() {
        thread::yield_now();
    }
    resume_tx.send(()).unwrap();
    with_timeout(|| closer.join().unwrap()).unwrap();
}
