//! A fork of a long stream: what it costs, and how fast it is read beside its source.
#![allow(clippy::unwrap_used)]

mod support;

use std::hint::black_box;
use std::time::{Duration, Instant};

use stratalog::{Durability, Log, LogOffset, Options, StreamId};
use support::{batch, fresh, is_wanted, or_little, place, repeat, stream};

fn main() {
    if !is_wanted(&["fork"]) {
        return;
    }
    place();
    for (name, durability) in [("sync", Durability::Sync), ("buffered", Durability::Buffered)] {
        let directory = fresh();
        let records = or_little(1_000_000, 100);
        let filling = Options::new().durability(Durability::Buffered).open(directory.path()).unwrap();
        repeat(&filling, records / 10, &batch(10, 200));
        filling.close().unwrap();
        let log = Options::new().durability(durability).open(directory.path()).unwrap();
        let mut forks: Vec<Duration> = (1..=or_little(50, 2)).map(|n| fork(&log, n)).collect();
        let before = log.stats().bytes_since_checkpoint;
        forks.push(fork(&log, 1_000));
        let bytes = log.stats().bytes_since_checkpoint.saturating_sub(before);
        forks.sort_unstable();
        let (median, longest) = (forks[forks.len() / 2], forks[forks.len() - 1]);
        println!(
            "fork of {records} records, {name}: median {median:?}, longest {longest:?}, {bytes} bytes written"
        );
        let mut rates = [(0, "source"), (1, "fork")].map(|(n, name)| (n, name, Vec::new()));
        for _ in 0..or_little(15, 1) {
            for (n, _, rates) in &mut rates {
                rates.push(rate(&log, stream(*n), records));
            }
        }
        for (_, name, mut rates) in rates {
            rates.sort_unstable();
            println!("    {name} read at {} records/s (median)", rates[rates.len() / 2]);
        }
    }
}

fn fork(log: &Log, n: u64) -> Duration {
    let begun = Instant::now();
    log.fork(stream(0), stream(n), LogOffset(1)).unwrap();
    begun.elapsed()
}

fn rate(log: &Log, stream: StreamId, records: u64) -> u64 {
    let (begun, mut read) = (Instant::now(), 0);
    let mut reader = log.stream_reader(stream, ..).unwrap();
    while let Some(record) = reader.next_ref().unwrap() {
        black_box(record.payload);
        read += 1;
    }
    assert_eq!(read, records);
    (read as f64 / begun.elapsed().as_secs_f64()) as u64
}
