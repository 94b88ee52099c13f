//! A power cut during a repair leaves either a complete log or none.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use fastrand::Rng;
use stratalog::storage::{SimulatedStorage, Storage, Survives};
use stratalog::{Error, Log, Maintenance, check};

use super::support::{
    Sweep, fill, flip_bit, frames, options, scan_log, seed_count, segments, size, truncate, zero_range,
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

/// Returns a corrupt log.
fn corrupt_log(seed: u64, rng: &mut Rng) -> SimulatedStorage {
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
    storage
}

fn power_cut_during_repair_leaves_a_complete_log_or_none(sweep: &Sweep) {
    let mut cuts = 0;
    for seed in sweep.sample(0..seed_count(60)) {
        let mut rng = Rng::with_seed(seed ^ 0xABCD);
        let storage = corrupt_log(seed, &mut rng);
        let baseline = SimulatedStorage::new(seed);
        _ = check::repair_storage(&storage, &baseline, &mut |_| {}).unwrap();
        let calls = baseline.calls();
        let expected = scan_log(&open(&baseline.after_power_cut(Survives::Nothing, seed)).unwrap()).records;
        assert!(!expected.is_empty(), "seed {seed}");
        for cut in (0..8).map(|_| 1 + rng.u64(..calls)).chain(calls - 3..=calls).collect::<Vec<_>>() {
            let context = format!("seed {seed}, cut at call {cut}");
            let target = SimulatedStorage::new(seed);
            target.capture_at_call(cut, Arc::new(AtomicU64::new(0)));
            _ = check::repair_storage(&storage, &target, &mut |_| {}).unwrap();
            let Some((crashed, _)) = target.take_capture() else { continue };
            let crashed = crashed.after_power_cut(random_survival(&mut rng), seed << 16 | cut);
            cuts += 1;
            if crashed.list().unwrap().is_empty() {
                continue;
            }
            match open(&crashed) {
                Ok(log) => assert!(scan_log(&log).records == expected, "{context}"),
                Err(error) => assert!(matches!(error, Error::NotALog { .. }), "{context}: {error}"),
            }
        }
    }
    assert!(cuts > sweep.scale(300), "{cuts}");
}
sweep_tests!(power_cut_during_repair_leaves_a_complete_log_or_none, 11);
