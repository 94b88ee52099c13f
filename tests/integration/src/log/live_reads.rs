//! Tests that every way to read a log works while its writer appends, purges, compacts and recycles.

use std::io;
use std::sync::Arc;

use fastrand::Rng;
use parking_lot::Mutex;
use stratalog::internal::{self, InspectItem};
use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{CompactOptions, Durability, Error, Log, Reader, Result, SeqId, StreamId, check};
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{batch, manual_options, open, sized};

/// A stream that is never purged.
const KEPT: StreamId = StreamId::from_u128(1);
const PURGED: StreamId = StreamId::from_u128(2);

/// Changes the log at random points between the storage calls of a reader.
struct Writer {
    log: Log,
    state: Mutex<WriterState>,
}

struct WriterState {
    rng: Rng,
    /// The number of times that the writer may still interrupt the reader.
    interruptions: u32,
    /// The SeqIds of the records of `KEPT`.
    kept: Vec<SeqId>,
}

impl Writer {
    fn write(&self, state: &mut WriterState) {
        let log = &self.log;
        let rng = &mut state.rng;
        for _ in 0..rng.u32(1..12) {
            match rng.u32(..10) {
                0 => state.kept.extend(log.stream(KEPT).append(batch(0, 2, 100)).unwrap().seq_ids()),
                1 | 2 => _ = log.stream(PURGED).purge(SeqId(log.committed().0 - rng.u64(..3))).unwrap(),
                3 => _ = log.compact(&CompactOptions::new()).unwrap(),
                4 => log.checkpoint().unwrap(),
                5 => log.run_maintenance().unwrap(),
                _ => _ = log.stream(PURGED).append(batch(0, 2, rng.usize(..16_000))).unwrap(),
            }
        }
    }
}

impl Hooks for Writer {
    fn before(&self, _operation: &str, _file: &str) -> io::Result<()> {
        let state = &mut *self.state.lock();
        if state.interruptions > 0 && state.rng.u32(..6) == 0 {
            state.interruptions -= 1;
            // Like another process, another thread holds none of the reader's locks.
            std::thread::scope(|scope| scope.spawn(|| self.write(state)).join()).unwrap();
        }
        Ok(())
    }

    fn read(&self, _bytes: usize) -> io::Result<()> {
        self.before("read", "")
    }
}

/// Reads to the end, and returns the SeqIds of `KEPT`. A purge may overtake a reader of `PURGED`.
fn drain(reader: &mut Reader) -> Result<Vec<SeqId>> {
    let mut kept = Vec::new();
    for record in reader {
        match record {
            Ok(record) => kept.extend((record.stream == KEPT).then_some(record.seq_id)),
            Err(Error::Purged { stream, .. }) if stream.id() == PURGED => {}
            Err(error) => return Err(error),
        }
    }
    Ok(kept)
}

