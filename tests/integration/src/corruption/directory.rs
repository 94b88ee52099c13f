//! An open log keeps using its directory whatever happens to the path. It never touches another directory,
//! and appends fail if its own is removed.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use stratalog::storage::DiskStorage;
use stratalog::{Batch, Durability, Error, Log, Options, Record};
use testkit::{StopOnDrop, files, remove_directory};

use super::support::{append, assert_clean, fill, options, read_all, stream};

const DURABILITIES: [Durability; 3] =
    [Durability::Sync, Durability::Buffered(None), Durability::Buffered(Some(Duration::from_millis(5)))];

/// Verifies the log in `directory` and returns its records.
fn verified_records(directory: &Path) -> Vec<Record> {
    assert_clean(&DiskStorage::existing(directory).unwrap(), "verify");
    let log = options().open(directory).unwrap();
    let records = read_all(&log);
    log.close().unwrap();
    records
}

/// No other test may change the working directory, or use a relative path.
#[test]
fn log_survives_chdir() {
    for durability in DURABILITIES {
        let root = tempfile::tempdir().unwrap();
        let elsewhere = root.path().join("elsewhere");
        fs::create_dir_all(elsewhere.join("log")).unwrap();
        let before = std::env::current_dir().unwrap();
        std::env::set_current_dir(root.path()).unwrap();
        let log = options().durability(durability).open("log").unwrap();
        let follower = options().open_read_only("log").unwrap();
        append(&log, 0);
        std::env::set_current_dir(&elsewhere).unwrap();
        fill(&log, 1..100);
        let expected = read_all(&log);
        follower.refresh().unwrap();
        let follower_records = read_all(&follower);
        log.close().unwrap();
        std::env::set_current_dir(before).unwrap();
        assert_eq!(follower_records, expected[..follower_records.len()]);
        assert_eq!(files(&elsewhere.join("log")), BTreeMap::new());
        assert_eq!(verified_records(&root.path().join("log")), expected);
    }
}

#[test]
#[cfg_attr(windows, ignore = "Windows cannot rename the directory of an open log")]
fn log_follows_renamed_directory() {
    for durability in DURABILITIES {
        for replaced in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join("log");
            let moved = root.path().join("moved");
            let log = options().durability(durability).open(&path).unwrap();
            fill(&log, 0..10);
            fs::rename(&path, &moved).unwrap();
            let mut other_files = BTreeMap::new();
            if replaced {
                let other = options().open(&path).unwrap();
                fill(&other, 0..5);
                other.close().unwrap();
                other_files = files(&path);
            }
            fill(&log, 10..100);
            let expected = read_all(&log);
            log.close().unwrap();
            assert_eq!(verified_records(&moved), expected, "{durability:?}");
            match replaced {
                true => assert_eq!(files(&path), other_files, "{durability:?}"),
                false => assert!(!path.exists(), "{durability:?}"),
            }
        }
    }
}

#[test]
#[cfg_attr(windows, ignore = "Windows cannot remove the directory of an open log")]
fn sync_append_to_removed_directory_fails_immediately() {
    for keeps_directory in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("log");
        let log = options().open(&path).unwrap();
        append(&log, 0);
        for file in fs::read_dir(&path).unwrap() {
            // The log may rename a file concurrently.
            let _ = fs::remove_file(file.unwrap().path());
        }
        if !keeps_directory {
            remove_directory(&path);
        }
        for _ in 0..3 {
            let error = log.stream(stream(1)).append(["lost"]).unwrap_err();
            assert!(error.to_string().contains("removed"), "{error}");
        }
        assert!(log.close().is_err());
    }
}

