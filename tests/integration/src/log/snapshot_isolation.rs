//! Tests that files hard-linked into a snapshot never change, whatever happens to the log.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use stratalog::{Log, Maintenance, Options, Record, SeqId, check};
use testkit::{abandon, batch, buffered_options, files, read_all, small_options, stream};

fn fill_two_streams(log: &Log, count: u64) {
    for n in 0..count {
        log.stream(stream(u128::from(n % 2))).append(batch(n, 1, 4_000)).unwrap();
    }
}

/// A snapshot directory and its original contents.
struct Snapshot {
    directory: PathBuf,
    files: BTreeMap<String, Vec<u8>>,
    records: Vec<Record>,
}

impl Snapshot {
    fn take(log: &Log, directory: PathBuf) -> Snapshot {
        log.snapshot(&directory).unwrap();
        let records = read_all(&Log::open_read_only(&directory).unwrap());
        Snapshot { files: files(&directory), records, directory }
    }

    fn hard_links(&self) -> usize {
        let links = |name: &String| fs::metadata(self.directory.join(name)).unwrap().nlink();
        self.files.keys().filter(|name| links(name) > 1).count()
    }

    #[track_caller]
    fn assert_unchanged(&self, after: &str) {
        for ((name, current), (_, before)) in files(&self.directory).iter().zip(&self.files) {
            assert!(current == before, "{name} changed after {after}");
        }
        assert!(read_all(&Log::open_read_only(&self.directory).unwrap()) == self.records, "after {after}");
    }
}

fn options() -> [Options; 3] {
    [small_options(), small_options().recycle(false), buffered_options()]
}

#[test]
fn unchanged_by_appends_purges_and_reopen() {
    for options in options() {
        let dir = tempfile::tempdir().unwrap();
        let log = options.open(dir.path().join("log")).unwrap();
        fill_two_streams(&log, 100);
        let snapshot = Snapshot::take(&log, dir.path().join("copy"));
        assert!(snapshot.hard_links() > 3, "{}", snapshot.hard_links());
        fill_two_streams(&log, 60);
        snapshot.assert_unchanged("appends");
        for n in 0..2 {
            log.stream(stream(n)).purge(SeqId(log.committed().0 - 10)).unwrap();
        }
        fill_two_streams(&log, 100);
        snapshot.assert_unchanged("purges");
        log.close().unwrap();
        snapshot.assert_unchanged("a close");
        let follower = Log::open_read_only(dir.path().join("log")).unwrap();
        let closed_snapshot = Snapshot::take(&follower, dir.path().join("closed"));
        drop(follower);
        let log = options.open(dir.path().join("log")).unwrap();
        fill_two_streams(&log, 100);
        log.close().unwrap();
        closed_snapshot.assert_unchanged("another session");
        snapshot.assert_unchanged("another session");
    }
}

/// Recovery truncates preallocated space and rewrites unsynced frames.
#[test]
fn unchanged_by_recovery() {
    for options in options() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        // A background thread could rename a file while the directory is being copied.
        let log = options.clone().maintenance(Maintenance::Caller).open(&path).unwrap();
        fill_two_streams(&log, 100);
        // A segment is hard-linked only once a later frame confirms that it is durable.
        log.sync().unwrap();
        fill_two_streams(&log, 1);
        abandon(log);
        // Simulate a kill by copying the files, which leaves the lock behind.
        let killed = dir.path().join("killed");
        fs::create_dir(&killed).unwrap();
        for (name, bytes) in files(&path).into_iter().filter(|(name, _)| name != "LOCK") {
            fs::write(killed.join(name), bytes).unwrap();
        }
        let snapshot = Snapshot::take(&Log::open_read_only(&killed).unwrap(), dir.path().join("copy"));
        assert!(snapshot.hard_links() > 3, "{}", snapshot.hard_links());
        let log = options.open(&killed).unwrap();
        snapshot.assert_unchanged("a recovery");
        fill_two_streams(&log, 10);
        log.close().unwrap();
        snapshot.assert_unchanged("a close");
    }
}

#[test]
fn unchanged_by_repair() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let log = small_options().open(&path).unwrap();
    fill_two_streams(&log, 100);
    log.close().unwrap();
    let snapshot = Snapshot::take(&Log::open_read_only(&path).unwrap(), dir.path().join("copy"));
    // Break the hard link before corrupting the file, so that only the repair could change the snapshot.
    let name = "00000000000000000001.segment";
    let bytes = fs::read(path.join(name)).unwrap();
    fs::remove_file(path.join(name)).unwrap();
    fs::write(path.join(name), bytes).unwrap();
    fs::File::options().write(true).open(path.join(name)).unwrap().write_all_at(b"broken", 5_000).unwrap();
    let report = check::repair(&path, dir.path().join("repaired"), &mut |_| {}).unwrap();
    assert!(report.lost_records() > 0);
    snapshot.assert_unchanged("a repair");
}

#[test]
fn unchanged_by_writes_to_restored_log() {
    for options in options() {
        let dir = tempfile::tempdir().unwrap();
        let log = options.open(dir.path().join("log")).unwrap();
        fill_two_streams(&log, 100);
        let snapshot = Snapshot::take(&log, dir.path().join("copy"));
        let restored = dir.path().join("restored");
        Log::restore(&snapshot.directory, &restored).unwrap();
        let restored_log = options.open(&restored).unwrap();
        fill_two_streams(&restored_log, 100);
        for n in 0..2 {
            restored_log.stream(stream(n)).purge(SeqId(restored_log.committed().0 - 10)).unwrap();
        }
        fill_two_streams(&restored_log, 100);
        restored_log.close().unwrap();
        snapshot.assert_unchanged("a restored log was written to");
        assert!(read_all(&log).len() == 100);
    }
}
