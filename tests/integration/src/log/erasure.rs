//! Purged payloads leave the files, also if the log changes during the pass that removes them.

use std::sync::{Arc, Mutex};

use stratalog::storage::{MemoryStorage, SimulatedStorage, Storage};
use stratalog::{CompactOptions, Log, Options};
use testkit::wrapped::{Gate, HookedStorage, no_hook};
use testkit::*;

const SECRET: &[u8] = b"a secret";

fn append_secret(log: &Log, name: &str, bytes: usize) {
    log.stream(name).append([SECRET.repeat(bytes / SECRET.len())]).unwrap();
}

fn files_with_secret(storage: &dyn Storage) -> Vec<String> {
    let mut files = read_files(storage);
    files.retain(|_, bytes| bytes.windows(SECRET.len()).any(|window| window == SECRET));
    files.into_keys().collect()
}

/// Opens a log that deletes the stream `name` while its first copy is under way.
fn open_with_deletion(options: &Options, storage: &MemoryStorage, name: &'static str) -> Log {
    let slot = Arc::new(Mutex::new(None::<Log>));
    let pending = Arc::clone(&slot);
    let before = move |operation: &str, file: &str| {
        if operation == "sync" && file.ends_with(".segment.tmp") {
            let log = pending.lock().unwrap().take();
            log.inspect(|log| log.stream(name).delete().unwrap());
        }
        Ok(())
    };
    let log = open(options, &HookedStorage::around(Arc::new(storage.clone()), Arc::new(before), no_hook()));
    *slot.lock().unwrap() = Some(log.clone());
    log
}

#[test]
fn compact_repeats_a_group_whose_segment_is_freed_meanwhile() {
    let storage = MemoryStorage::new();
    let log = open_with_deletion(&manual_options(), &storage, "short-lived");
    for pin in ["kept", "short-lived", "kept"] {
        append_secret(&log, "erased", 60_000);
        log.stream(pin).append(["pins the segment"]).unwrap();
    }
    log.stream("erased").delete().unwrap();
    log.compact(&CompactOptions::new()).unwrap();
    assert!(log.stream("short-lived").stats().is_none(), "the deletion did not happen");
    assert_eq!(files_with_secret(&storage), [""; 0]);
    assert_eq!(read_all(&log).len(), 2);
}

#[test]
fn records_that_are_purged_during_a_copy_are_removed_by_the_next_pass() {
    let options = manual_options().compact_in_background(CompactOptions::new().min_garbage_ratio(0.3));
    let storage = MemoryStorage::new();
    let log = open(&options, &storage);
    log.stream("first").append([[7; 35_000]]).unwrap();
    append_secret(&log, "second", 25_000);
    log.stream("kept").append(["pins the segment"]).unwrap();
    // A pass examines only some of the segments that no purge has affected.
    (0..100).for_each(|_| _ = log.stream("archive").append([[7; 60_000]]).unwrap());
    log.close().unwrap();

    let log = open_with_deletion(&options, &storage, "second");
    log.stream("first").purge(log.stream("first").stats().unwrap().last_seq_id).unwrap();
    log.run_maintenance().unwrap();
    assert!(log.stream("second").stats().is_none() && !files_with_secret(&storage).is_empty());
    log.run_maintenance().unwrap();
    assert_eq!(files_with_secret(&storage), [""; 0]);
}

/// Appends a record that fills most of a segment, so that only stale bytes could justify a rewrite.
fn fill_segment(log: &Log, name: &str) {
    log.stream(name).append([[7; 50_000]]).unwrap();
    log.run_maintenance().unwrap();
}

