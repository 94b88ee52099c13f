//! A power cut during a repair loses no intact records.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use fastrand::Rng;
use stratalog::storage::{SimulatedStorage, Storage, Survives};
use stratalog::{Error, Log, Maintenance, Record, check};

use super::support::{
    Sweep, fill, flip_bit, frames, options, scan_log, seed_count, segments, size, truncate, verify,
    zero_range,
};

fn random_survival(rng: &mut Rng) -> Survives {
    match rng.u64(..5) {
        0 => Survives::Nothing,
        1 => Survives::Everything,
        _ => Survives::Chance(rng.u8(..)),
    }
}

fn open(storage: &SimulatedStorage) -> stratalog::Result<Log> {
    options().open_storage(Arc::new(storage.clone()))
}

/// Returns a corrupt log and the records that an uninterrupted repair recovers from it.
fn corrupt_log(seed: u64, rng: &mut Rng) -> (SimulatedStorage, Vec<Record>) {
    let storage = SimulatedStorage::new(seed);
    // Without background threads, the seed alone determines where witness frames are written.
    let options = options().maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(storage.clone())).unwrap();
    for n in 0..50 {
        fill(&log, n..n + 1);
        if rng.u64(..4) == 0 {
            log.run_maintenance().unwrap();
        }
    }
    log.close().unwrap();
    let spans = frames(&storage);
    for _ in 0..1 + rng.u64(..3) {
        let frame = rng.choice(&spans).unwrap();
        let bit = frame.start * 8 + rng.u64(..(frame.end - frame.start) * 8);
        if !segments(&storage).contains(&frame.file) || size(&storage, &frame.file) < frame.end {
            continue;
        }
        match rng.u64(..6) {
            0 => zero_range(&storage, &frame.file, 0..200),
            1 => truncate(&storage, &frame.file, frame.start + 7),
            2 => storage.remove(&segments(&storage)[0]).unwrap(),
            _ => flip_bit(&storage, &frame.file, bit),
        }
    }
    for entry in storage.list().unwrap() {
        storage.open(&entry.name, stratalog::storage::Access::Write).unwrap().sync().unwrap();
    }
    storage.sync_directory().unwrap();
    let repaired = storage.after_kill();
    check::repair(Arc::new(repaired.clone())).unwrap();
    let log = open(&repaired).unwrap();
    (storage, scan_log(&log).records)
}

fn power_cut_during_repair_loses_no_intact_records(sweep: &Sweep) {
    let mut cuts = 0;
    for seed in sweep.sample(0..seed_count(60)) {
        let mut rng = Rng::with_seed(seed ^ 0xABCD);
        let (storage, expected) = corrupt_log(seed, &mut rng);
        let baseline = storage.after_kill();
        let end = check::force_repair(Arc::new(baseline.clone())).unwrap().last_seq_id;
        for _ in 0..12 {
            let cut = 1 + rng.u64(..baseline.calls());
            let context = format!("seed {seed}, cut at call {cut}");
            let interrupted = storage.after_kill();
            interrupted.capture_at_call(cut, Arc::new(AtomicU64::new(0)));
            check::force_repair(Arc::new(interrupted.clone())).unwrap();
            let Some((crashed, _)) = interrupted.take_capture() else { continue };
            let crashed = crashed.after_power_cut(random_survival(&mut rng), seed << 16 | cut);
            check::force_repair(Arc::new(crashed.clone()))
                .unwrap_or_else(|error| panic!("{context}: {error}"));
            // Cut the power again to check that the second repair is durable.
            let crashed = crashed.after_power_cut(Survives::Nothing, cut);
            assert!(verify(&crashed).is_clean(), "{context}: {:#?}", verify(&crashed).findings);
            let log = open(&crashed).unwrap_or_else(|error| panic!("{context}: {error}"));
            let scan = scan_log(&log);
            let seq_ids =
                |records: &[Record]| records.iter().map(|record| record.seq_id.0).collect::<Vec<_>>();
            assert_eq!(seq_ids(&scan.records), seq_ids(&expected), "{context}");
            assert!(scan.records == expected, "{context}: a record changed");
            assert!(scan.errors.iter().all(|error| matches!(error, Error::Gone { .. })), "{context}");
            assert!(log.committed() >= end, "{context}: {} before {end}", log.committed());
            cuts += 1;
        }
    }
    assert!(cuts > sweep.scale(300), "{cuts}");
}
sweep_tests!(power_cut_during_repair_loses_no_intact_records, 11);
