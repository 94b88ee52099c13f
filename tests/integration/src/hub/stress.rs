//! Stress tests with concurrent producers and short-lived subscriptions.
//!
//! Set `SECONDS` to change the duration and `SEED` to change the random seed.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use stratalog::storage::MemoryStorage;
use stratalog::{
    Delivery, Durability, Log, Options, PendingAppend, SeqId, Start, StreamId, SubscribeOptions,
    SubscriptionState,
};
use testkit::{TIMEOUT, batch, open, stream, wait_until};

use super::statuses;

const STREAMS: u64 = 3;

/// The SeqIds acknowledged to the producers.
#[derive(Default)]
struct Model {
    streams: Mutex<HashMap<StreamId, Vec<u64>>>,
}

impl Model {
    fn record(&self, stream: StreamId, seq_ids: impl Iterator<Item = SeqId>) {
        self.streams.lock().unwrap().entry(stream).or_default().extend(seq_ids.map(|seq| seq.0));
    }

    /// Returns each stream's SeqIds in order. Call this after the producers have stopped.
    fn sorted(&self) -> HashMap<StreamId, Vec<u64>> {
        let mut streams = std::mem::take(&mut *self.streams.lock().unwrap());
        streams.values_mut().for_each(|seq_ids| seq_ids.sort_unstable());
        streams
    }
}

/// Returns the SeqIds in the range `(after, up_to]`.
fn range(seq_ids: &[u64], after: u64, up_to: u64) -> &[u64] {
    let index = |limit: u64| seq_ids.partition_point(|seq| *seq <= limit);
    &seq_ids[index(after)..index(up_to).max(index(after))]
}

fn seconds() -> u64 {
    std::env::var("SECONDS").ok().and_then(|seconds| seconds.parse().ok()).unwrap_or(2)
}

fn produce(log: &Log, model: &Model, stop: &AtomicBool, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    while !stop.load(Ordering::Relaxed) {
        let stream = stream(u128::from(rng.u64(..STREAMS)));
        let batch = batch(0, 1 + rng.u64(..4), 16 + rng.u64(..200) as usize);
        let appended = match rng.u64(..3) {
            0 | 1 => log.stream(stream).append(&batch),
            _ => log.stream(stream).submit(&batch).and_then(PendingAppend::wait),
        };
        model.record(stream, appended.unwrap().seq_ids());
        if rng.u64(..4) == 0 {
            thread::sleep(Duration::from_micros(rng.u64(..500)));
        }
    }
}

/// The records that one subscription received, and the range `(after, up_to]` that it should have received.
struct Session {
    stream: StreamId,
    after: u64,
    up_to: u64,
    seen: Vec<u64>,
    description: String,
}

