//! What is done to a directory at any moment of a load: nothing acknowledged is lost while the files are there,
//! no other log is touched, and a writer that cannot go on says so. `ROUNDS=200` tries as many moments of each.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use crate::corruption::verbs::{CURRENT_DIRECTORY, append, options, stream, verify};
use stratalog::storage::DiskStorage;
use stratalog::{Batch, Durability, Error, Log};
use testkit::{files, remove_directory};

/// SeqId and payload of what was acknowledged.
type Acknowledged = BTreeMap<u64, Vec<u8>>;

struct Load {
    acknowledged: Acknowledged,
    failure: Option<Error>,
}

/// Also when an assertion fails.
struct StopProducers<'a>(&'a AtomicBool);

impl Drop for StopProducers<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn rounds() -> u64 {
    std::env::var("ROUNDS").map_or(2, |rounds| rounds.parse().unwrap())
}

/// Runs two producers, does something to the directory at a random moment, and lets them go on for a while.
fn load(log: &Log, moment: u64, act: impl FnOnce()) -> Load {
    let (done, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let producer = |number: u64| {
        let mut load = Load { acknowledged: Acknowledged::new(), failure: None };
        for n in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let mut payload = format!("{number} {n} ").into_bytes();
            payload.resize(20 + (n as usize * 997) % 3000, n as u8);
            match log.append(stream(number), &Batch::one(&payload)) {
                Ok(appended) => drop(load.acknowledged.insert(appended.first_seq_id.0, payload)),
                Err(error) => {
                    load.failure = Some(error);
                    break;
                }
            }
            done.fetch_add(1, Ordering::Relaxed);
        }
        load
    };
    thread::scope(|scope| {
        let producer = &producer;
        let producers = [1, 2].map(|number| scope.spawn(move || producer(number)));
        let ended = || producers.iter().all(|producer| producer.is_finished());
        while done.load(Ordering::Relaxed) < moment && !ended() {
            thread::yield_now();
        }
        let stopped = StopProducers(&stop);
        act();
        // Enough for new segments and checkpoints.
        let after = done.load(Ordering::Relaxed) + 150;
        while done.load(Ordering::Relaxed) < after && !ended() {
            thread::yield_now();
        }
        drop(stopped);
        let loads = producers.map(|producer| producer.join().unwrap());
        loads.into_iter().reduce(|mut all, more| {
            all.acknowledged.extend(more.acknowledged);
            all.failure = all.failure.or(more.failure);
            all
        })
    })
    .unwrap()
}

/// The directory holds what was acknowledged and nothing else, and the producers were not held up.
#[track_caller]
fn assert_holds(directory: &Path, load: &Load) {
    let report = verify(&DiskStorage::existing(directory).unwrap());
    assert!(report.is_clean(), "{:#?}", report.findings);
    let log = options().open(directory).unwrap();
    let found = log.reader(..).unwrap().map(Result::unwrap);
    let found: Acknowledged = found.map(|record| (record.seq_id.0, record.payload.to_vec())).collect();
    assert!(load.failure.is_none(), "{:?}", load.failure);
    assert!(found == load.acknowledged, "{} found, {} due", found.len(), load.acknowledged.len());
}

/// Runs `round` for each durability at moments that differ from run to run.
fn at_moments(round: impl Fn(&Path, &Log, u64)) {
    let seed = std::process::id().wrapping_mul(0x9E37_79B9);
    for n in 0..rounds() {
        for durability in [Durability::Sync, Durability::Buffered] {
            let both = tempfile::tempdir().unwrap();
            let options = options().durability(durability).recycle(n % 2 == 1);
            let log = options.open(both.path().join("log")).unwrap();
            // After the first record: an empty log has nothing to lose.
            round(both.path(), &log, 1 + (u64::from(seed) ^ (n * 0x2545_F491)) % 400);
        }
    }
}

