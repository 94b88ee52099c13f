//! `kill -9` in the middle of `snapshot` and `restore`, beside a writer: what had the name is whole, what was not
//! finished is no log, the next run ends it, and nothing is left over. `KILLS=200` for more of it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::program::*;
use stratalog::storage::DiskStorage;
use stratalog::{Batch, Error, Log, Options, Record, SeqId, StreamId, check};

/// All records of one moment: a reader of the whole log passes over what is purged while it reads.
fn records(log: &Log) -> Vec<Record> {
    loop {
        let records: Vec<Record> = log.reader(..).unwrap().collect::<Result<_, _>>().unwrap();
        let first = log.reader(..).unwrap().next_record().unwrap();
        if first.as_ref().map(|record| record.seq_id) == records.first().map(|record| record.seq_id) {
            return records;
        }
    }
}

/// Ends the writer, also if the test fails.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The newest SeqId of a directory with a whole copy; `None` if it is not there, or no log for anybody.
#[track_caller]
fn newest(directory: &Path, records: &[Record]) -> Option<SeqId> {
    if !directory.exists() || std::fs::read_dir(directory).unwrap().next().is_none() {
        return None;
    }
    let copy = match Log::open_read_only(directory) {
        Err(Error::NotALog { found, .. }) => {
            assert!(found.contains("unfinished"), "{}: {found}", directory.display());
            return None;
        }
        copy => copy.unwrap(),
    };
    let report = check::verify(&DiskStorage::existing(directory).unwrap(), &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{}: {:#?}", directory.display(), report.findings);
    let upto = copy.committed();
    // The log has purged more since.
    let left = records.first().map_or(SeqId(0), |record| record.seq_id);
    let due = records.iter().take_while(|record| record.seq_id <= upto);
    let found = self::records(&copy);
    let found = found.iter().skip_while(|record| record.seq_id < left);
    assert!(found.eq(due), "{} up to {upto}", directory.display());
    Some(upto)
}

/// Where the copies go: on the file system of the log they share its files, on another one each byte is written.
fn places() -> Vec<tempfile::TempDir> {
    let here = tempfile::tempdir().unwrap();
    let there = Path::new("/dev/shm").is_dir().then(|| tempfile::tempdir_in("/dev/shm").ok()).flatten();
    std::iter::once(here).chain(there).collect()
}

#[test]
fn what_is_there_is_whole_and_what_is_not_is_no_log() {
    let kills: u32 = std::env::var("KILLS").map_or(6, |kills| kills.parse().unwrap());
    let (dir, places) = (tempfile::tempdir().unwrap(), places());
    let source = dir.path().join("log");
    let log = Options::new().segment_bytes(64 << 10).open(&source).unwrap();
    let append =
        |n: u64| log.append(StreamId::from_u128(1), &Batch::one(&n.to_le_bytes().repeat(250))).unwrap();
    for n in 0..1_000 {
        append(n);
    }
    let (done, mut random) = (AtomicBool::new(false), Random::new());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0_u64.. {
                let newest = append(n).first_seq_id;
                if n.is_multiple_of(100) {
                    log.purge(StreamId::from_u128(1), SeqId(newest.0 - 900)).unwrap();
                }
                if done.load(Ordering::Relaxed) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        let _end = End(&done);
        for place in &places {
            let (target, restored) = (place.path().join("copy"), place.path().join("restored"));
            let partial = |of: &PathBuf| of.with_extension("partial");
            let snapshot = format!("snapshot --dir {} {}", source.display(), target.display());
            let restore = format!("restore {} --dir {}", target.display(), restored.display());
            let whole = [&snapshot, &restore].map(|line| {
                let started = Instant::now();
                run(line).fine();
                started.elapsed()
            });
            std::fs::remove_dir_all(&restored).unwrap();
            let (mut killed, mut held) = ([0; 2], newest(&target, &records(&log)));
            while killed.iter().any(|killed| *killed < kills) {
                killed[0] += u32::from(run_and_kill(&snapshot, whole[0], &mut random));
                let records = records(&log);
                let now = newest(&target, &records);
                assert!(now.is_some() && now >= held, "{now:?} after {held:?}");
                held = now;
                newest(&partial(&target), &records);

                killed[1] += u32::from(run_and_kill(&restore, whole[1], &mut random));
                newest(&partial(&restored), &records);
                if newest(&restored, &records).is_none() {
                    run(&restore).fine();
                }
                assert_eq!(newest(&restored, &records), held);
                assert!(!partial(&restored).exists());
                std::fs::remove_dir_all(&restored).unwrap();
            }
            run(&snapshot).fine();
            assert!(newest(&target, &records(&log)) >= held);
            assert!(!partial(&target).exists());
            println!("{}: {} snapshots and {} restores killed", place.path().display(), killed[0], killed[1]);
        }
    });
    let before = records(&log);
    log.close().unwrap();
    assert!(records(&Log::open(&source).unwrap()) == before);
}