fn run_session(log: &Log, rng: &mut Rng) -> Session {
    let stream = stream(u128::from(rng.u64(..STREAMS)));
    let mut options = SubscribeOptions::new()
        .max_batch_records(1 + rng.u64(..40) as usize)
        .initial_backoff(Duration::from_millis(1))
        .max_attempts(None);
    if rng.u64(..4) == 0 {
        options = options.delivery(Delivery::Inline);
    }
    let newest = log.committed().0;
    let explicit_start = (rng.u64(..3) != 0).then(|| newest - rng.u64(..newest.min(500) + 1));
    options = options.start(explicit_start.map_or(Start::Now, |start| Start::After(SeqId(start))));
    let end = (rng.u64(..3) == 0).then(|| newest + 1 + rng.u64(..2_000));
    if let Some(end) = end {
        options = options.end(SeqId(end));
    }
    let description = format!("{options:?}");
    let seen = Arc::new(Mutex::new(Vec::new()));
    let active = Arc::new(AtomicU64::new(0));
    let sink = Arc::clone(&seen);
    let active_clone = Arc::clone(&active);
    let mut fault_rng = Rng::with_seed(rng.u64(..u64::MAX));
    let inject_faults = rng.u64(..3) == 0;
    let subscription = match log.stream(stream).subscribe(options, move |records| {
        if active_clone.fetch_add(1, Ordering::SeqCst) != 0 {
            sink.lock().unwrap().push(u64::MAX);
        }
        let fail = inject_faults && fault_rng.u64(..10) == 0;
        if !fail {
            sink.lock().unwrap().extend(records.iter().map(|record| record.seq_id.0));
        }
        active_clone.fetch_sub(1, Ordering::SeqCst);
        if fail { Err("injected".into()) } else { Ok(()) }
    }) {
        Ok(subscription) => subscription,
        // The producers have passed the end already.
        Err(_) => return Session { stream, after: 0, up_to: 0, seen: Vec::new(), description },
    };
    let committed_after = log.committed().0;
    // Unsubscribe immediately, after reaching the end, or after catching up.
    let up_to = match (rng.u64(..3), end) {
        (0, _) => None,
        (_, Some(end)) => {
            wait_until("the subscription ends", || subscription.status().state == SubscriptionState::Ended);
            Some(end)
        }
        (_, None) => {
            // The producers are still running, so a record will soon follow the start.
            let start = explicit_start.unwrap_or(committed_after);
            let mut newest = 0;
            wait_until("a record", || {
                newest = log.stream(stream).stats().map_or(0, |stats| stats.last_seq_id.0);
                newest > start
            });
            wait_until("the newest record", || {
                seen.lock().unwrap().last().is_some_and(|last| *last >= newest)
            });
            Some(newest)
        }
    };
    drop(subscription);
    let seen = std::mem::take(&mut *seen.lock().unwrap());
    let last = seen.last().copied().unwrap_or(0);
    // `Start::Now` resolves to a SeqId between the watermarks read before and after subscribing.
    let first = explicit_start.unwrap_or_else(|| {
        seen.first().map_or(committed_after, |first| (first - 1).clamp(newest, committed_after))
    });
    Session { stream, after: first, up_to: up_to.map_or(last, |up_to| up_to.max(last)), seen, description }
}

#[test]
fn concurrent_subscribers_receive_exact_ranges() {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    for (k, durability) in [Durability::Buffered(None), Durability::Sync].into_iter().enumerate() {
        let log = open(&Options::new().segment_bytes(1 << 20).durability(durability), &MemoryStorage::new());
        run_with_deadline(seconds() + TIMEOUT.as_secs(), move || run_stress(&log, seed + k as u64));
    }
}

fn run_with_deadline(seconds: u64, run: impl FnOnce() + Send + 'static) {
    let thread = thread::spawn(run);
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !thread.is_finished() {
        assert!(Instant::now() < deadline, "the stress test timed out");
        thread::sleep(Duration::from_millis(5));
    }
    thread.join().unwrap();
}

fn run_stress(log: &Log, seed: u64) {
    let model = Arc::new(Model::default());
    let stop = Arc::new(AtomicBool::new(false));
    let producers: Vec<_> = (0..8)
        .map(|k| {
            let log = log.clone();
            let model = Arc::clone(&model);
            let stop = Arc::clone(&stop);
            thread::spawn(move || produce(&log, &model, &stop, seed * 100 + k))
        })
        .collect();
    let deadline = Instant::now() + Duration::from_millis(seconds() * 500);
    let subscribers: Vec<_> = (0..20)
        .map(|k| {
            let log = log.clone();
            thread::spawn(move || {
                let mut rng = Rng::with_seed(seed * 1_000 + k);
                let mut sessions: Vec<Session> = Vec::new();
                while sessions.iter().map(|session| session.seen.len()).sum::<usize>() < 100
                    || Instant::now() < deadline
                {
                    sessions.push(run_session(&log, &mut rng));
                }
                sessions
            })
        })
        .collect();
    let sessions: Vec<Session> = subscribers.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
    stop.store(true, Ordering::Relaxed);
    producers.into_iter().for_each(|producer| producer.join().unwrap());
    let mut delivered = 0;
    let model = model.sorted();
    for session in &sessions {
        let expected = range(&model[&session.stream], session.after, session.up_to);
        assert_eq!(session.seen, expected, "seed {seed}, stream {}, {}", session.stream, session.description);
        delivered += expected.len();
    }
    assert!(sessions.len() >= 20 && delivered > 1_000, "{} sessions, {delivered} records", sessions.len());
    println!("{} sessions, {delivered} records of {}", sessions.len(), log.committed());
    assert!(statuses(log).is_empty());
    log.close().unwrap();
}
