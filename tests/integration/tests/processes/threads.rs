//! Tests that logs share their threads, and report an error when the process cannot start any.
//!
//! Limits and thread counts apply to a whole process, so each test runs in a process of its own.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier, RwLock};
use std::time::Duration;

use memmap2::MmapMut;
use rustix::process::{Resource, Rlimit, Uid, geteuid, getrlimit, setrlimit};
use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::storage::MemoryStorage;
use stratalog::{
    Delivery, Durability, Log, LogOffset, Options, PullOptions, Retention, SeqId, Start, SubscribeOptions,
    Subscription, SubscriptionState,
};
use testkit::waiting_tasks::{TASKS, WaitingTasks};
use testkit::wrapped::{Gate, HookedStorage, no_hook};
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

/// Keeps the process from starting threads until the returned function is called.
fn forbid_threads() -> impl FnOnce() {
    let limit = getrlimit(Resource::Nproc).current;
    set_limit(Resource::Nproc, Some(0));
    assert!(std::thread::Builder::new().spawn(|| ()).is_err());
    move || set_limit(Resource::Nproc, limit)
}

#[track_caller]
fn assert_lacks_thread<T: std::fmt::Debug>(result: stratalog::Result<T>) {
    assert!(result.as_ref().is_err_and(|error| error.to_string().contains("start thread")), "{result:?}");
}

