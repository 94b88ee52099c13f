//! Prints what a slow queue costs its disk and the processor, as a Markdown table. Linux only.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use rustix::time::{ClockId, clock_gettime};
use stratalog::{Log, Options, Start, SubscribeOptions};
use stratalog_compare::device::Counters;

/// The batch that the queue receives each second.
const BATCH: [[u8; 1_000]; 10] = [[7; 1_000]; 10];

/// Measure a queue that receives 10 KB a second and removes it again.
#[derive(Debug, Parser)]
struct Args {
    /// Directory on a block device that nothing else writes to
    dir: PathBuf,
    /// Duration of one measurement. The log starts a segment about every 100 seconds
    #[arg(long, default_value_t = 210)]
    seconds: u32,
}

/// Returns the kilobytes that the device of `dir` has written, its flushes, and this process's CPU time in
/// milliseconds.
fn counters(dir: &Path) -> Result<[f64; 3]> {
    let device = Counters::read(dir)?;
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu_millis = cpu.tv_sec as f64 * 1e3 + cpu.tv_nsec as f64 / 1e6;
    Ok([device.written_bytes as f64 / 1e3, device.flushes as f64, cpu_millis])
}

fn measure(args: &Args, name: &str, mut step: impl FnMut() -> Result<()>) -> Result<()> {
    let mut run = |seconds: u32| {
        let start = Instant::now();
        (1..=seconds).try_for_each(|second| {
            step()?;
            std::thread::sleep(Duration::from_secs(second.into()).saturating_sub(start.elapsed()));
            anyhow::Ok(())
        })?;
        counters(&args.dir)
    };
    let before = run(5)?;
    let after = run(args.seconds)?;
    let [kilobytes, flushes, cpu] = [0, 1, 2].map(|k| (after[k] - before[k]) / f64::from(args.seconds));
    println!("| {name} | {kilobytes:.0} | {flushes:.1} | {cpu:.2} |");
    Ok(())
}

fn measure_log(args: &Args, name: &str, segments: u32, purges: bool) -> Result<()> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    // Each archived record gets its own segment, and no two of those fit in one.
    let options = if segments > 0 { Options::new().segment_bytes(2 << 20) } else { Options::new() };
    let log = options.open(&dir)?;
    (0..segments).try_for_each(|_| log.stream("archive").append([vec![1; 1_100_000]]).map(drop))?;
    log.checkpoint()?;
    let queue = log.stream("queue");
    measure(args, name, || {
        let appended = queue.append(BATCH)?;
        appended.last_seq_id().filter(|_| purges).map(|last| queue.purge(last)).transpose()?;
        Ok(())
    })
}

fn measure_subscription(args: &Args, name: &str, purge: bool) -> Result<()> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let queue = Log::open(&dir)?.stream("queue");
    let options = SubscribeOptions::new().start(Start::cursor("consumer")).purge(purge);
    let _subscription = queue.subscribe(options, |_| Ok(()))?;
    measure(args, name, || Ok(queue.append(BATCH).map(drop)?))
}

fn measure_sqlite(args: &Args) -> Result<()> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let mut connection = rusqlite::Connection::open(dir.path().join("queue.db"))?;
    connection.pragma_update(None, "journal_mode", "WAL")?;
    connection.pragma_update(None, "synchronous", "FULL")?;
    connection
        .execute("CREATE TABLE queue (seq INTEGER PRIMARY KEY AUTOINCREMENT, payload BLOB NOT NULL)", [])?;
    measure(args, "SQLite", || {
        let transaction = connection.transaction()?;
        for record in BATCH {
            transaction.execute("INSERT INTO queue (payload) VALUES (?1)", [record])?;
        }
        transaction.commit()?;
        connection.execute("DELETE FROM queue WHERE seq <= ?1", [connection.last_insert_rowid()])?;
        Ok(())
    })
}

fn main() -> Result<()> {
    let args = Args::parse();
    println!("| Per second | KB written | Flushes | CPU, ms |\n|---|--:|--:|--:|");
    measure_log(&args, "stratalog, never purged", 0, false)?;
    measure_log(&args, "stratalog", 0, true)?;
    measure_subscription(&args, "stratalog, a subscription with a cursor", false)?;
    measure_subscription(&args, "stratalog, a subscription with `purge(true)`", true)?;
    measure_log(&args, "stratalog, beside 20 segments", 20, true)?;
    measure_log(&args, "stratalog, beside 2,000 segments", 2_000, true)?;
    measure_sqlite(&args)
}
