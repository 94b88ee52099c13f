//! Records the size of a PostgreSQL database under a steady load of batches, beside a consumer that purges them.

use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::runtime::Runtime;

use crate::queue::{PRODUCERS, RECORD_BYTES, Sink, produce, record};
use crate::{outbox, support};

const TENANTS: usize = 100;
const BATCH_RECORDS: usize = 100;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the sizes in MiB of the database, of PostgreSQL's WAL, and of the records that have not been deleted.
const SIZES: &str = "
    select pg_database_size(current_database()) >> 20,
        (select sum(size)::bigint >> 20 from pg_ls_waldir()),
        (select coalesce(sum(stored_bytes), 0)::bigint >> 20 from collections)";

/// Returns the size of the records' embeddings in MiB.
fn mib(records: usize) -> f64 {
    (records * RECORD_BYTES) as f64 / f64::from(1 << 20)
}

/// Appends `rate` MiB a second, or as much as the server accepts if that is less, and writes a row to `csv` for each sample.
pub(crate) fn run(rate: u32, duration: Duration, mut csv: impl Write) -> Result<()> {
    let schema = format!("sustained_{}", std::process::id());
    let location = support::postgres_log(&schema).context("run under src/postgres/cluster --one")?;
    let producer = support::open(&location);
    let consumer = support::open(&location);
    let sink = Sink::default();
    let _subscriptions = sink.subscribe(&consumer)?;
    let runtime = Runtime::new()?;
    let admin = runtime.block_on(outbox::connect())?;
    runtime.block_on(admin.batch_execute(&format!("set search_path = {schema}")))?;

    let appended = AtomicUsize::new(0);
    let append = |_, number: usize| {
        producer.submit_embeddings(format!("tenant-{}", number % TENANTS), &vec![record(); BATCH_RECORDS])?;
        appended.fetch_add(BATCH_RECORDS, Ordering::Relaxed);
        Ok(())
    };
    let start = Instant::now();
    let sleep_until = |time: Duration| thread::sleep(time.min(duration).saturating_sub(start.elapsed()));
    let admit = |number: usize| {
        sleep_until(Duration::from_secs_f64(mib(number * BATCH_RECORDS) / f64::from(rate)));
        start.elapsed() < duration
    };

    writeln!(csv, "target_mib_per_second,seconds,appended_mib,consumed_mib,stored_mib,database_mib,wal_mib")?;
    thread::scope(|scope| {
        let load = scope.spawn(|| produce(PRODUCERS, append, admit));
        for sample in (0..).take_while(|_| start.elapsed() < duration && !load.is_finished()) {
            sleep_until(SAMPLE_INTERVAL * sample);
            let sizes = runtime.block_on(admin.query_one(SIZES, &[]))?;
            let [database, wal, stored]: [i64; 3] = [0, 1, 2].map(|column| sizes.get(column));
            let seconds = start.elapsed().as_secs_f64();
            let consumed = mib(sink.len());
            let appended = mib(appended.load(Ordering::Relaxed));
            writeln!(csv, "{rate},{seconds:.1},{appended:.0},{consumed:.0},{stored},{database},{wal}")?;
        }
        load.join().unwrap().map(drop)
    })
}
