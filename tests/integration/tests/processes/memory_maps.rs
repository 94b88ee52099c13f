//! Conditions under which a memory map fails. They affect a whole process, so each test runs in a child.

use std::fs;
use std::time::Duration;

use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Resource, Rlimit, Uid, getrlimit, getuid, setrlimit};
use stratalog::{Durability, Maintenance, Options, ReadMode};
use testkit::{batch, mapped_files, read_all, stream};

use crate::in_own_process;

const BUFFERED_MODES: [Durability; 2] =
    [Durability::Buffered(None), Durability::Buffered(Some(Duration::from_secs(1)))];

/// Appends `count` small records, syncs, and reads them back before and after reopening the log.
fn write_and_read(options: &Options, count: u64) {
    let directory = tempfile::tempdir().unwrap();
    let log = options.open(directory.path()).unwrap();
    (0..count).for_each(|n| _ = log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap());
    log.sync().unwrap();
    assert_eq!(read_all(&log).len() as u64, count);
    log.close().unwrap();
    drop(log);
    assert_eq!(read_all(&options.open(directory.path()).unwrap()).len() as u64, count);
}

/// The kernel rejects `MADV_DONTNEED` for locked pages.
#[test]
fn buffered_modes_work_with_locked_memory() {
    in_own_process(|| {
        mlockall(MlockAllFlags::FUTURE).unwrap();
        for durability in BUFFERED_MODES {
            write_and_read(&testkit::manual_options().durability(durability), 5);
        }
    });
}

/// After `mlockall`, a mapping that would exceed `RLIMIT_MEMLOCK` fails with `EAGAIN`.
#[test]
fn segments_may_exceed_the_limit_on_locked_memory() {
    in_own_process(|| {
        let limit = getrlimit(Resource::Memlock);
        let current = limit.current.map_or(6 << 20, |bytes| bytes.min(6 << 20));
        setrlimit(Resource::Memlock, Rlimit { current: Some(current), ..limit }).unwrap();
        if getuid().is_root() {
            // Root is exempt from the limit. This affects only the current thread, so the log starts none.
            rustix::thread::set_thread_uid(Uid::from_raw(65_534)).unwrap();
        }
        mlockall(MlockAllFlags::FUTURE).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let options = Options::new().durability(Durability::Buffered(None)).maintenance(Maintenance::Caller);
        let log = options.open(directory.path()).unwrap();
        (0..4_000).for_each(|n| _ = log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap());
        log.sync().unwrap();
        assert_eq!(log.read(..).unwrap().map(Result::unwrap).count(), 4_000);
        log.close().unwrap();
    });
}

#[test]
fn positioned_mode_maps_no_file() {
    in_own_process(|| {
        for durability in BUFFERED_MODES {
            let directory = tempfile::tempdir().unwrap();
            let options = Options::new().durability(durability).read_mode(ReadMode::Positioned);
            let log = options.maintenance(Maintenance::Caller).open(directory.path()).unwrap();
            (0..2_000).for_each(|n| _ = log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap());
            log.checkpoint().unwrap();
            let _records = read_all(&log);
            assert_eq!(mapped_files(directory.path()), [""; 0]);

            // An access to a mapped page beyond the end of its file would raise SIGBUS.
            for entry in fs::read_dir(directory.path()).unwrap() {
                fs::File::create(entry.unwrap().path()).unwrap();
            }
            let _ = log.stream(stream(1)).append(batch(0, 1, 100));
            assert!(log.read(..).unwrap().next().unwrap().is_err());
        }
    });
}