#[test]
fn a_directory_that_is_replaced_by_another_log() {
    at_moments(|both, log, moment| {
        let (path, moved, other) = (both.join("log"), both.join("moved"), both.join("other"));
        let theirs = options().open(&other).unwrap();
        append(&theirs, 0);
        theirs.close().unwrap();
        let before = files(&other);
        let load = load(log, moment, || {
            fs::rename(&path, &moved).unwrap();
            fs::rename(&other, &path).unwrap();
        });
        log.close().unwrap();
        assert_holds(&moved, &load);
        assert_eq!(files(&path).into_values().collect::<Vec<_>>(), before.into_values().collect::<Vec<_>>());
    });
}

#[test]
fn a_directory_that_is_removed() {
    at_moments(|both, log, moment| {
        let path = both.join("log");
        let load = load(log, moment, || {
            remove_directory(&path);
            fs::create_dir(&path).unwrap();
        });
        assert!(load.failure.is_some(), "the writer says why it cannot go on");
        assert!(log.close().is_err());
        assert_eq!(files(&path), BTreeMap::new());
    });
}

#[test]
fn a_lock_file_that_is_removed_while_a_second_writer_tries() {
    at_moments(|both, log, moment| {
        let path = both.join("log");
        let load = load(log, moment, || {
            for _ in 0..20 {
                let _ = fs::remove_file(path.join("LOCK"));
                let second = options().open(&path);
                assert!(matches!(second, Err(Error::Locked { .. })), "{second:?}");
            }
        });
        log.close().unwrap();
        assert_holds(&path, &load);
    });
}

#[test]
fn a_process_that_changes_its_directory() {
    let _alone = CURRENT_DIRECTORY.lock();
    let before = std::env::current_dir().unwrap();
    let seed = u64::from(std::process::id()).wrapping_mul(0x2545_F491);
    for n in 0..rounds() {
        for durability in [Durability::Sync, Durability::Buffered] {
            let both = tempfile::tempdir().unwrap();
            let elsewhere = both.path().join("elsewhere");
            fs::create_dir_all(elsewhere.join("log")).unwrap();
            std::env::set_current_dir(both.path()).unwrap();
            let log = options().durability(durability).open("log").unwrap();
            let load = load(&log, (seed ^ (n * 0x9E37_79B9)) % 400, || {
                std::env::set_current_dir(&elsewhere).unwrap();
            });
            log.close().unwrap();
            std::env::set_current_dir(&before).unwrap();
            assert_holds(&both.path().join("log"), &load);
            assert_eq!(files(&elsewhere.join("log")), BTreeMap::new());
        }
    }
}

/// As backup tools copy: with holes where there are zeros, and with shared blocks where a file system has them.
#[test]
fn a_copy_with_holes_or_shared_blocks_that_gets_a_writer_of_its_own() {
    for how in ["--sparse=always", "--reflink=auto"] {
        at_moments(|both, log, moment| {
            let (path, copy) = (both.join("log"), both.join("copy"));
            let load = load(log, moment, || {
                // Names come and go, so it may miss some.
                let copied = Command::new("cp").args(["-r", how]).args([&path, &copy]).output().unwrap();
                assert!(copy.is_dir(), "{copied:?}");
                write_to_copy(&copy);
            });
            log.close().unwrap();
            assert_holds(&path, &load);
        });
    }
}

/// It is no snapshot: it opens, or says what is missing.
fn write_to_copy(copy: &Path) {
    if let Ok(other) = options().open(copy) {
        for _ in 0..40 {
            other.append(stream(3), &Batch::one(&vec![3; 2000])).unwrap();
        }
        other.close().unwrap();
    }
}

#[test]
fn a_copy_by_hard_links_that_gets_a_writer_of_its_own() {
    at_moments(|both, log, moment| {
        let (path, copy) = (both.join("log"), both.join("copy"));
        let load = load(log, moment, || {
            fs::create_dir(&copy).unwrap();
            for entry in fs::read_dir(&path).unwrap().map(Result::unwrap) {
                // Names come and go; each directory has a LOCK of its own.
                if entry.file_name() != "LOCK" {
                    let _ = fs::hard_link(entry.path(), copy.join(entry.file_name()));
                }
            }
            write_to_copy(&copy);
        });
        log.close().unwrap();
        assert_holds(&path, &load);
    });
}
