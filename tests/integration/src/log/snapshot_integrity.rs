//! Snapshots and restores are verified, hold every acknowledged record, and preserve permissions.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use stratalog::storage::DiskStorage;
use stratalog::{Durability, Error, Log, Maintenance, Options, check};
use testkit::environment::directory_on_other_file_system;
#[cfg(unix)]
use testkit::unprivileged::{mode, set_mode};
#[cfg(unix)]
use testkit::wrapped::{HookedStorage, no_hook};
use testkit::{assert_clean, batch, files, quiet_options, read_all, stream};

const RECORDS: u64 = 40;

/// Returns options under which the log writes nothing in the background.
fn options() -> Options {
    quiet_options().maintenance(Maintenance::Caller)
}

/// A log with three segments, and a path for its backup.
struct Fixture {
    log: Log,
    source: PathBuf,
    backup: PathBuf,
    _directories: [tempfile::TempDir; 2],
}

impl Fixture {
    /// Returns fixtures with the backup on the log's file system and, if possible, on a different one.
    fn variants() -> impl Iterator<Item = Fixture> {
        let other = directory_on_other_file_system("a backup that is copied");
        [tempfile::tempdir().unwrap()].into_iter().chain(other).map(|backups| {
            let logs = tempfile::tempdir().unwrap();
            let source = logs.path().join("log");
            let backup = backups.path().join("backup");
            let log = options().durability(Durability::Buffered(None)).open(&source).unwrap();
            for n in 0..RECORDS {
                log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap();
            }
            log.checkpoint().unwrap();
            Fixture { log, source, backup, _directories: [logs, backups] }
        })
    }
}

/// Returns the sorted paths in `directory` whose names contain `part`.
fn paths(directory: &Path, part: &str) -> Vec<PathBuf> {
    files(directory).into_keys().filter(|name| name.contains(part)).map(|name| directory.join(name)).collect()
}

#[derive(Debug, Clone, Copy)]
enum Corruption {
    FlipBit(usize),
    Truncate,
    TruncateAtFrame,
    Remove,
}

impl Corruption {
    const HEADER: Corruption = Corruption::FlipBit(20);
    const PAYLOAD: Corruption = Corruption::FlipBit(6_000);
    const ALL: [Corruption; 5] = [
        Corruption::HEADER,
        Corruption::PAYLOAD,
        Corruption::Truncate,
        Corruption::TruncateAtFrame,
        Corruption::Remove,
    ];

    /// Replaces the file, so that other hard links to it stay intact.
    fn apply(self, path: &Path) {
        let mut bytes = fs::read(path).unwrap();
        // On Windows, a removed file can keep its name for as long as the log has it open.
        let trash = tempfile::tempdir_in(path.ancestors().nth(2).unwrap()).unwrap();
        fs::rename(path, trash.path().join("removed")).unwrap();
        match self {
            Corruption::FlipBit(position) => bytes[position] ^= 1,
            Corruption::Truncate => bytes.truncate(10_000),
            Corruption::TruncateAtFrame => {
                // The first frame ends with its only payload.
                let payload = bytes.windows(7).position(|window| window == b"record ").unwrap();
                bytes.truncate(payload + 4_000);
            }
            Corruption::Remove => return,
        }
        fs::write(path, bytes).unwrap();
    }
}

#[track_caller]
fn assert_intact(directory: &Path, records: u64) {
    assert_clean(&DiskStorage::existing(directory).unwrap());
    assert_eq!(read_all(&Log::open_read_only(directory).unwrap()).len() as u64, records);
}

/// Calls `test` with each kind of corruption applied to a sealed segment and to the last segment.
fn with_each_corruption(directory: &Path, mut test: impl FnMut(Corruption)) {
    let segments = paths(directory, ".segment");
    assert_eq!(segments.len(), 3);
    for segment in &segments[1..] {
        let original = fs::read(segment).unwrap();
        for corruption in Corruption::ALL {
            println!("{corruption:?} in {}", segment.display());
            corruption.apply(segment);
            test(corruption);
            let _ = fs::remove_file(segment);
            fs::write(segment, &original).unwrap();
        }
    }
}

#[test]
fn corrupt_log_is_not_copied() {
    for fixture in Fixture::variants() {
        let Fixture { log, source, backup, .. } = &fixture;
        with_each_corruption(source, |_| {
            let from_reader = Log::open_read_only(source).and_then(|reader| reader.snapshot(backup));
            for error in [from_reader, log.snapshot(backup)].map(Result::unwrap_err) {
                assert!(error.is_corruption() && !backup.exists(), "{error}");
            }
        });
    }
}

#[test]
fn log_with_removed_files_is_not_copied() {
    let fixture = Fixture::variants().next().unwrap();
    let Fixture { log, source, backup, .. } = &fixture;
    for path in [paths(source, ".segment"), paths(source, "checkpoint")].concat() {
        Corruption::Remove.apply(&path);
    }
    log.snapshot(backup).unwrap_err();
    assert!(!backup.exists());
}

#[test]
fn corrupt_index_is_omitted() {
    for fixture in Fixture::variants() {
        let Fixture { log, source, backup, .. } = &fixture;
        log.close().unwrap();
        Corruption::HEADER.apply(&paths(source, ".index")[0]);
        let report = Log::open_read_only(source).unwrap().snapshot(backup).unwrap();
        assert_intact(backup, RECORDS);
        assert_eq!(report.bytes, files(backup).values().map(|bytes| bytes.len() as u64).sum::<u64>());
    }
}

