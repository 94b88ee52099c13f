//! At any moment the directory of a snapshot holds the old one or the new one, and whatever else it holds stays.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use stratalog::storage::DiskStorage;
use stratalog::{Batch, Error, Log, Maintenance, SeqId, SnapshotOptions, check};
use testkit::{all, batch, files, small, stream};

fn fill(log: &Log, from: u64, count: u64) {
    for n in from..from + count {
        log.append(stream(1), &batch(n, 1, 4_000)).unwrap();
    }
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[track_caller]
fn found(result: stratalog::Result<impl std::fmt::Debug>) -> String {
    match result {
        Err(Error::InvalidDestination { found, .. }) => found,
        other => panic!("expected Occupied, found {other:?}"),
    }
}

/// A log of some segments in `log`, and where its copy goes.
fn begun() -> (tempfile::TempDir, Log, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    // Neither an idle moment nor a thread of the log writes anything between two snapshots.
    let options = small().idle_sync_delay(Duration::from_secs(3_600)).maintenance(Maintenance::Caller);
    let log = options.open(dir.path().join("log")).unwrap();
    fill(&log, 0, 60);
    let target = dir.path().join("copy");
    (dir, log, target)
}

#[test]
fn the_next_snapshot_takes_the_place_of_the_last_one_and_is_as_a_fresh_one() {
    let (dir, log, target) = begun();
    log.snapshot(&target).unwrap();
    let held = Log::open_read_only(&target).unwrap();
    let before = all(&held);
    fill(&log, 60, 40);
    log.purge(stream(1), SeqId(30)).unwrap();
    let again = log.snapshot(&target).unwrap();
    let fresh = log.snapshot(dir.path().join("fresh")).unwrap();
    assert_eq!((again.seq_id, again.segments, again.bytes), (fresh.seq_id, fresh.segments, fresh.bytes));
    assert!(again.written_bytes < 100_000, "{again:?}");

    let is_same = |name: &str| !name.starts_with("ORIGIN");
    let (mut found, mut due) = (files(&target), files(&dir.path().join("fresh")));
    found.retain(|name, _| is_same(name));
    due.retain(|name, _| is_same(name));
    assert!(found == due, "{:?}", names(&target));
    assert_eq!(names(dir.path()), ["copy", "fresh", "log"]);
    // A reader that had the old one open still sees its records.
    assert!(before.iter().all(|record| record.payload.len() == 4_000) && before.len() == 60);
}

#[test]
fn what_is_no_snapshot_of_this_log_is_refused_and_left() {
    let (dir, log, target) = begun();
    let other = small().open(dir.path().join("other")).unwrap();
    fill(&other, 0, 5);
    other.snapshot(&target).unwrap();
    let before = files(&target);
    assert!(found(log.snapshot(&target)).contains("a snapshot of log"));
    assert_eq!(files(&target), before);
    assert_eq!(found(log.snapshot(dir.path().join("log/../log"))), "a log");

    let theirs = dir.path().join("theirs");
    fs::create_dir(&theirs).unwrap();
    fs::write(theirs.join("notes"), "precious").unwrap();
    assert_eq!(found(log.snapshot(&theirs)), "\"notes\"");
    fs::write(target.join("notes"), "precious").unwrap();
    assert_eq!(found(other.snapshot(&target)), "\"notes\"");
    let file = log.snapshot(theirs.join("notes")).unwrap_err();
    assert!(file.to_string().contains("a file"), "{file}");
    assert!(matches!(log.snapshot("/"), Err(Error::Invalid(_))));
    assert_eq!(names(dir.path()), ["copy", "log", "other", "theirs"]);
}

#[test]
fn none_gets_the_name_of_a_file_of_the_log() {
    let (dir, log, _) = begun();
    let own = dir.path().join("log");
    for name in ["spare", "00000000000000001001.segment", "checkpoint-0"] {
        assert_eq!(found(log.snapshot(own.join(name))), "a name reserved for log files");
    }
    log.snapshot(own.join("copy")).unwrap();
    log.close().unwrap();
    assert_eq!(all(&small().open(own).unwrap()).len(), 60);
}

#[test]
fn a_snapshot_that_was_written_to_is_a_log_of_its_own_and_stays() {
    let (_dir, log, target) = begun();
    log.snapshot(&target).unwrap();
    let copy = small().open(&target).unwrap();
    assert!(found(log.snapshot(&target)).contains("a log of its own"));
    copy.append(stream(1), &Batch::one(b"its own")).unwrap();
    copy.close().unwrap();
    assert!(found(log.snapshot(&target)).contains("a log of its own"));
}

#[test]
fn its_name_leads_to_one_of_them_at_any_moment() {
    let (_dir, log, target) = begun();
    log.snapshot(&target).unwrap();
    let (done, looks) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let looking = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                assert!(target.is_dir());
                looks.fetch_add(1, Ordering::Relaxed);
            }
        });
        for n in 0..20 {
            fill(&log, 60 + n, 1);
            log.snapshot(&target).unwrap();
        }
        done.store(true, Ordering::Relaxed);
        looking.join().unwrap();
    });
    assert!(looks.into_inner() > 20);
}

