//! Durable appends while the log compacts what was deleted before.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use stratalog::CompactOptions;

use super::{NAME, Open, options, stream};
use crate::appends::{Appends, warm_up};
use crate::contender::{Kind, Promise, Store};
use crate::payload::Payload;
use crate::place::Place;
use crate::row::{Against, Bar, Entry, Figure, Goal, RATE, Sample, Spec};

const RECORD: usize = 2_048;
const PRODUCERS: usize = 4;
/// Of it the half is deleted: more than is compacted in the time.
const FILLED: u64 = 512 << 20;
/// Smaller than by default, so that some are finished in the time.
const SEGMENT: u64 = 8 << 20;
const WITHOUT: &str = "without compaction";

pub(crate) fn rows() -> Vec<Spec> {
    let without = |figure: &'static str| Against::Entry(WITHOUT.to_owned(), figure);
    vec![Spec {
        name: "compaction".to_owned(),
        title: format!("durable appends beside a compaction in the background, {PRODUCERS} producers, 2 KiB"),
        figures: vec![RATE, Figure::lower("p99", "us"), Figure::higher("read", "MiB/s")],
        goals: vec![
            Goal::of(NAME, RATE.name, without(RATE.name), Bar::AtLeast(0.9)),
            Goal::of(NAME, "p99", without("p99"), Bar::Shown),
        ],
        build: Box::new(|bench| {
            let mut appends = Appends::new(bench, Promise::Durable, RECORD).producers(PRODUCERS);
            appends.seconds *= 4.0;
            let entry = |name: &str, compacts: bool| {
                let place = Arc::clone(&bench.place);
                Entry::new(name, Kind::Ours, move |_| measure(&place, appends, compacts))
            };
            Ok(vec![entry(NAME, true), entry(WITHOUT, false)])
        }),
    }]
}

fn measure(place: &Place, appends: Appends, compacts: bool) -> Result<Sample> {
    let payload = Payload::new(RECORD);
    let scratch = place.scratch(appends.most_bytes * 2 + 3 * FILLED)?;
    let open = Open {
        log: options(Promise::Process)
            .segment_bytes(SEGMENT)
            .compact_in_background(None)
            .open(scratch.path())?,
    };
    // A record of each stream in turn.
    let mut producers = [open.producer(90)?, open.producer(91)?];
    for n in 0..FILLED as usize / RECORD / 64 {
        let records: Vec<&[u8]> = (0..64).map(|k| payload.record(n * 64 + k)).collect();
        producers[n % 2].append(&records)?;
    }
    drop(producers);
    open.log.delete_stream(stream(90))?;
    open.log.close()?;
    place.let_writes_end()?;

    let what = compacts.then(|| CompactOptions::new().min_garbage_ratio(0.4));
    let open = Open {
        log: options(Promise::Durable)
            .segment_bytes(SEGMENT)
            .compact_in_background(what)
            .open(scratch.path())?,
    };
    // It begins a second after the log was opened, and goes on for longer than is measured.
    let begun = std::time::Instant::now();
    while begun.elapsed() < Duration::from_millis(1_300) {
        warm_up(&open, &payload, 1 << 20, appends.batch)?;
    }
    let before = open.log.stats().compaction.read_bytes;
    let ran = appends.produce(&open, &payload)?;
    let after = open.log.stats().compaction;
    ensure!(
        !compacts || (after.dead_bytes > 0 && after.read_bytes > before),
        "expected a compaction from the beginning to the end, found {after:?}: give other --seconds"
    );
    let read = (after.read_bytes - before) as f64 / ran.seconds / f64::from(1 << 20);
    let mut sample = ran.sample();
    sample.push(("read", read));
    open.log.close()?;
    drop(scratch);
    place.let_writes_end()?;
    Ok(sample)
}