#[test]
fn corrupt_backup_is_not_restored() {
    for fixture in Fixture::variants() {
        let Fixture { log, source, backup, .. } = &fixture;
        log.snapshot(backup).unwrap();
        let restored = source.with_file_name("restored");
        fs::create_dir(&restored).unwrap();
        with_each_corruption(backup, |_| {
            let error = Log::restore(backup, &restored).unwrap_err();
            assert!(error.is_corruption(), "{error}");
            assert!(files(&restored).is_empty());
        });
        Log::restore(backup, &restored).unwrap();
        assert_intact(&restored, RECORDS);
    }
}

#[test]
fn incomplete_backup_is_not_restored() {
    let fixture = Fixture::variants().next().unwrap();
    let Fixture { log, backup, .. } = &fixture;
    log.snapshot(backup).unwrap();
    let restored = backup.with_file_name("restored");
    // The remaining files form a valid but shorter log.
    for path in paths(backup, "checkpoint").iter().chain(paths(backup, ".segment").last()) {
        Corruption::Remove.apply(path);
    }
    assert!(Log::restore(backup, &restored).unwrap_err().is_corruption());
    let storage = DiskStorage::existing(backup).unwrap();
    assert!(!check::verify_storage(&storage, &mut |_| {}).unwrap().is_clean());
    assert!(check::repair(backup, backup.with_file_name("repaired"), &mut |_| {}).unwrap().has_unknown_loss);
    paths(backup, "").iter().for_each(|path| Corruption::Remove.apply(path));
    assert!(matches!(Log::restore(backup, &restored), Err(Error::NotALog { .. })));
    assert!(!restored.exists());
}

#[test]
fn includes_last_batch_of_live_or_killed_writer() {
    for durability in
        [Durability::Sync, Durability::Buffered(Some(Duration::from_secs(60))), Durability::Buffered(None)]
    {
        // With the larger records, the second batch starts a new segment.
        for record_bytes in [10, 100] {
            let dir = tempfile::tempdir().unwrap();
            let [live, killed] = ["live", "killed"].map(|name| dir.path().join(name));
            let log = options().durability(durability).open(&live).unwrap();
            for first in [0, 500] {
                log.stream(stream(1)).append(batch(first, 500, record_bytes)).unwrap();
            }
            // The files of an open log are exactly what `kill -9` leaves.
            let image = files(&live);
            fs::create_dir(&killed).unwrap();
            image.iter().for_each(|(name, bytes)| fs::write(killed.join(name), bytes).unwrap());
            for source in [&live, &killed] {
                let reader = Log::open_read_only(source).unwrap();
                let visible = reader.committed();
                let backup = source.with_extension("backup");
                assert_eq!(reader.snapshot(&backup).unwrap().seq_id, log.committed());
                assert_intact(&backup, 1_000);
                assert!(reader.committed() == visible && files(source) == image);
            }
            let recovered = options().open(&killed).unwrap();
            assert!(
                read_all(&recovered) == read_all(&options().open(killed.with_extension("backup")).unwrap())
            );
        }
    }
}

#[cfg(unix)]
fn set_modes(directory: &Path, directory_mode: u32, file_mode: u32) {
    set_mode(directory, directory_mode);
    paths(directory, "").iter().for_each(|path| set_mode(path, file_mode));
}

#[cfg(unix)]
#[track_caller]
fn assert_modes(directory: &Path, directory_mode: u32, file_mode: u32) {
    assert_eq!(mode(directory), directory_mode);
    for path in paths(directory, "") {
        assert_eq!(mode(&path), file_mode, "{}", path.display());
    }
}

#[test]
#[cfg(unix)] // Windows has no owner and mode bits.
fn new_copy_has_a_private_directory_and_the_modes_of_the_files() {
    for (directory_mode, file_mode) in [(0o700, 0o600), (0o2770, 0o660)] {
        for fixture in Fixture::variants() {
            let Fixture { log, source, backup, .. } = &fixture;
            log.close().unwrap();
            set_modes(source, directory_mode, file_mode);
            Log::open_read_only(source).unwrap().snapshot(backup).unwrap();
            assert_modes(backup, 0o700, file_mode);
            let restored = source.with_file_name("restored");
            Log::restore(backup, &restored).unwrap();
            assert_modes(&restored, 0o700, file_mode);
        }
    }
}

#[test]
#[cfg(unix)] // Windows has no owner and mode bits.
fn existing_directory_keeps_permissions() {
    for fixture in Fixture::variants() {
        let Fixture { log, backup, .. } = &fixture;
        fs::create_dir(backup).unwrap();
        set_mode(backup, 0o750);
        log.snapshot(backup).unwrap();
        assert_eq!(mode(backup), 0o750);
    }
}

#[test]
#[cfg(unix)] // Windows has no owner and mode bits.
fn new_directory_is_private_while_it_is_filled() {
    use std::sync::Arc;
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let marker = backup.join("ORIGIN.tmp");
    let (tx, rx) = std::sync::mpsc::channel();
    // Reports the mode of the unfinished copy whenever the log's own files are accessed.
    let observe = move |_: &str, _: &str| {
        let _ = marker.exists().then(|| tx.send(mode(marker.parent().unwrap())));
        Ok(())
    };
    let disk = Arc::new(DiskStorage::create(dir.path().join("log")).unwrap());
    let storage = HookedStorage::around(disk, Arc::new(observe), no_hook());
    let log = options().open_storage(Arc::new(storage)).unwrap();
    log.stream(stream(1)).append(batch(0, 1, 4_000)).unwrap();
    set_mode(dir.path().join("log"), 0o755);
    log.snapshot(&backup).unwrap();
    let modes: Vec<_> = rx.try_iter().collect();
    assert!(!modes.is_empty() && modes.iter().all(|mode| *mode == 0o700), "{modes:?}");
}