#[test]
fn two_at_once_to_one_directory_do_not_mix() {
    let (_dir, log, target) = begun();
    let taken = std::thread::scope(|scope| {
        let snapshot = || (0..20).map(|_| log.snapshot(&target)).collect::<Vec<_>>();
        let threads: Vec<_> = (0..2).map(|_| scope.spawn(snapshot)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    assert!(taken.iter().filter(|taken| taken.is_ok()).count() > 0);
    assert!(taken.iter().all(|taken| matches!(taken, Ok(_) | Err(Error::Locked { .. }))), "{taken:?}");
    log.snapshot(&target).unwrap();
    assert!(all(&Log::open_read_only(&target).unwrap()) == all(&log));
}

#[test]
fn a_newer_snapshot_is_not_replaced_by_an_older_state() {
    let (dir, log, target) = begun();
    log.close().unwrap();
    let (now, before) = (dir.path().join("log"), dir.path().join("before"));
    fs::create_dir(&before).unwrap();
    for name in names(&now) {
        fs::copy(now.join(&name), before.join(&name)).unwrap();
    }
    let log = small().open(&now).unwrap();
    fill(&log, 60, 5);
    log.snapshot(&target).unwrap();
    let older = small().open(&before).unwrap();
    assert_eq!(older.id(), log.id());
    assert!(found(older.snapshot(&target)).contains("up to SeqId 65"));
}

#[test]
fn an_unfinished_one_is_no_log_for_anybody_and_is_continued() {
    let (dir, log, target) = begun();
    log.snapshot(&target).unwrap();
    let whole = files(&target);
    // As a crash leaves it before its last step, and at others before that.
    let unfinished = dir.path().join("copy.partial");
    let all_but = |left_out: &[&str]| {
        fs::create_dir(&unfinished).unwrap();
        for (name, bytes) in whole.iter().filter(|(name, _)| !left_out.iter().any(|out| name.contains(out))) {
            let name = if name == "ORIGIN" { "ORIGIN.tmp" } else { name };
            fs::write(unfinished.join(name), bytes).unwrap();
        }
    };
    for left_out in [&[][..], &["checkpoint"], &["checkpoint", "index", "00001.segment"], &["0"]] {
        all_but(left_out);
        let before = files(&unfinished);
        let refused = |outcome: stratalog::Result<()>| match outcome {
            Err(error @ Error::NotALog { .. }) => {
                let text = error.to_string();
                assert!(text.contains("copy.partial") && text.contains("unfinished"), "{text}");
            }
            other => panic!("expected NotALog, found {other:?}"),
        };
        refused(Log::open(&unfinished).map(drop));
        refused(Log::open_read_only(&unfinished).map(drop));
        let storage = || DiskStorage::existing(&unfinished).unwrap();
        refused(check::verify(&storage(), &mut |_| {}).map(drop));
        refused(check::repair(std::sync::Arc::new(storage())).map(drop));
        refused(check::plan_repair(std::sync::Arc::new(storage())).map(drop));
        assert_eq!(files(&unfinished), before);

        let report = log.snapshot(&target).unwrap();
        assert!(!unfinished.exists());
        assert!(all(&Log::open_read_only(&target).unwrap()) == all(&log));
        let found: Vec<_> = names(&target);
        assert_eq!(found, whole.keys().cloned().collect::<Vec<_>>(), "{report:?}");
    }
}

/// Killed after the exchange, and before the old one was removed.
#[test]
fn a_replaced_one_that_was_left_is_made_use_of_and_removed() {
    let (dir, log, target) = begun();
    log.snapshot(&target).unwrap();
    let left = dir.path().join("copy.partial");
    log.snapshot(&left).unwrap();
    log.snapshot(&target).unwrap();
    assert!(!left.exists());
    // But not if somebody has made a log of it.
    log.snapshot(&left).unwrap();
    small().open(&left).unwrap().close().unwrap();
    assert_eq!(found(log.snapshot(&target)), "a copy of a log");
    assert!(left.exists());
}

#[test]
fn an_empty_directory_is_filled_where_it_is() {
    let (dir, log, _) = begun();
    let empty = dir.path().join("empty");
    fs::create_dir_all(empty.join("lost+found")).unwrap();
    let number = fs::metadata(&empty).unwrap().ino();
    log.snapshot(&empty).unwrap();
    assert_eq!(fs::metadata(&empty).unwrap().ino(), number);
    assert!(all(&Log::open_read_only(&empty).unwrap()) == all(&log));
    // A link stays one, and what it leads to is replaced.
    let link = dir.path().join("link");
    log.snapshot(dir.path().join("real")).unwrap();
    std::os::unix::fs::symlink("real", &link).unwrap();
    fill(&log, 60, 1);
    log.snapshot(&link).unwrap();
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    assert!(all(&Log::open_read_only(dir.path().join("real")).unwrap()) == all(&log));
}

#[test]
fn a_restore_makes_a_log_and_goes_over_nothing() {
    let (dir, log, target) = begun();
    log.snapshot(&target).unwrap();
    let before = files(&target);
    let restored = dir.path().join("deep/restored");
    let report = Log::restore(&target, &restored).unwrap();
    assert!(report.written_bytes < 10_000, "{report:?}");
    for occupied in [&restored, &target, &dir.path().join("log")] {
        assert!(found(Log::restore(&target, occupied)).contains("a log") || occupied != &restored);
    }
    let back = small().open(&restored).unwrap();
    assert!(all(&back) == all(&log));
    fill(&back, 100, 60);
    back.purge(stream(1), SeqId(80)).unwrap();
    back.close().unwrap();
    assert!(files(&target) == before, "the snapshot changed");
    assert!(matches!(Log::restore(dir.path().join("none"), dir.path().join("new")), Err(Error::Io { .. })));
    assert!(!dir.path().join("new").exists());
}

#[test]
fn files_of_the_caller_go_with_it_if_they_are_named() {
    let (dir, log, target) = begun();
    fs::write(dir.path().join("log/state"), "mine").unwrap();
    let with = SnapshotOptions::new().file("state").file("missing");
    for _ in 0..2 {
        log.snapshot_with(&target, &with).unwrap();
        assert_eq!(fs::read(target.join("state")).unwrap(), b"mine");
    }
    assert_eq!(found(log.snapshot(&target)), "\"state\"");
    for name in ["", "..", "../secret", "checkpoint-0", "ORIGIN.tmp"] {
        let refused = log.snapshot_with(&target, &SnapshotOptions::new().file(name));
        assert!(matches!(refused, Err(Error::OutOfRange { .. })), "{name:?}: {refused:?}");
    }
}