/// Opens a log that has deleted the secret, but still has it in the active segment, the spare and the pool.
fn open_with_recycled_secret(storage: &(impl Storage + Clone + 'static)) -> Log {
    let log = open(&manual_options().compact_in_background(None), storage);
    (0..10).for_each(|_| fill_segment(&log, "kept"));
    (0..4).for_each(|_| append_secret(&log, "erased", 60_000));
    fill_segment(&log, "kept");
    log.stream("erased").delete().unwrap();
    (0..2).for_each(|_| fill_segment(&log, "kept"));
    let files = files_with_secret(storage);
    for suffix in [".segment", "spare", ".free"] {
        assert!(files.iter().any(|name| name.ends_with(suffix)), "{files:?}");
    }
    log
}

/// Lets several periods pass in which the log measures its write rate.
fn pass_time(log: &Log, storage: &SimulatedStorage, meanwhile: impl Fn()) {
    for _ in 0..3 {
        meanwhile();
        storage.set_clock(storage.unix_micros() + 3_000_000);
        log.run_maintenance().unwrap();
    }
}

#[test]
fn compact_erases_the_stale_part_of_a_recycled_segment() {
    for is_sealed in [false, true] {
        let storage = MemoryStorage::new();
        let log = open_with_recycled_secret(&storage);
        if is_sealed {
            fill_segment(&log, "kept");
        }
        log.compact(&CompactOptions::new()).unwrap();
        assert_eq!(files_with_secret(&storage), [""; 0]);
    }
}

#[test]
fn compact_erases_recycled_files_after_any_failure_of_a_roll() {
    for call in 1.. {
        let storage = SimulatedStorage::new(1);
        let mut log = open_with_recycled_secret(&storage);
        storage.fail_call(storage.calls() + call);
        let _ = log.stream("kept").append([[7; 50_000]]);
        if storage.injected() == 0 {
            break;
        }
        if log.sync().is_err() {
            drop(log);
            log = open(&manual_options(), &storage);
        }
        log.compact(&CompactOptions::new()).unwrap();
        assert_eq!(files_with_secret(&storage), [""; 0], "call {call}");
    }
}

#[test]
fn compact_erases_the_file_of_a_roll_in_progress() {
    let storage = MemoryStorage::new();
    let gate = Gate::default();
    let log = open_with_recycled_secret(gate.before("sync directory", &storage).as_ref());
    gate.close();
    let append = spawn_with(&log, |log| log.stream("kept").append([[7; 50_000]]).unwrap());
    gate.wait_until_blocked();
    let compact = spawn_with(&log, |log| log.compact(&CompactOptions::new()).unwrap());
    // A compaction that does not wait for the roll has chosen its segments by then.
    std::thread::sleep(std::time::Duration::from_millis(200));
    gate.open();
    append.join().unwrap();
    compact.join().unwrap();
    assert_eq!(files_with_secret(&storage), [""; 0]);
}

#[test]
fn closing_or_recovering_erases_recycled_files() {
    let storage = SimulatedStorage::new(1);
    let log = open_with_recycled_secret(&storage);
    let killed = storage.after_kill();
    log.close().unwrap();
    assert_eq!(files_with_secret(&storage), [""; 0]);
    let _recovered = open(&manual_options(), &killed);
    assert_eq!(files_with_secret(&killed), [""; 0]);
}

#[test]
fn idle_or_slow_log_erases_recycled_files() {
    for records in [0, 1] {
        let storage = SimulatedStorage::new(1);
        let log = open_with_recycled_secret(&storage);
        pass_time(&log, &storage, || {
            (0..records).for_each(|_| _ = log.stream("kept").append(["a"]).unwrap())
        });
        assert_eq!(files_with_secret(&storage), [""; 0]);
        fill_segment(&log, "kept");
        assert_eq!(read_all(&log).len(), 14 + 3 * records);
        assert_clean(&storage);
    }
}

#[test]
fn erasing_gives_up_no_space_that_appends_need() {
    let storage = SimulatedStorage::new(1);
    let log = open_with_recycled_secret(&storage);
    storage.set_capacity(Some(0));
    storage.set_clock(storage.unix_micros() + 3_600_000_000);
    assert!(log.run_maintenance().is_err(), "the witness file should not fit");
    assert_eq!(files_with_secret(&storage), [""; 0]);
    (0..10).for_each(|_| _ = log.stream("kept").append([[7; 6_000]]).unwrap());
}

#[test]
fn rare_maintenance_does_not_make_a_slow_log_look_busy() {
    let storage = SimulatedStorage::new(1);
    let log = open_with_recycled_secret(&storage);
    storage.set_clock(storage.unix_micros() + 3_600_000_000);
    log.run_maintenance().unwrap();
    assert_eq!(files_with_secret(&storage), [""; 0]);
}

#[test]
fn idle_log_deletes_freed_files_until_it_is_busy_again() {
    let storage = SimulatedStorage::new(1);
    let log = open(&manual_options(), &storage);
    append_secret(&log, "first", 60_000);
    fill_segment(&log, "kept");
    pass_time(&log, &storage, || ());
    log.stream("first").delete().unwrap();
    assert_eq!(files_with_secret(&storage), [""; 0]);

    pass_time(&log, &storage, || fill_segment(&log, "second"));
    log.stream("second").delete().unwrap();
    assert!(!log.admin().directory_stats().unwrap().recycled.is_empty());
}

/// The pool is refilled as fast as it is used.
#[test]
fn busy_log_overwrites_every_recycled_file() {
    let storage = SimulatedStorage::new(1);
    let log = open_with_recycled_secret(&storage);
    for _ in 0..6 {
        log.stream("kept").purge(read_all(&log)[0].seq_id).unwrap();
        fill_segment(&log, "kept");
    }
    assert_eq!(files_with_secret(&storage), [""; 0]);
}

#[test]
fn erasing_the_end_of_a_file_keeps_its_start_and_its_length() {
    let directory = tempfile::tempdir().unwrap();
    let disk = stratalog::storage::DiskStorage::existing(directory.path()).unwrap();
    for storage in [&disk as &dyn Storage, &MemoryStorage::new(), &SimulatedStorage::new(1)] {
        let file = storage.create("file", 300_000).unwrap();
        file.write_at(&vec![7; 300_000], 0).unwrap();
        file.erase_from(400_000).unwrap();
        file.erase_from(8_192).unwrap();
        assert!(read_files(storage)["file"] == [vec![7; 8_192], vec![0; 291_808]].concat());
    }
}
