//! A queue whose sink is down, then slow, and then fast, while a producer appends as much as the log accepts.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use parking_lot::Mutex;
use stratalog::{ConsumeError, Log, Record, Retention, Start, StreamId, SubscribeOptions, Subscription};

use crate::{LogArgs, MIB};

/// The number of records that the slow sink takes in a second.
const SLOW_RATE: f64 = 10_000.0;

/// Fill a queue to its limit, and report its size and the rate at which a slow and then a fast sink drain it
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The value of `max_disk_bytes`, in MiB
    #[arg(long)]
    limit: Option<u64>,
    /// Drop the oldest records beyond this many MiB
    #[arg(long)]
    retain: Option<u64>,
    /// Pause the producer at a backlog of this many MiB, for comparison with a log that has no limit
    #[arg(long, default_value_t = 2048)]
    backlog: u64,
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    streams: u64,
    /// Add a stream that gets one record after each batch, and is never consumed
    #[arg(long)]
    stuck: bool,
    /// The length of each phase
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

#[derive(Default)]
struct Queue {
    is_up: AtomicBool,
    is_fast: AtomicBool,
    is_over: AtomicBool,
    /// The slow sink serves one call at a time.
    sink: Mutex<()>,
    appended: AtomicU64,
    refused: AtomicU64,
    consumed: AtomicU64,
}

impl Queue {
    fn consume(&self, records: &[Record]) -> Result<(), ConsumeError> {
        if !self.is_up.load(Ordering::Relaxed) {
            return Err("the sink is down".into());
        }
        let _sink = self.sink.lock();
        if !self.is_fast.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_secs_f64(records.len() as f64 / SLOW_RATE));
        }
        self.consumed.fetch_add(records.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn backlog_bytes(&self, target: &LogArgs) -> u64 {
        let appended = self.appended.load(Ordering::Relaxed);
        appended.saturating_sub(self.consumed.load(Ordering::Relaxed)) * target.record_bytes as u64
    }

    fn produce(&self, log: &Log, target: &LogArgs, args: &Args) -> Result<()> {
        let records = target.records();
        while !self.is_over.load(Ordering::Relaxed) {
            let stream = log.stream(StreamId::from_u128(fastrand::u64(1..=args.streams).into()));
            if args.retain.is_none() && self.backlog_bytes(target) >= args.backlog * MIB
                || !is_accepted(stream.append(&records))?
            {
                self.refused.fetch_add(1, Ordering::Relaxed);
                thread::sleep(Duration::from_millis(1));
                continue;
            }
            self.appended.fetch_add(target.batch as u64, Ordering::Relaxed);
            if args.stuck {
                is_accepted(log.stream("stuck").append(["record"]))?;
            }
        }
        Ok(())
    }

    /// Prints a row of the results, for the time until `is_over`.
    fn report(&self, phase: &str, log: &Log, target: &LogArgs, is_over: impl Fn(Duration) -> bool) {
        let counters = || [&self.appended, &self.consumed, &self.refused].map(|n| n.load(Ordering::Relaxed));
        let before = counters();
        let start = Instant::now();
        let mut peak_bytes = 0;
        let mut peak_segments = 0;
        while !is_over(start.elapsed()) {
            thread::sleep(Duration::from_millis(10));
            peak_bytes = peak_bytes.max(directory_bytes(&target.dir));
            peak_segments = peak_segments.max(log.stats().segments);
        }
        let after = counters();
        let [appended, consumed] =
            [0, 1].map(|n| (after[n] - before[n]) as f64 / start.elapsed().as_secs_f64());
        let refused = after[2] - before[2];
        let dropped = log.stats().retention.unconsumed_records * target.record_bytes as u64;
        let backlog = self.backlog_bytes(target).saturating_sub(dropped) as f64 / MIB as f64;
        let peak = peak_bytes as f64 / MIB as f64;
        println!(
            "| {phase} | {appended:.0} | {consumed:.0} | {refused} | {backlog:.1} | {peak:.1} | {peak_segments} |"
        );
    }
}

fn is_accepted<T>(result: stratalog::Result<T>) -> Result<bool> {
    match result {
        Err(error) if error.is_volume_full() => Ok(false),
        result => Ok(result.map(|_| true)?),
    }
}

fn directory_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten();
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

fn subscribe(
    log: &Log,
    stream: u64,
    queue: Arc<Queue>,
    skip_purged: bool,
) -> stratalog::Result<Subscription> {
    let options = SubscribeOptions::from(Start::cursor("sink"))
        .purge(true)
        .skip_purged(skip_purged)
        .max_batch_records(256)
        .max_backoff(Duration::from_millis(100));
    log.stream(StreamId::from_u128(stream.into())).subscribe(options, move |records| queue.consume(records))
}

pub(crate) fn run(target: &LogArgs, args: &Args) -> Result<()> {
    target.check_new()?;
    let retention = Retention::new().max_log_bytes(args.retain.map(|mib| mib * MIB));
    let options = target.options().max_disk_bytes(args.limit.map(|mib| mib * MIB));
    let log = options.retention_past_cursors(retention).open(&target.dir)?;
    let queue = Arc::new(Queue::default());
    let subscribe = |stream| subscribe(&log, stream, Arc::clone(&queue), args.retain.is_some());
    let subscriptions = (1..=args.streams).map(subscribe).collect::<stratalog::Result<Vec<_>>>()?;

    println!(
        "| Sink | Appended/s | Consumed/s | Refusals | Final backlog, MiB | Peak size, MiB | Peak segments |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|");
    let length = Duration::from_secs(args.seconds);
    thread::scope(|scope| {
        let producer = scope.spawn(|| queue.produce(&log, target, args));
        queue.report("down", &log, target, |time| match args.retain {
            Some(_) => time >= length,
            None => queue.refused.load(Ordering::Relaxed) > 0 || producer.is_finished(),
        });
        queue.is_up.store(true, Ordering::Relaxed);
        while queue.consumed.load(Ordering::Relaxed) == 0 && !producer.is_finished() {
            thread::sleep(Duration::from_millis(1));
        }
        queue.report("slow", &log, target, |time| time >= length);
        queue.is_fast.store(true, Ordering::Relaxed);
        queue.report("fast", &log, target, |time| time >= length);
        queue.is_over.store(true, Ordering::Relaxed);
        producer.join().map_err(|_| anyhow!("the producer panicked"))?
    })?;

    let mut skipped = 0;
    for subscription in subscriptions {
        subscription.wait_for(log.committed(), Duration::from_secs(60))?;
        skipped += subscription.status().skipped_records;
    }
    let [appended, consumed] = [&queue.appended, &queue.consumed].map(|n| n.load(Ordering::Relaxed));
    ensure!(
        appended == consumed + skipped,
        "appended {appended}, consumed {consumed} and skipped {skipped} records"
    );
    let stats = log.stats();
    println!(
        "\nCompaction read {} MiB for {} MiB written.",
        stats.compaction.read_bytes / MIB,
        stats.commits.bytes / MIB
    );
    ensure!(stats.background_error.is_none(), "maintenance has failed: {:?}", stats.background_error);
    Ok(())
}
