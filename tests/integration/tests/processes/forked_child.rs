//! A forked child can't use its parent's log, and is told so at once, also if a thread of the parent had a lock of
//! the log when the child was made.
#![allow(unsafe_code)]

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use stratalog::{
    AppendOptions, Batch, Durability, Error, Hub, HubOptions, Log, Options, PendingAppend, ProducerId,
    PullOptions, Reader, SeqId, StreamId, SubscribeOptions,
};

const CHILDREN: usize = 200;

unsafe extern "C" {
    fn fork() -> i32;
    fn _exit(code: i32) -> !;
}

/// How many of the calls that write, or wait for what others write, are refused as a child's.
fn refused(log: &Log, pending: PendingAppend, mut reader: Reader) -> usize {
    let stream = StreamId::from_u128(1);
    let outcomes = [
        pending.wait().map(drop),
        reader.wait_record(None).map(drop),
        log.append(stream, &Batch::one(b"of a child")).map(drop),
        log.advance_cursor(stream, "consumer", SeqId(1)).map(drop),
        log.purge(stream, SeqId(1)).map(drop),
        log.checkpoint(),
        log.sync(),
        log.close(),
    ];
    outcomes.iter().filter(|outcome| matches!(outcome, Err(Error::Forked { .. }))).count()
}

/// What `run` returns in a forked child; `None` if the child hangs, or ends otherwise.
fn in_a_child(run: impl FnOnce() -> usize) -> Option<i32> {
    // SAFETY: the child calls nothing but `run`.
    let pid = unsafe { fork() };
    if pid == 0 {
        let outcome = run() as i32;
        // SAFETY: it ends without dropping what it has of its parent.
        unsafe { _exit(outcome) }
    }
    let pid = Pid::from_raw(pid).unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    while Instant::now() < deadline {
        if let Some((_, status)) = waitpid(Some(pid), WaitOptions::NOHANG).unwrap() {
            return status.exit_status();
        }
        thread::sleep(Duration::from_millis(1));
    }
    kill_process(pid, Signal::KILL).unwrap();
    waitpid(Some(pid), WaitOptions::empty()).unwrap();
    None
}

#[test]
fn a_forked_child_is_refused_at_once_whatever_its_parent_is_at() {
    let dir = tempfile::tempdir().unwrap();
    let log = Options::new().durability(Durability::Buffered).open(dir.path()).unwrap();
    let done = AtomicBool::new(false);
    let outcomes: Vec<_> = thread::scope(|scope| {
        for n in 1..=3 {
            let (log, done) = (&log, &done);
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    log.append(StreamId::from_u128(n), &Batch::one(&[0; 2_000])).unwrap();
                }
            });
        }
        // The first one that hangs is enough.
        let mut fine = true;
        let outcomes = (1..=CHILDREN).map_while(|n| {
            let mine = AppendOptions::new().producer(ProducerId::from_u128(1), n as u64);
            let pending =
                log.submit_with(StreamId::from_u128(9), &Batch::one(b"its parent's"), &mine).unwrap();
            let reader = log.reader(..).unwrap();
            let outcome = fine.then(|| in_a_child(|| refused(&log, pending, reader)));
            fine = outcome == Some(Some(8));
            outcome
        });
        let outcomes = outcomes.collect();
        done.store(true, Ordering::Relaxed);
        outcomes
    });
    assert_eq!(outcomes, vec![Some(8); CHILDREN]);
    let newest = log.append(StreamId::from_u128(1), &Batch::one(b"of the parent")).unwrap().first_seq_id;
    log.close().unwrap();
    assert!(Log::open(dir.path()).unwrap().record(newest).unwrap().is_some());
}

#[test]
fn a_forked_child_does_not_wait_for_the_threads_of_its_parents_hub() {
    let dir = tempfile::tempdir().unwrap();
    let hub = Hub::new(Log::open(dir.path()).unwrap(), HubOptions::new()).unwrap();
    let (stream, batch) = (StreamId::from_u128(1), Batch::one(b"record"));
    let subscription = hub.subscribe(stream, SubscribeOptions::new(), |_| Ok(())).unwrap();
    let pull = || hub.pull(stream, PullOptions::new());
    let done = AtomicBool::new(false);
    let outcomes = thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    hub.append(stream, &batch).unwrap();
                    drop(pull());
                }
            });
        }
        let in_child = || {
            let mut waiting = pull().unwrap();
            in_a_child(|| {
                let outcomes = [
                    waiting.next_batch(None).map(drop),
                    hub.append(stream, &batch).map(drop),
                    hub.submit(stream, &batch).map(drop),
                    hub.subscribe(stream, SubscribeOptions::new(), |_| Ok(())).map(drop),
                    pull().map(drop),
                ];
                drop(waiting);
                hub.unsubscribe(&subscription);
                hub.close();
                outcomes.iter().filter(|outcome| matches!(outcome, Err(Error::Forked { .. }))).count()
            })
        };
        let mut fine = true;
        let outcomes: Vec<_> = (0..CHILDREN)
            .map_while(|_| {
                let outcome = fine.then(in_child);
                fine = outcome == Some(Some(5));
                outcome
            })
            .collect();
        done.store(true, Ordering::Relaxed);
        outcomes
    });
    assert_eq!(outcomes, vec![Some(5); CHILDREN]);
}