/// The next sync detects the removal, and both write paths also check periodically.
#[test]
#[cfg_attr(windows, ignore = "Windows cannot remove the directory of an open log")]
fn unsynced_append_to_removed_directory_fails_eventually() {
    let hour = Durability::Buffered(Some(Duration::from_secs(3600)));
    for (durability, bytes) in
        [(Durability::Buffered(None), 4), (Durability::Buffered(None), 9 << 10), (hour, 4), (hour, 9 << 10)]
    {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("log");
        let idle = Duration::from_secs(3600);
        let log = Options::new().durability(durability).witness_delay(idle).open(&path).unwrap();
        append(&log, 0);
        remove_directory(&path);
        let append = |_| log.stream(stream(1)).append(Batch::one(vec![7; bytes]));
        let errors: Vec<_> = (0..100).filter_map(|n| append(n).err()).collect();
        assert!(errors.len() >= 36, "{durability:?}, {bytes} bytes: {} acknowledged", 100 - errors.len());
        assert!(errors.iter().all(|error| error.to_string().contains("removed")), "{errors:?}");
    }
}

/// Payloads of acknowledged records, by SeqId.
type Acknowledged = BTreeMap<u64, Vec<u8>>;

struct LoadResult {
    acknowledged: Acknowledged,
    failure: Option<Error>,
}

/// Returns the number of rounds per test. Set `ROUNDS` for a longer run.
fn rounds() -> u64 {
    std::env::var("ROUNDS").map_or(2, |rounds| rounds.parse().unwrap())
}

/// Runs two producers, calls `action` after `trigger_count` appends, and stops them 150 appends later.
fn run_load(log: &Log, trigger_count: u64, action: impl FnOnce()) -> LoadResult {
    let append_count = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let producer = |number: u64| {
        let mut load = LoadResult { acknowledged: Acknowledged::new(), failure: None };
        for n in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let mut payload = format!("{number} {n} ").into_bytes();
            payload.resize(20 + (n as usize * 997) % 3000, n as u8);
            match log.stream(stream(number)).append(Batch::one(&payload)) {
                Ok(appended) => drop(load.acknowledged.insert(appended.first_seq_id.0, payload)),
                Err(error) => {
                    load.failure = Some(error);
                    break;
                }
            }
            append_count.fetch_add(1, Ordering::Relaxed);
        }
        load
    };
    thread::scope(|scope| {
        let producer = &producer;
        let producers = [1, 2].map(|number| scope.spawn(move || producer(number)));
        let all_finished = || producers.iter().all(|producer| producer.is_finished());
        while append_count.load(Ordering::Relaxed) < trigger_count && !all_finished() {
            thread::yield_now();
        }
        let guard = StopOnDrop(&stop);
        action();
        // This is enough to create new segments and checkpoints.
        let after = append_count.load(Ordering::Relaxed) + 150;
        while append_count.load(Ordering::Relaxed) < after && !all_finished() {
            thread::yield_now();
        }
        drop(guard);
        let loads = producers.map(|producer| producer.join().unwrap());
        loads.into_iter().reduce(|mut total, other| {
            total.acknowledged.extend(other.acknowledged);
            total.failure = total.failure.or(other.failure);
            total
        })
    })
    .unwrap()
}

/// Asserts that no append failed and that the log contains exactly the acknowledged records.
#[track_caller]
fn assert_matches_load(directory: &Path, load: &LoadResult) {
    let records = verified_records(directory).into_iter();
    let records: Acknowledged = records.map(|record| (record.seq_id.0, record.payload.to_vec())).collect();
    assert!(load.failure.is_none(), "{:?}", load.failure);
    assert!(records == load.acknowledged, "{} read, {} acknowledged", records.len(), load.acknowledged.len());
}

/// Calls `round` for each durability mode with a parent directory, a log and a random append count.
fn run_rounds(round: impl Fn(&Path, &Log, u64)) {
    for n in 0..rounds() {
        for durability in [Durability::Sync, Durability::Buffered(None)] {
            let root = tempfile::tempdir().unwrap();
            let options = options().durability(durability).recycle(n % 2 == 1);
            let log = options.open(root.path().join("log")).unwrap();
            round(root.path(), &log, fastrand::u64(1..=400));
        }
    }
}

