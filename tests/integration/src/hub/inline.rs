//! Inline delivery, which lets producers read their own writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Barrier, Mutex};
use std::thread;
use std::thread::ThreadId;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{Delivery, Log, Record, SeqId, Start, SubscribeOptions};
use testkit::wrapped::{Gate, Hook, HookedStorage, no_hook};
use testkit::{batch, manual_options, open, small_options, stream, wait_until};

use super::{memory_log, seq_ids, with_timeout};

fn inline() -> SubscribeOptions {
    SubscribeOptions::new().delivery(Delivery::Inline)
}

type Calls = Arc<Mutex<Vec<(ThreadId, Vec<u64>)>>>;

/// Subscribes with a callback that records its thread and the SeqIds it receives.
fn record_calls(log: &Log, options: SubscribeOptions) -> Calls {
    let calls = Calls::default();
    let sink = Arc::clone(&calls);
    let consume = move |records: &[Record]| {
        // This exceeds the time slice, after which a subscription with more work yields to a worker.
        if records[0].seq_id == SeqId(1) {
            thread::sleep(Duration::from_millis(15));
        }
        sink.lock().unwrap().push((thread::current().id(), seq_ids(records)));
        Ok(())
    };
    log.stream(stream(1)).subscribe(options, consume).unwrap().detach();
    calls
}

#[test]
fn append_delivers_on_calling_thread() {
    // A worker could win the race if a background thread performed the commit.
    let log = open(&manual_options(), &MemoryStorage::new());
    let calls = record_calls(&log, inline());
    for n in 0..50 {
        log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        assert_eq!(calls.lock().unwrap().last().unwrap(), &(thread::current().id(), vec![n + 1]));
    }
}

#[test]
fn backfill_runs_inside_subscribe() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 5_000, 20)).unwrap();
    let calls = record_calls(&log, inline().start(Start::After(SeqId(0))));
    let calls = calls.lock().unwrap();
    assert_eq!(
        calls.iter().flat_map(|(_, seen)| seen.clone()).collect::<Vec<_>>(),
        (1..=5_000).collect::<Vec<_>>()
    );
    assert!(calls.iter().all(|(thread, _)| *thread == thread::current().id()));
}

#[test]
fn concurrent_appends_and_submits_are_delivered() {
    for _ in 0..20 {
        let log = memory_log();
        let calls = record_calls(&log, inline());
        let start = Arc::new(Barrier::new(2));
        let producer = log.clone();
        let barrier = Arc::clone(&start);
        let other = thread::spawn(move || {
            barrier.wait();
            for n in 0..20 {
                producer.stream(stream(1)).submit(batch(n, 1, 20)).unwrap().wait().unwrap();
            }
        });
        start.wait();
        for n in 0..20 {
            log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        }
        other.join().unwrap();
        wait_until("all records are delivered", || {
            calls.lock().unwrap().iter().map(|(_, seen)| seen.len()).sum::<usize>() == 40
        });
        let seen: Vec<_> = calls.lock().unwrap().iter().flat_map(|(_, seen)| seen.clone()).collect();
        assert_eq!(seen, (1..=40).collect::<Vec<_>>());
    }
}

#[test]
fn failed_append_does_not_lose_suppressed_wakeup() {
    let gate = Gate::default();
    let write_gate = gate.clone();
    let writes = Arc::new(AtomicU64::new(u64::MAX / 2));
    let counter = Arc::clone(&writes);
    let before: Hook = Arc::new(move |operation, name| {
        if operation != "write" || !name.starts_with("spare") {
            return Ok(());
        }
        match counter.fetch_add(1, Ordering::SeqCst) {
            0 => write_gate.pass(),
            1 => return Err(std::io::Error::other("injected")),
            _ => {}
        }
        Ok(())
    });
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), before, no_hook());
    let options = small_options().witness_delay(Duration::from_secs(3_600));
    let log = options.open_storage(Arc::new(storage)).unwrap();
    log.stream(stream(2)).append(batch(0, 1, 20)).unwrap();
    let calls = record_calls(&log, inline());
    gate.close();
    writes.store(0, Ordering::SeqCst);
    let first = log.stream(stream(1)).submit(batch(0, 1, 20)).unwrap();
    gate.wait_until_blocked();
    let producer = log.clone();
    let second = thread::spawn(move || producer.stream(stream(1)).append(batch(1, 1, 20)));
    wait_until("the second append is in flight", || log.stats().watermarks.appended == SeqId(3));
    gate.open();
    first.wait().unwrap();
    assert!(second.join().unwrap().is_err());
    // The first commit woke no worker, because the second append was expected to deliver its record.
    wait_until("the first is delivered", || calls.lock().unwrap().iter().any(|(_, seen)| seen == &[2]));
}

#[test]
fn cross_stream_appends_from_callbacks_do_not_deadlock() {
    let log = memory_log();
    let barrier = Arc::new(Barrier::new(2));
    let consumed = Arc::new(AtomicU64::new(0));
    for (source, other) in [(1, 2), (2, 1)] {
        let log_clone = log.clone();
        let barrier = Arc::clone(&barrier);
        let consumed = Arc::clone(&consumed);
        let mut first = true;
        log.stream(stream(source))
            .subscribe(inline(), move |records| {
                if std::mem::take(&mut first) {
                    // Wait until both callbacks are running.
                    barrier.wait();
                    log_clone.stream(stream(other)).append(batch(0, 1, 20))?;
                }
                consumed.fetch_add(records.len() as u64, Ordering::SeqCst);
                Ok(())
            })
            .unwrap()
            .detach();
    }
    let appends: Vec<_> = [1, 2]
        .map(|n| {
            let log = log.clone();
            thread::spawn(move || {
                with_timeout(move || log.stream(stream(n)).append(batch(0, 1, 20)).unwrap())
            })
        })
        .into();
    for append in appends {
        append.join().unwrap();
    }
    wait_until("all records are delivered", || consumed.load(Ordering::SeqCst) == 4);
    log.close().unwrap();
}
