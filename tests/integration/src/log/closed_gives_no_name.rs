//! Once a log is closed, the directory may be another writer's: nothing in it gets a name any more.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{Durability, Error, Maintenance};
use testkit::wrapped::{Gate, HookedStorage};
use testkit::{batch, small, stream};

#[test]
fn a_poisoned_log_is_closed_after_the_group_that_is_being_written() {
    let (gate, fails, named) =
        (Gate::default(), Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let (held, failing, done) = (gate.clone(), Arc::clone(&fails), Arc::clone(&named));
    let before = move |operation: &str, file: &str| {
        if operation == "rename" && file == "spare" {
            held.pass();
        }
        let fails = operation == "sync" && failing.load(Ordering::SeqCst);
        if fails { Err(io::Error::other("failed by the test")) } else { Ok(()) }
    };
    let after = move |operation: &str, _: &str| {
        done.fetch_or(operation.starts_with("rename"), Ordering::SeqCst);
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), Arc::new(after));
    let options = small().durability(Durability::Buffered).maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(storage)).unwrap();
    log.append(stream(1), &batch(0, 1, 40_000)).unwrap();
    gate.shut();
    named.store(false, Ordering::SeqCst);
    thread::scope(|scope| {
        let appending = scope.spawn(|| log.append(stream(1), &batch(1, 1, 40_000)));
        gate.wait_for_one();
        fails.store(true, Ordering::SeqCst);
        log.sync().unwrap_err();
        let closing = scope.spawn(|| {
            assert!(matches!(log.close(), Err(Error::Poisoned(_))));
            named.load(Ordering::SeqCst)
        });
        // One that does not wait comes back meanwhile.
        thread::sleep(Duration::from_millis(50));
        gate.open();
        appending.join().unwrap().unwrap_err();
        assert!(closing.join().unwrap(), "a segment got its name after the log was closed");
    });
}

#[test]
fn the_storage_of_a_closed_log_changes_no_name() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Arc::new(DiskStorage::existing(dir.path()).unwrap());
    let log = small().open_storage(storage.clone()).unwrap();
    storage.create("before", 1).unwrap();
    log.append(stream(1), &batch(0, 1, 100)).unwrap();
    log.close().unwrap();
    let changes =
        [storage.create("after", 1).map(drop), storage.rename("before", "after"), storage.remove("before")];
    for change in changes {
        let error = change.unwrap_err().to_string();
        assert!(error.contains("the log was closed"), "{error}");
    }
    let log = small().open_storage(storage.clone()).unwrap();
    storage.remove("before").unwrap();
    drop(log);
}