/// Calls `read` on a read-only log that has fallen behind its writer, and is interrupted by it. The result
/// must be the records of `KEPT` up to some point, if there is one.
fn beside_writer(read: impl Fn(&Log, &dyn Storage) -> Result<Option<Vec<SeqId>>>) {
    let seeds = std::env::var("ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    for seed in 0..seeds {
        let files = MemoryStorage::new();
        let durability = [Durability::Sync, Durability::Buffered(None)][seed as usize % 2];
        let log = open(&manual_options().durability(durability), &files);
        let kept = log.stream(KEPT).append(batch(0, 3, 100)).unwrap().seq_ids().collect();
        let state = Mutex::new(WriterState { rng: Rng::with_seed(seed), interruptions: 0, kept });
        let storage = WrappedStorage::new(Arc::new(files), Writer { log, state });
        for round in 0..sized(1, 6) {
            let context = format!("seed {seed}, round {round}");
            storage.state.lock().interruptions = 2;
            let follower =
                manual_options().open_storage_read_only(Arc::new(storage.clone())).expect(&context);
            for _ in 0..3 {
                let committed = follower.committed();
                storage.write(&mut storage.state.lock());
                storage.state.lock().interruptions = if round == 0 { 60 } else { 6 };
                if let Some(seen) = read(&follower, &storage).expect(&context) {
                    let kept = &storage.state.lock().kept;
                    let visible = kept.partition_point(|seq_id| *seq_id <= committed);
                    assert!(
                        kept.starts_with(&seen) && seen.len() >= visible,
                        "{context}: {seen:?} of {kept:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn log_is_read() {
    beside_writer(|log, _| drain(&mut log.read(..)?).map(Some));
}

#[test]
fn kept_stream_is_read() {
    beside_writer(|log, _| drain(&mut log.stream(KEPT).read(..)?).map(Some));
}

#[test]
fn purged_stream_is_read() {
    beside_writer(|log, _| drain(&mut log.stream(PURGED).read(..)?).map(|_| None));
}

#[test]
fn log_is_followed() {
    beside_writer(|log, _| {
        let mut readers = [log.read(..)?, log.stream(KEPT).read(..)?, log.stream(PURGED).read(..)?];
        let mut seen = [const { Vec::new() }; 3];
        for _ in 0..3 {
            log.refresh()?;
            for (reader, seen) in readers.iter_mut().zip(&mut seen) {
                seen.extend(drain(reader)?);
            }
        }
        assert!(seen[1].starts_with(&seen[0]), "{seen:?}");
        Ok(seen.into_iter().next())
    });
}

#[test]
fn unconfirmed_records_are_counted() {
    beside_writer(|log, _| {
        log.admin().unconfirmed_records().map(|count| assert!(count <= 2, "{count}")).map(|()| None)
    });
}

#[test]
fn files_are_described() {
    beside_writer(|log, _| log.admin().directory_stats().map(|_| None));
}

#[test]
fn streams_are_described() {
    beside_writer(|log, _| {
        let committed = log.committed();
        let _ = log.stream(PURGED).stats();
        let listed = log.streams().into_iter().find(|stats| stats.stream == KEPT);
        let kept = drain(&mut log.stream(KEPT).read(..=committed)?)?;
        for stats in [listed, log.stream(KEPT).stats()] {
            assert!(stats.map_or(0, |stats| stats.last_log_offset.0) >= kept.len() as u64, "{stats:?}");
        }
        Ok(Some(kept))
    });
}

#[test]
fn positions_are_looked_up() {
    beside_writer(|log, _| {
        if log.committed() >= SeqId(3) {
            assert_eq!(log.first_seq_id_since(0)?, SeqId(1));
            assert_eq!(log.record(SeqId(3))?.unwrap().stream, KEPT);
        }
        log.stream(PURGED).first_log_offset_since(0).map(|_| None)
    });
}

#[test]
fn log_is_verified() {
    beside_writer(|_, storage| {
        let report = check::verify_storage(storage, &mut |_| ())?;
        assert!(report.is_clean(), "{:#?}", report.findings);
        Ok(None)
    });
}

#[test]
fn log_is_copied() {
    beside_writer(|log, _| {
        let copy = MemoryStorage::new();
        log.snapshot_to(&copy)?;
        drain(&mut open(&manual_options(), &copy).read(..)?).map(Some)
    });
}

#[test]
fn growing_segment_is_inspected() {
    let files = MemoryStorage::new();
    let log = open(&manual_options().segment_bytes(4 << 20), &files);
    let append = || log.stream(KEPT).append(batch(0, 1, 20_000)).unwrap().first_seq_id;
    // The first segments of a log are small.
    let is_large =
        |name: &String| files.open(name, Access::Read).is_ok_and(|file| file.size().unwrap() >= 2 << 20);
    let name =
        std::iter::repeat_with(append).map(|base| format!("{:020}.segment", base.0)).find(is_large).unwrap();
    let mut frames = 0;
    internal::inspect(&files, &name, &mut |item| {
        assert!(!matches!(item, InspectItem::Corruption { .. }), "{item:?}");
        if let InspectItem::Frame(_) = item {
            frames += 1;
            // Write past the part of the file that has been read ahead.
            (0..80).filter(|_| frames == 1).for_each(|_| _ = append());
        }
        Ok(())
    })
    .unwrap();
    assert!(frames > 80, "{frames}");
}
