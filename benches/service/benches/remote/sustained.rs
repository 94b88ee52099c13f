//! Records the size of a PostgreSQL database under a steady load of batches, beside a consumer that purges them.

use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use stratalog::SeqId;
use stratalog::ingest::{Ingest, OperationRecord};
use tokio::runtime::Runtime;

use crate::queue::{PRODUCERS, RECORD_BYTES, Sink, produce, record};
use crate::{outbox, support};

const TENANTS: usize = 100;
const BATCH_RECORDS: usize = 100;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const OUTAGE_START: Duration = Duration::from_secs(60);

const COLUMNS: &str = "target_mib_per_second,seconds,appended_mib,consumed_mib,\
                       stored_mib,database_mib,wal_mib,vacuums,vacuum_seconds";

/// Returns the sizes in MiB of the database, of PostgreSQL's WAL, and of the records that have not been deleted. Then follow
/// the number and the total duration of the clients' vacuums. Only PostgreSQL 18 and later measure the duration.
const SAMPLE: &str = "
    select pg_database_size(current_database()) >> 20,
        (select sum(size)::bigint >> 20 from pg_ls_waldir()),
        (select coalesce(sum(stored_bytes), 0)::bigint >> 20 from collections),
        max(vacuum_count),
        coalesce(round(sum((to_jsonb(statistics) ->> 'total_vacuum_time')::numeric) / 1000, 1)::text, '')
    from pg_class join pg_stat_all_tables statistics on relid in (oid, reltoastrelid)
    where oid = 'batches'::regclass";

/// Returns the size of the records' embeddings in MiB.
fn mib(records: usize) -> f64 {
    (records * RECORD_BYTES) as f64 / f64::from(1 << 20)
}

/// A steady load of batches.
pub(crate) struct Load {
    /// The MiB to append each second. The producers fall behind if the server accepts less.
    pub(crate) rate: u32,
    pub(crate) duration: Duration,
    /// The time for which the consumer is stopped, from [`OUTAGE_START`] on.
    pub(crate) outage: Duration,
    /// The size of the records that are stored before the load, and never purged.
    pub(crate) retained_mib: u32,
}

impl Load {
    /// Runs the load on a new log, and writes a row to `csv` for each sample.
    pub(crate) fn run(&self, mut csv: impl Write) -> Result<()> {
        let Load { rate, duration, outage, retained_mib } = *self;
        let schema = format!("sustained_{}", std::process::id());
        let location = support::postgres_log(&schema).context("run under src/postgres/cluster --one")?;
        let producer = support::open(&location);
        let consumer = support::open(&location);
        let runtime = Runtime::new()?;
        let admin = runtime.block_on(outbox::connect())?;
        runtime.block_on(admin.batch_execute(&format!("set search_path = {schema}")))?;
        if retained_mib > 0 {
            retain(&producer, retained_mib)?;
            // Autovacuum would have visited old records long ago.
            runtime.block_on(admin.batch_execute("vacuum batches"))?;
        }
        let sink = Sink::default();
        let mut subscriptions = None;

        let appended = AtomicUsize::new(0);
        let append = |_, number: usize| {
            producer.submit_embeddings(format!("tenant-{}", number % TENANTS), &batch())?;
            appended.fetch_add(BATCH_RECORDS, Ordering::Relaxed);
            Ok(())
        };
        let start = Instant::now();
        let sleep_until = |time: Duration| thread::sleep(time.min(duration).saturating_sub(start.elapsed()));
        let admit = |number: usize| {
            sleep_until(Duration::from_secs_f64(mib(number * BATCH_RECORDS) / f64::from(rate)));
            start.elapsed() < duration
        };

        writeln!(csv, "{COLUMNS}")?;
        thread::scope(|scope| {
            let load = scope.spawn(|| produce(PRODUCERS, append, admit));
            for sample in (0..).take_while(|_| start.elapsed() < duration && !load.is_finished()) {
                let time = SAMPLE_INTERVAL * sample;
                sleep_until(time);
                if (OUTAGE_START..OUTAGE_START + outage).contains(&time) {
                    subscriptions = None;
                } else if subscriptions.is_none() {
                    subscriptions = Some(sink.subscribe(&consumer)?);
                }
                let row = runtime.block_on(admin.query_one(SAMPLE, &[]))?;
                let [database, wal, stored, vacuums]: [i64; 4] = [0, 1, 2, 3].map(|column| row.get(column));
                let vacuum_seconds: &str = row.get(4);
                let seconds = start.elapsed().as_secs_f64();
                let consumed = mib(sink.len());
                let appended = mib(appended.load(Ordering::Relaxed));
                write!(csv, "{rate},{seconds:.1},{appended:.0},{consumed:.0},")?;
                writeln!(csv, "{stored},{database},{wal},{vacuums},{vacuum_seconds}")?;
            }
            load.join().unwrap().map(drop)
        })
    }
}

fn batch() -> Vec<OperationRecord> {
    vec![record(); BATCH_RECORDS]
}

/// Stores records that the consumer has already passed, and that a second cursor keeps.
fn retain(log: &Ingest, total_mib: u32) -> Result<()> {
    eprintln!("storing {total_mib} MiB");
    let archive = |producer| log.collection(format!("archive-{producer}"));
    let append = |producer, _| Ok(archive(producer).append(batch()).map(drop)?);
    produce(PRODUCERS, append, |number| mib(number * BATCH_RECORDS) < f64::from(total_mib))?;
    for collection in (0..PRODUCERS).map(archive) {
        let last = collection.append(&[record()])?.first_seq_id;
        collection.cursor("archive").advance(SeqId(0))?;
        collection.cursor("consumer").advance(last)?;
    }
    Ok(())
}
