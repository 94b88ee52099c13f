//! Tests that logs share their threads, and keep working when the process cannot start any.
//!
//! Limits and thread counts apply to a whole process, so each test runs in a process of its own.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, Uid, geteuid, getrlimit, setrlimit};
use stratalog::ingest::{Condition, IngestOptions, OperationRecord, SubmitOptions};
use stratalog::storage::MemoryStorage;
use stratalog::{Durability, Log, LogOffset, Options, Retention, Start, SubscribeOptions, Subscription};
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{
    batch, manual_options, open, quiet_options, read_all, small_options, stream, thread_count, wait_until,
};

use crate::in_own_process;

const TICK: Duration = Duration::from_millis(20);

fn set_limit(resource: Resource, current: Option<u64>) {
    setrlimit(resource, Rlimit { current, ..getrlimit(resource) }).unwrap();
}

/// `RLIMIT_NPROC` does not apply to root. Threads that are started later inherit the user.
fn become_unprivileged() {
    if geteuid().is_root() {
        rustix::thread::set_thread_uid(Uid::from_raw(65_534)).unwrap();
    }
}

fn forbid_threads() {
    set_limit(Resource::Nproc, Some(0));
    assert!(std::thread::Builder::new().spawn(|| ()).is_err());
}

fn count_records(log: &Log, id: u128) -> (Subscription, Arc<AtomicU64>) {
    let seen = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&seen);
    let subscription = log.stream(stream(id)).subscribe(SubscribeOptions::new(), move |records| {
        count.fetch_add(records.len() as u64, Ordering::SeqCst);
        Ok(())
    });
    (subscription.unwrap(), seen)
}

/// Checks everything that needs a thread: commits, delivery, periodic syncs, checkpoints and retention.
fn assert_background_work_runs() {
    for durability in [Durability::Sync, Durability::SyncEvery(TICK)] {
        let storage = MemoryStorage::new();
        let options = quiet_options().durability(durability).queue_bytes(64 << 10);
        let log = open(&options, &storage);
        let (_copies, copied) = count_records(&log, 2);
        // With a single thread, a callback that writes must not wait for the committer.
        let copy = log.stream(stream(2));
        let copier = log.stream(stream(1)).subscribe(SubscribeOptions::new(), move |records| {
            pollster::block_on(copy.submit(batch(0, records.len() as u64, 10))?)?;
            Ok(())
        });
        let submit = |n| log.stream(stream(1)).submit(batch(n, 1, 5_000)).unwrap();
        let pending: Vec<_> = (0..50).map(submit).collect();
        pending.into_iter().for_each(|append| _ = pollster::block_on(append).unwrap());
        wait_until("the copies are delivered", || copied.load(Ordering::SeqCst) == 50);
        wait_until("the log is synced", || log.stats().watermarks.durable == log.committed());
        wait_until("a checkpoint is written", || log.stats().checkpoint_generation > 0);
        pollster::block_on(log.stream(stream(1)).cursor("reader").advance_async(log.committed())).unwrap();
        drop(copier.unwrap());
        log.close().unwrap();

        assert_eq!(read_all(&open(&options, &storage)).len(), 100);

        let options = options.retention_past_cursors(Retention::new().max_age(TICK));
        let log = open(&options, &MemoryStorage::with_system_clock());
        log.stream(stream(1)).append(["last"]).unwrap();
        wait_until("the records expire", || log.stats().retention.purged_records == 1);
    }
}

#[test]
fn open_fails_without_a_thread_and_one_thread_is_enough() {
    in_own_process(|| {
        become_unprivileged();
        let (limit, storage) = (getrlimit(Resource::Nproc).current, MemoryStorage::new());
        forbid_threads();
        let error = Options::new().open_storage(Arc::new(storage.clone())).unwrap_err();
        assert!(error.to_string().contains("start thread"), "{error}");

        let manual = open(&manual_options(), &MemoryStorage::new()).stream(stream(1));
        let appended = manual.append(["record"]).unwrap();
        pollster::block_on(manual.cursor("reader").advance_async(appended.first_seq_id)).unwrap();

        set_limit(Resource::Nproc, limit);
        let threads = thread_count();
        let _first = open(&Options::new(), &storage);
        forbid_threads();
        assert_background_work_runs();
        assert_eq!(thread_count(), threads + 1);
    });
}