/// Opens a log, and returns once the pool has only the thread that keeps time.
fn open_idle(options: &Options, storage: &MemoryStorage) -> Log {
    let threads = thread_count();
    let log = open(options, storage);
    wait_until("the idle threads exit", || thread_count() == threads + 1);
    log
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
    for durability in [Durability::Sync, Durability::Buffered(Some(TICK))] {
        let storage = MemoryStorage::new();
        let options = quiet_options().durability(durability).queue_bytes(64 << 10);
        let log = open(&options, &storage);
        let (_copies, copied) = count_records(&log, 2);
        let copy = log.stream(stream(2));
        let copier =
            log.stream(stream(1)).subscribe(SubscribeOptions::new().start(Start::Now), move |records| {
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
fn only_a_log_without_background_work_opens_without_threads() {
    in_own_process(|| {
        become_unprivileged();
        let _allow_threads = forbid_threads();
        assert_lacks_thread(Options::new().open_storage(Arc::new(MemoryStorage::new())));

        let log = open(&manual_options(), &MemoryStorage::new());
        let orders = log.stream(stream(1));
        assert_lacks_thread(orders.subscribe(Start::Now, |_| Ok(())));
        let inline = SubscribeOptions::new().delivery(Delivery::Inline);
        let failing = orders.subscribe(inline, |_| Err("injected".into())).unwrap();
        pollster::block_on(orders.submit(["record"]).unwrap()).unwrap();
        orders.append(["record"]).unwrap();
        assert_eq!(failing.status().state, SubscriptionState::Stopped, "a retry needs the timer");
        assert_lacks_thread(
            orders.pull(PullOptions::new().start(Start::Now).end(SeqId::MAX)).unwrap().next_batch(None),
        );
        log.run_maintenance().unwrap();
        log.close().unwrap();
    });
}

#[test]
fn calls_that_need_a_thread_fail_and_write_nothing() {
    in_own_process(|| {
        become_unprivileged();
        let storage = MemoryStorage::new();
        let log = open_idle(&quiet_options(), &storage);
        let orders = log.stream(stream(1));
        let allow_threads = forbid_threads();
        let (subscription, seen) = count_records(&log, 1);
        let first = orders.append(["first"]).unwrap().first_seq_id;

        assert_lacks_thread(orders.submit(["rejected"]).unwrap().wait());
        assert_lacks_thread(pollster::block_on(orders.append_async(["rejected"])));
        assert_lacks_thread(pollster::block_on(orders.cursor("reader").advance_async(first)));
        assert_lacks_thread(pollster::block_on(log.sync_async()));
        assert_lacks_thread(subscription.wait_for(first, None));
        let status = subscription.status();
        assert!(status.waiting_for_worker && status.last_error.unwrap().contains("start thread"));

        allow_threads();
        wait_until("delivery resumes by itself", || seen.load(Ordering::SeqCst) == 1);
        assert_eq!(orders.submit(["second"]).unwrap().wait().unwrap().first_log_offset, LogOffset(2));
        log.close().unwrap();
        let payloads = read_all(&open(&quiet_options(), &storage)).into_iter().map(|record| record.payload);
        assert_eq!(payloads.collect::<Vec<_>>(), ["first", "second"]);
        assert_background_work_runs();
    });
}

#[test]
fn buffered_log_rejects_appends_while_it_cannot_sync() {
    in_own_process(|| {
        become_unprivileged();
        let storage = MemoryStorage::new();
        // The pool exists already, so only the periodic sync needs another thread.
        let _other = open_idle(&quiet_options(), &MemoryStorage::new());
        let allow_threads = forbid_threads();
        let log = open(&quiet_options().durability(Durability::Buffered(Some(TICK))), &storage);
        let orders = log.stream(stream(1));
        orders.append(["starts the interval"]).unwrap();
        wait_until("the sync is overdue", || log.stats().background_error.is_some());
        assert_lacks_thread(orders.append(["rejected"]));

        allow_threads();
        wait_until("an append is accepted", || orders.append(["accepted"]).is_ok());
        wait_until("it is synced", || log.durable() > SeqId(0));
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

/// Leaves the process `free_kib` of address space. No thread may be starting, since that changes its usage.
fn limit_address_space(free_kib: u64) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let used_kib = status.split_whitespace().skip_while(|word| *word != "VmSize:").nth(1).unwrap();
    set_limit(Resource::As, Some((used_kib.parse::<u64>().unwrap() + free_kib) << 10));
}

/// The standard library aborts if a thread's stack fits into the address space, but nothing else does.
#[test]
fn lack_of_address_space_does_not_abort() {
    in_own_process(|| {
        let submit = || {
            let log = small_options().open_storage(Arc::new(MemoryStorage::new()))?;
            pollster::block_on(log.stream(stream(1)).submit(["record"])?)?;
            log.close()
        };
        for free_kib in (8_000..40_000).step_by(4) {
            limit_address_space(free_kib);
            match submit() {
                Ok(()) => return,
                result => assert_lacks_thread(result),
            }
        }
        panic!("no thread was started although there is room for several");
    });
}

#[test]
fn refusing_a_thread_leaves_the_address_space_to_other_threads() {
    in_own_process(|| {
        let barrier = Barrier::new(2);
        std::thread::scope(|scope| {
            let other = scope.spawn(|| {
                barrier.wait();
                barrier.wait();
                (0..50_000).filter(|_| MmapMut::map_anon(1 << 20).is_err()).count()
            });
            barrier.wait();
            limit_address_space(4_000);
            barrier.wait();
            while !other.is_finished() {
                assert_lacks_thread(small_options().open_storage(Arc::new(MemoryStorage::new())));
            }
            set_limit(Resource::As, getrlimit(Resource::As).maximum);
            assert_eq!(other.join().unwrap(), 0, "allocations failed");
        });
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
        let threads = thread_count();
        let closed_gate = GATE.write();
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

#[test]
#[cfg(not(portable))]
fn callbacks_are_scheduled_like_the_thread_that_opened_their_log() {
    use rustix::process::{getpriority_process, setpriority_process};
    use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};

    crate::in_own_process(|| {
        let settings = || (getpriority_process(None).unwrap(), sched_getaffinity(None).unwrap());
        let new_log = || open(&quiet_options(), &stratalog::storage::MemoryStorage::new());
        let callback_settings = move |log: &Log| {
            let (sender, receiver) = std::sync::mpsc::channel();
            let _subscription = log
                .stream("a")
                .subscribe(stratalog::Start::Now, move |_| Ok(sender.send(settings())?))
                .unwrap();
            pollster::block_on(log.stream("a").append_async(["record"])).unwrap();
            receiver.recv().unwrap()
        };
        let use_while_restricted = |log: Option<Log>| {
            let run = move || {
                let mut one = CpuSet::new();
                one.set(sched_getcpu());
                sched_setaffinity(None, &one).and(setpriority_process(None, 19)).unwrap();
                let log = log.unwrap_or_else(new_log);
                (callback_settings(&log), log)
            };
            std::thread::spawn(run).join().unwrap()
        };
        let ((nice, cpus), _first) = use_while_restricted(None);
        assert_eq!((nice, cpus.count()), (19, 1));
        let (seen, second) = use_while_restricted(Some(new_log()));
        assert_eq!([seen, callback_settings(&second)], [settings(); 2]);
    });
}

#[test]
fn hung_sink_leaves_threads_and_descriptors_to_the_producers() {
    const TENANTS: usize = 2_000;
    const WORKERS: usize = 64;
    in_own_process(|| {
        // The limit on threads counts all processes of a user, so it needs a user without others.
        if geteuid().is_root() {
            become_unprivileged();
            set_limit(Resource::Nproc, Some(512));
        }
        set_limit(Resource::Nofile, Some(1_024));
        let directory = tempfile::tempdir().unwrap();
        let ingest = Ingest::open(directory.path()).unwrap();
        let sink = Gate::default();
        sink.close();
        let all = ingest.subscribe_all(SubscribeOptions::from(Start::cursor("indexer")).purge(true), {
            let sink = sink.clone();
            move |_, _| {
                let _connection = std::fs::File::open("/dev/null")?;
                sink.pass();
                Ok(())
            }
        });
        // After a failed assertion, dropping the handle would wait for the sink.
        let all = std::mem::ManuallyDrop::new(all.unwrap());
        let append_to_all = || {
            let records = [OperationRecord::add("a").document("x".repeat(1_000))];
            let submit = |n| ingest.collection(format!("tenant-{n}")).submit(&records).unwrap();
            let pending: Vec<_> = (0..TENANTS).map(submit).collect();
            pending.into_iter().for_each(|append| _ = append.wait().unwrap());
        };

        append_to_all();
        wait_until("the other collections wait for a worker", || {
            let status = all.status().unwrap();
            status.iter().filter(|progress| progress.waiting_for_worker).count() == TENANTS - WORKERS
        });
        append_to_all();
        assert!(thread_count() < 2 * WORKERS, "{} threads", thread_count());

        sink.open();
        wait_until("every collection recovers", || all.status().unwrap().is_empty());
        ingest.close().unwrap();
    });
}

#[test]
fn ten_thousand_waiting_tasks_share_few_threads() {
    in_own_process(|| {
        let directory = tempfile::tempdir().unwrap();
        let ingest = Ingest::open(directory.path()).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let tasks = WaitingTasks::new(&ingest);
        runtime.block_on(futures_util::future::join_all((0..TASKS).map(|number| tasks.run(number))));
    });
}
