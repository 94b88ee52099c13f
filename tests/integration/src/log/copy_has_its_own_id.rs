//! A copy that is written to is another log, and knows how far it is the same.

use std::fs;

use stratalog::storage::DiskStorage;
use stratalog::{Batch, Log, check};
use testkit::{all, batch, small, stream};

#[test]
fn the_first_open_for_writing_gives_it_and_it_stays() {
    let dir = tempfile::tempdir().unwrap();
    let log = small().open(dir.path().join("log")).unwrap();
    log.append(stream(1), &batch(0, 10, 100)).unwrap();
    assert!(log.origin().is_none());
    let copy = dir.path().join("copy");
    let taken = log.snapshot(&copy).unwrap();

    let read = Log::open_read_only(&copy).unwrap();
    assert_eq!(read.id(), log.id());
    let origin = read.origin().unwrap();
    assert_eq!((Some(origin.log_id), origin.seq_id), (log.id(), taken.seq_id));

    let first = small().open(&copy).unwrap();
    let own = first.id();
    assert!(own.is_some() && own != log.id());
    assert_eq!(first.origin(), Some(origin));
    first.append(stream(1), &Batch::one(b"more")).unwrap();
    drop(first);
    for _ in 0..2 {
        assert_eq!(small().open(&copy).unwrap().id(), own);
        assert_eq!(Log::open_read_only(&copy).unwrap().id(), own);
    }
    // A copy of the copy, and another one of the original.
    let (second, other) = (dir.path().join("second"), dir.path().join("other"));
    Log::open_read_only(&copy).unwrap().snapshot(&second).unwrap();
    log.snapshot(&other).unwrap();
    let (second, other) = (small().open(&second).unwrap(), small().open(&other).unwrap());
    assert_eq!(second.origin().map(|origin| origin.log_id), own);
    let ids = [log.id(), own, second.id(), other.id()];
    assert!((0..4).all(|a| (0..a).all(|b| ids[a] != ids[b])), "{ids:?}");
}

/// Whatever the file said, the id is another one than that of any log before.
#[test]
fn a_damaged_one_costs_the_id_and_no_record() {
    let dir = tempfile::tempdir().unwrap();
    let log = small().open(dir.path().join("log")).unwrap();
    log.append(stream(1), &batch(0, 10, 100)).unwrap();
    for repaired in [false, true] {
        let copy = dir.path().join(format!("copy {repaired}"));
        log.snapshot(&copy).unwrap();
        let own = small().open(&copy).unwrap().id();
        let mut bytes = fs::read(copy.join("ORIGIN")).unwrap();
        bytes[40] ^= 1;
        fs::write(copy.join("ORIGIN"), bytes).unwrap();
        assert_eq!(Log::open_read_only(&copy).unwrap().id(), None);
        let storage = || DiskStorage::existing(&copy).unwrap();
        let verify = || check::verify(&storage(), &mut |_| {}).unwrap();
        let report = verify();
        assert!(!report.is_clean() && report.findings.iter().all(|finding| finding.file == "ORIGIN"));
        if repaired {
            let done = check::repair(std::sync::Arc::new(storage())).unwrap();
            assert_eq!((done.actions.len(), done.lost_records), (1, 0), "{done:?}");
            assert!(verify().is_clean());
        }
        let found = small().open(&copy).unwrap();
        assert!(found.id().is_some() && found.id() != own && found.id() != log.id());
        assert!(all(&found) == all(&log));
        drop(found);
        assert!(verify().is_clean());
    }
}