#[test]
fn callback_on_the_only_thread_does_not_wait_for_queued_async_calls() {
    in_own_process(|| {
        become_unprivileged();
        let log = open(&quiet_options(), &MemoryStorage::new());
        forbid_threads();
        let (copies, log_in_callback) =
            (IngestOptions::new().wrap(log.clone()).unwrap().collection(stream(2)), log.clone());
        let (sender, offsets) = std::sync::mpsc::channel();
        let subscription = log.stream(stream(1)).subscribe(SubscribeOptions::new(), move |_| {
            // This condition reads the log, so the append needs a thread.
            let condition = Condition::NoneWritten { ids: vec!["a".into()], since: LogOffset(0) };
            let records = [OperationRecord::delete("a")];
            let first = copies.append_async_with(&records, &SubmitOptions::new().condition(condition));
            let second = copies.append(&records)?;
            pollster::block_on(log_in_callback.sync_async())?;
            Ok(sender.send([pollster::block_on(first)?, second].map(|batch| batch.first_log_offset.0))?)
        });
        // Dropping the subscription would wait for a callback that hangs.
        subscription.unwrap().detach();
        log.stream(stream(1)).append(["record"]).unwrap();
        assert_eq!(offsets.recv_timeout(testkit::TIMEOUT), Ok([1, 2]));
        log.close().unwrap();
    });
}

#[test]
fn callback_on_the_only_thread_does_not_wait_for_queued_wakeups() {
    in_own_process(|| {
        become_unprivileged();
        let log = open(&quiet_options(), &MemoryStorage::new());
        forbid_threads();
        let copies = log.stream(stream(2));
        let mut pulls: Vec<_> = (0..100).map(|_| copies.pull(Start::Oldest).unwrap()).collect();
        let (sender, done) = std::sync::mpsc::channel();
        let subscription = log.stream(stream(1)).subscribe(SubscribeOptions::new(), move |_| {
            assert!(pulls[0].next_batch(Some(Duration::ZERO))?.is_empty());
            copies.append(["copy"])?;
            pollster::block_on(pulls[0].readable());
            Ok(sender.send(())?)
        });
        subscription.unwrap().detach();
        log.stream(stream(1)).append(["record"]).unwrap();
        assert_eq!(done.recv_timeout(testkit::TIMEOUT), Ok(()));
        log.close().unwrap();
    });
}

#[test]
fn many_pull_consumers_start_no_thread_if_the_caller_does_the_maintenance() {
    in_own_process(|| {
        let threads = thread_count();
        let orders = open(&manual_options(), &MemoryStorage::new()).stream(stream(1));
        let mut pulls: Vec<_> = (0..100).map(|_| orders.pull(Start::Oldest).unwrap()).collect();
        for _ in 0..3 {
            orders.append(["record"]).unwrap();
            pulls.iter_mut().for_each(|pull| assert_eq!(pull.next_batch(None).unwrap().len(), 1));
        }
        assert_eq!(thread_count(), threads);
    });
}

/// The standard library aborts if a thread's stack fits into the address space, but nothing else does.
#[test]
fn lack_of_address_space_does_not_abort() {
    in_own_process(|| {
        let log = open(&small_options(), &MemoryStorage::new());
        let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
        let used = statm.split(' ').next().unwrap().parse::<u64>().unwrap() * 4_096;
        for free in (1_900..2_400).step_by(4) {
            set_limit(Resource::As, Some(used + (free << 10)));
            pollster::block_on(log.stream(stream(1)).submit(["record"]).unwrap()).unwrap();
        }
        log.close().unwrap();
    });
}

#[test]
fn frozen_disks_and_blocked_callbacks_do_not_stall_other_logs() {
    in_own_process(|| {
        const LOGS: u64 = 20;
        static GATE: RwLock<()> = RwLock::new(());
        static BLOCKED: AtomicU64 = AtomicU64::new(0);
        let block = || {
            BLOCKED.fetch_add(1, Ordering::SeqCst);
            drop(GATE.read());
        };
        let (threads, closed_gate) = (thread_count(), GATE.write());
        let start = |_| {
            let frozen = Arc::new(AtomicBool::new(false));
            let is_frozen = Arc::clone(&frozen);
            let hook = move |operation: &str, _: &str| -> io::Result<()> {
                if operation == "sync" && is_frozen.swap(false, Ordering::SeqCst) {
                    block();
                }
                Ok(())
            };
            let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(hook), no_hook());
            let log = quiet_options().open_storage(Arc::new(storage)).unwrap();
            let subscription = log.stream(stream(1)).subscribe(SubscribeOptions::new(), move |_| {
                block();
                Ok(())
            });
            log.stream(stream(1)).append(["delivered"]).unwrap();
            frozen.store(true, Ordering::SeqCst);
            (log.stream(stream(2)).submit(["frozen"]).unwrap(), subscription.unwrap(), log)
        };
        let logs: Vec<_> = (0..LOGS).map(start).collect();
        // If an assertion fails, the gate must open before the logs are dropped.
        let gate = closed_gate;
        wait_until("every log is blocked twice", || BLOCKED.load(Ordering::SeqCst) == 2 * LOGS);
        assert_background_work_runs();
        drop(gate);
        logs.into_iter().for_each(|(pending, _subscription, _log)| _ = pending.wait().unwrap());
        wait_until("the threads exit with the last log", || thread_count() == threads);
    });
}