#[test]
#[cfg_attr(windows, ignore = "Windows cannot rename the directory of an open log")]
fn replace_directory_under_load() {
    run_rounds(|root, log, trigger_count| {
        let path = root.join("log");
        let moved = root.join("moved");
        let other = root.join("other");
        let other_log = options().open(&other).unwrap();
        append(&other_log, 0);
        other_log.close().unwrap();
        let before = files(&other);
        let load = run_load(log, trigger_count, || {
            fs::rename(&path, &moved).unwrap();
            fs::rename(&other, &path).unwrap();
        });
        log.close().unwrap();
        assert_matches_load(&moved, &load);
        assert_eq!(files(&path).into_values().collect::<Vec<_>>(), before.into_values().collect::<Vec<_>>());
    });
}

#[test]
#[cfg_attr(windows, ignore = "Windows cannot remove the directory of an open log")]
fn remove_directory_under_load() {
    run_rounds(|root, log, trigger_count| {
        let path = root.join("log");
        let load = run_load(log, trigger_count, || {
            remove_directory(&path);
            fs::create_dir(&path).unwrap();
        });
        assert!(load.failure.is_some(), "appends should fail");
        let _ = log.checkpoint();
        assert!(log.close().is_err());
        assert_eq!(files(&path), BTreeMap::new());
    });
}

#[test]
fn remove_lock_file_under_load() {
    run_rounds(|root, log, trigger_count| {
        let path = root.join("log");
        let load = run_load(log, trigger_count, || {
            for _ in 0..20 {
                let _ = fs::remove_file(path.join("LOCK"));
                let second = options().open(&path);
                assert!(matches!(second, Err(Error::Locked { .. })), "{second:?}");
            }
        });
        log.close().unwrap();
        assert_matches_load(&path, &load);
    });
}

/// Backup tools create sparse files, and share blocks if the file system supports it.
#[test]
fn write_to_sparse_or_reflinked_copy_under_load() {
    // `fs::copy` shares blocks where it can.
    for copy_file in [copy_sparse, |from: &Path, to: &Path| fs::copy(from, to).map(drop)] {
        run_rounds(|root, log, trigger_count| {
            let path = root.join("log");
            let copy = root.join("copy");
            let load = run_load(log, trigger_count, || {
                fs::create_dir(&copy).unwrap();
                for entry in fs::read_dir(&path).unwrap().map(Result::unwrap) {
                    // Files may vanish concurrently.
                    let _ = copy_file(&entry.path(), &copy.join(entry.file_name()));
                }
                write_to_copy(&copy);
            });
            log.close().unwrap();
            assert_matches_load(&path, &load);
        });
    }
}

/// Copies a file, with a hole in place of the zeros at its end.
fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    let bytes = fs::read(from)?;
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    fs::write(to, &bytes[..end])?;
    fs::File::options().write(true).open(to)?.set_len(bytes.len() as u64)
}

/// Appends to the copy if it opens. It is not a consistent snapshot, so it may not.
fn write_to_copy(copy: &Path) {
    if let Ok(other) = options().open(copy) {
        for _ in 0..40 {
            other.stream(stream(3)).append(Batch::one(vec![3; 2000])).unwrap();
        }
        other.close().unwrap();
    }
}

#[test]
fn write_to_hard_linked_copy_under_load() {
    run_rounds(|root, log, trigger_count| {
        let path = root.join("log");
        let copy = root.join("copy");
        let load = run_load(log, trigger_count, || {
            fs::create_dir(&copy).unwrap();
            for entry in fs::read_dir(&path).unwrap().map(Result::unwrap) {
                // Each directory needs its own lock file. Other files may vanish concurrently.
                if entry.file_name() != "LOCK" {
                    let _ = fs::hard_link(entry.path(), copy.join(entry.file_name()));
                }
            }
            write_to_copy(&copy);
        });
        log.close().unwrap();
        assert_matches_load(&path, &load);
    });
}
