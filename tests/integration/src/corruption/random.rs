//! Arbitrary damage, several pieces at once: nothing panics or hangs, no record ever changes, and a
//! repair leads to a log without damage.

use std::collections::HashMap;

use crate::corruption::verbs::{
    Reading, all, closed_log, content, copy, crashed_log, flip_bit, names, open, repair, size, truncate,
    verify, write, zero_range,
};
use stratalog::check::Severity;
use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Error, Record, SeqId};

/// A small generator of numbers that can be foretold: a failing seed is run again as it was.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % sides.max(1)
    }
}

fn damage(storage: &MemoryStorage, dice: &mut Dice) -> String {
    let files = names(storage, "");
    let name = files[dice.roll(files.len() as u64) as usize].clone();
    let len = size(storage, &name);
    if len == 0 {
        return String::new();
    }
    let at = dice.roll(len);
    let end = (at + 1 + dice.roll(9_000)).min(len);
    match dice.roll(9) {
        0..=3 => {
            flip_bit(storage, &name, at * 8 + dice.roll(8));
            format!("flip {name} {at}")
        }
        4 => {
            zero_range(storage, &name, at..end);
            format!("zero {name} {at}..{end}")
        }
        5 => {
            let mut bytes = content(storage, &name);
            bytes[at as usize..end as usize].iter_mut().for_each(|byte| *byte = dice.roll(256) as u8);
            write(storage, &name, &bytes);
            format!("noise {name} {at}..{end}")
        }
        6 => {
            truncate(storage, &name, at);
            format!("truncate {name} {at}")
        }
        7 => {
            storage.remove(&name).unwrap();
            format!("remove {name}")
        }
        _ => {
            // Part of a segment written to another place: whole frames where they don't belong.
            let mut bytes = content(storage, &name);
            let to = dice.roll(len - (end - at)) as usize / 8 * 8;
            bytes.copy_within(at as usize..end as usize, to);
            write(storage, &name, &bytes);
            format!("move {name} {at}..{end} to {to}")
        }
    }
}

#[test]
fn any_damage_is_survived_and_repaired() {
    let logs = [closed_log(), crashed_log()];
    let due: Vec<Vec<Record>> = logs.iter().map(|log| all(&open(&log.copy().unwrap()).unwrap())).collect();
    let mut repaired = 0;
    // DAMAGE_SEEDS=100000 makes a long run of it.
    let seeds = std::env::var("DAMAGE_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(300u64);
    for seed in 1..=seeds {
        let which = (seed % 2) as usize;
        let mut dice = Dice(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let damaged = logs[which].copy().unwrap();
        let done: Vec<String> = (0..1 + dice.roll(4)).map(|_| damage(&damaged, &mut dice)).collect();
        let what = format!("seed {seed}: {done:?}");
        let held: HashMap<SeqId, &Record> = due[which].iter().map(|record| (record.seq_id, record)).collect();
        let intact = |records: &[Record]| {
            assert!(
                records.iter().all(|record| held.get(&record.seq_id) == Some(&record)),
                "{what}: a record changed"
            );
            assert!(records.is_sorted_by_key(|record| record.seq_id), "{what}");
        };
        if names(&damaged, "").is_empty() {
            continue;
        }
        let report = verify(&damaged);
        if let Ok(log) = open(&damaged.copy().unwrap()) {
            intact(&Reading::of(log.reader(..).unwrap()).records);
        }
        match repair(&damaged) {
            Ok(done) => {
                assert_eq!(done.actions.is_empty(), report.is_clean(), "{what}");
                let again = verify(&damaged);
                assert!(again.is_clean(), "{what}: {:#?}", again.findings);
                let log = open(&damaged).unwrap_or_else(|error| panic!("{what}: {error}"));
                let reading = Reading::of(log.reader(..).unwrap());
                intact(&reading.records);
                let told = reading.errors.iter().all(|error| matches!(error, Error::Gone { .. }));
                assert!(told, "{what}: {:?}", reading.errors);
                assert!(reading.records.len() as u64 >= report.records, "{what}: lost more than was damaged");
                log.close().unwrap();
                assert!(verify(&damaged).is_clean(), "{what}");
                assert!(repair(&damaged).unwrap().actions.is_empty(), "{what}");
                repaired += u64::from(!report.is_clean());
            }
            Err(error) => {
                let refused = matches!(error, Error::UnsupportedVersion { .. }) || error.is_corruption();
                assert!(refused, "{what}: {error}");
                assert!(report.findings.iter().any(|f| f.severity == Severity::Damage), "{what}: {error}");
            }
        }
    }
    assert!(repaired > seeds / 2, "{repaired} of {seeds}");
}

#[test]
fn a_directory_of_noise_is_survived() {
    for seed in 1..=60u64 {
        let mut dice = Dice(seed.wrapping_mul(0xD134_2543_DE82_EF95));
        let storage = closed_log();
        for name in names(&storage, "") {
            let mut bytes = content(&storage, &name);
            for byte in &mut bytes {
                if dice.roll(50) < seed {
                    *byte = dice.roll(256) as u8;
                }
            }
            write(&storage, &name, &bytes);
        }
        copy(&storage, "checkpoint-0", "00000000000000000009.segment");
        let report = verify(&storage);
        assert!(!report.is_clean());
        let _ = open(&storage.copy().unwrap()).map(|log| Reading::of(log.reader(..).unwrap()).records.len());
        if repair(&storage).is_ok() {
            let again = verify(&storage);
            assert!(again.is_clean(), "seed {seed}: {:#?}", again.findings);
            assert!(open(&storage).is_ok(), "seed {seed}");
        }
    }
}
