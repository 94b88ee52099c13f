//! A waker may call the log, whatever thread calls the waker, and from whatever call of the log.

use std::future::Future;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Wake, Waker};

use stratalog::storage::MemoryStorage;
use stratalog::{Log, Maintenance, Result, SeqId};
use testkit::wrapped::Gate;
use testkit::{LONG, batch, small, stream};

/// As an executor that runs the rest of the task at once.
struct CallsTheLog {
    log: Log,
    tell: Sender<Result<()>>,
}

impl Wake for CallsTheLog {
    fn wake(self: Arc<Self>) {
        let log = &self.log;
        let calls = || {
            log.checkpoint()?;
            log.purge(stream(1), SeqId(1))?;
            log.advance_cursor(stream(1), "of the waker", SeqId(2))?;
            log.close()
        };
        self.tell.send(calls()).unwrap();
    }
}

fn batch_is_committed_by(commit: impl Fn(&Log) -> Result<()> + Send + 'static) {
    let gate = Gate::default();
    let storage = gate.before_writes(&MemoryStorage::new());
    // No thread of the log commits anything.
    let log = small().maintenance(Maintenance::Caller).open_storage(storage).unwrap();
    log.append(stream(1), &batch(0, 3, 100)).unwrap();
    let _staged = log.submit(stream(1), &batch(3, 1, 100)).unwrap();
    let (tell, told) = channel();
    let waker = Waker::from(Arc::new(CallsTheLog { log: log.clone(), tell }));
    gate.shut();
    let committing = log.clone();
    std::thread::spawn(move || commit(&committing));
    gate.wait_for_one();
    // The thread at the gate leads this one, too.
    let mut pending = Box::pin(log.submit(stream(1), &batch(4, 1, 100)).unwrap());
    assert!(pending.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    drop(waker);
    gate.open();
    told.recv_timeout(LONG).unwrap_or_else(|_| panic!("it hangs")).unwrap();
}

#[test]
fn a_waker_may_call_the_log_from_a_checkpoint() {
    batch_is_committed_by(Log::checkpoint);
}

#[test]
fn a_waker_may_call_the_log_from_a_purge() {
    batch_is_committed_by(|log| log.purge(stream(1), SeqId(1)).map(|_| ()));
}

#[test]
fn a_waker_may_call_the_log_from_a_new_cursor() {
    batch_is_committed_by(|log| log.advance_cursor(stream(1), "c", SeqId(1)).map(|_| ()));
}

#[test]
fn a_waker_may_call_the_log_from_maintenance() {
    batch_is_committed_by(Log::run_maintenance);
}

#[test]
fn a_waker_may_call_the_log_from_an_append() {
    batch_is_committed_by(|log| log.append(stream(2), &batch(9, 1, 100)).map(|_| ()));
}

struct Calls(Box<dyn Fn() + Send + Sync>);

impl Wake for Calls {
    fn wake(self: Arc<Self>) {
        (self.0)();
    }
}

/// The committer calls the waker, so it is not there for what comes after the other thread's group.
fn another_thread_commits_while_a_waker_calls(call: fn(&Log) -> Result<()>) {
    let gate = Gate::default();
    let storage = gate.before_writes(&MemoryStorage::new());
    let log = small().open_storage(storage).unwrap();
    log.append(stream(1), &batch(0, 1, 100)).unwrap();
    let (tell, told) = channel();
    let (held, closing) = (gate.clone(), log.clone());
    let waker = Waker::from(Arc::new(Calls(Box::new(move || {
        held.shut();
        let appending = closing.clone();
        std::thread::spawn(move || appending.append(stream(2), &batch(9, 1, 100)));
        held.wait_for_one();
        let opened = held.clone();
        std::thread::spawn(move || {
            std::thread::sleep(std::time::Duration::from_millis(50));
            opened.open();
        });
        tell.send(call(&closing)).unwrap();
    }))));
    gate.shut();
    let mut pending = Box::pin(log.submit(stream(1), &batch(4, 1, 100)).unwrap());
    assert!(pending.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    gate.open();
    told.recv_timeout(LONG).unwrap_or_else(|_| panic!("it hangs")).unwrap();
}

#[test]
fn a_waker_may_close_the_log_while_another_thread_commits() {
    another_thread_commits_while_a_waker_calls(Log::close);
}

#[test]
fn a_waker_may_append_while_another_thread_commits() {
    another_thread_commits_while_a_waker_calls(|log| log.append(stream(3), &batch(1, 1, 100)).map(drop));
    another_thread_commits_while_a_waker_calls(|log| {
        log.submit(stream(3), &batch(1, 1, 100))?.wait().map(drop)
    });
}

#[test]
fn a_waker_may_write_a_checkpoint_while_another_thread_commits() {
    another_thread_commits_while_a_waker_calls(Log::checkpoint);
}

/// The other thread holds the lock for which the waker waits, and has staged what the committer would commit next.
#[test]
fn a_waker_may_write_a_checkpoint_while_another_thread_is_at_one() {
    let gate = Gate::default();
    let storage = gate.before_writes(&MemoryStorage::new());
    let log = small().open_storage(storage).unwrap();
    log.append(stream(1), &batch(0, 1, 100)).unwrap();
    let (tell, told) = channel();
    let calling = log.clone();
    let waker = Waker::from(Arc::new(Calls(Box::new(move || tell.send(calling.checkpoint()).unwrap()))));
    gate.shut();
    let mut pending = Box::pin(log.submit(stream(1), &batch(4, 1, 100)).unwrap());
    assert!(pending.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    gate.wait_for_one();
    std::thread::spawn(move || log.checkpoint());
    std::thread::sleep(std::time::Duration::from_millis(50));
    gate.open();
    told.recv_timeout(LONG).unwrap_or_else(|_| panic!("it hangs")).unwrap();
}
