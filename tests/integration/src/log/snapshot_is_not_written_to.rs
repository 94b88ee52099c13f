//! A file that a log shares with its snapshot never changes, whatever becomes of the log.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;

use stratalog::storage::DiskStorage;
use stratalog::{Log, Maintenance, Options, Record, SeqId, check};
use testkit::{abandon, all, batch, buffered, files, small, stream};

fn fill(log: &Log, count: u64) {
    for n in 0..count {
        log.append(stream(u128::from(n % 2)), &batch(n, 1, 4_000)).unwrap();
    }
}

/// A snapshot, its bytes, and its records.
struct Taken {
    directory: PathBuf,
    files: BTreeMap<String, Vec<u8>>,
    records: Vec<Record>,
}

impl Taken {
    fn of(log: &Log, directory: PathBuf) -> Taken {
        log.snapshot(&directory).unwrap();
        let records = all(&Log::open_read_only(&directory).unwrap());
        Taken { files: files(&directory), records, directory }
    }

    fn shared(&self) -> usize {
        let links = |name: &String| fs::metadata(self.directory.join(name)).unwrap().nlink();
        self.files.keys().filter(|name| links(name) > 1).count()
    }

    #[track_caller]
    fn assert_unchanged(&self, after: &str) {
        for ((name, now), (_, before)) in files(&self.directory).iter().zip(&self.files) {
            assert!(now == before, "{name} changed after {after}");
        }
        assert!(all(&Log::open_read_only(&self.directory).unwrap()) == self.records, "after {after}");
    }
}

fn options() -> [Options; 3] {
    [small(), small().recycle(true), buffered()]
}

#[test]
fn appends_purges_recycling_a_close_and_later_sessions_leave_it_as_it_is() {
    for options in options() {
        let dir = tempfile::tempdir().unwrap();
        let log = options.open(dir.path().join("log")).unwrap();
        fill(&log, 100);
        let taken = Taken::of(&log, dir.path().join("copy"));
        assert!(taken.shared() > 3, "{}", taken.shared());
        fill(&log, 60);
        taken.assert_unchanged("appends");
        for n in 0..2 {
            log.purge(stream(n), SeqId(log.committed().0 - 10)).unwrap();
        }
        fill(&log, 100);
        taken.assert_unchanged("purges");
        log.close().unwrap();
        taken.assert_unchanged("a close");
        let closed = Log::open_read_only(dir.path().join("log")).unwrap();
        let whole = Taken::of(&closed, dir.path().join("closed"));
        drop(closed);
        let log = options.open(dir.path().join("log")).unwrap();
        fill(&log, 100);
        log.close().unwrap();
        whole.assert_unchanged("another session");
        taken.assert_unchanged("another session");
    }
}

/// Recovery cuts what was preallocated, and writes unsynced frames again.
#[test]
fn the_recovery_of_a_killed_writer_leaves_it_as_it_is() {
    for options in options() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("log");
        // Without threads of its own: none changes a name while the directory is copied.
        let log = options.clone().maintenance(Maintenance::Caller).open(&at).unwrap();
        fill(&log, 100);
        // Only what is known to be durable is shared, and a later frame says so.
        log.sync().unwrap();
        fill(&log, 1);
        abandon(log);
        // As if it was killed: the lock is on files that its directory has no more.
        let killed = dir.path().join("killed");
        fs::create_dir(&killed).unwrap();
        for (name, bytes) in files(&at).into_iter().filter(|(name, _)| name != "LOCK") {
            fs::write(killed.join(name), bytes).unwrap();
        }
        let taken = Taken::of(&Log::open_read_only(&killed).unwrap(), dir.path().join("copy"));
        assert!(taken.shared() > 3, "{}", taken.shared());
        let log = options.open(&killed).unwrap();
        taken.assert_unchanged("a recovery");
        fill(&log, 10);
        log.close().unwrap();
        taken.assert_unchanged("a close");
    }
}

#[test]
fn a_repair_of_the_log_leaves_it_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().join("log");
    let log = small().open(&at).unwrap();
    fill(&log, 100);
    log.close().unwrap();
    let taken = Taken::of(&Log::open_read_only(&at).unwrap(), dir.path().join("copy"));
    // The log gets a file of its own to be damaged, so that what follows is the repair's doing.
    let name = "00000000000000000001.segment";
    let bytes = fs::read(at.join(name)).unwrap();
    fs::remove_file(at.join(name)).unwrap();
    fs::write(at.join(name), bytes).unwrap();
    fs::File::options().write(true).open(at.join(name)).unwrap().write_all_at(b"damage", 5_000).unwrap();
    let report = check::repair(Arc::new(DiskStorage::existing(&at).unwrap())).unwrap();
    assert!(report.lost_records > 0);
    taken.assert_unchanged("a repair");
}

#[test]
fn a_log_that_is_restored_from_it_leaves_it_as_it_is() {
    for options in options() {
        let dir = tempfile::tempdir().unwrap();
        let log = options.open(dir.path().join("log")).unwrap();
        fill(&log, 100);
        let taken = Taken::of(&log, dir.path().join("copy"));
        let restored = dir.path().join("restored");
        Log::restore(&taken.directory, &restored).unwrap();
        let back = options.open(&restored).unwrap();
        fill(&back, 100);
        for n in 0..2 {
            back.purge(stream(n), SeqId(back.committed().0 - 10)).unwrap();
        }
        fill(&back, 100);
        back.close().unwrap();
        taken.assert_unchanged("a restored log was written to");
        assert!(all(&log).len() == 100);
    }
}
