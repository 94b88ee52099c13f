//! Tests that the checker detects defective storage.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stratalog_model::{Observer, Program, Violation, check, passthrough, run, shrink};

use crate::storage::{Defect, defective};

const QUIET: Observer<'static> =
    Observer { on_progress: &|_, _| (), timeout: Duration::MAX, on_timeout: &|seed| panic!("{seed}") };

fn first_violation(defect: Defect) -> Option<(u64, Violation)> {
    check(0..3_000, None, 1, &defective(defect), QUIET).failure
}

#[track_caller]
fn assert_detected(defect: Defect) {
    let (seed, violation) = first_violation(defect).unwrap_or_else(|| panic!("{defect:?} was not detected"));
    println!("{defect:?}: seed {seed}, {violation}");
}

#[test]
fn detects_ignored_sync() {
    assert_detected(Defect::NoSync);
}

#[test]
fn detects_ignored_directory_sync() {
    assert_detected(Defect::NoDirectorySync);
}

#[test]
fn detects_dropped_writes() {
    assert_detected(Defect::DropsWrites);
}

#[test]
fn detects_hidden_sync_failure() {
    assert_detected(Defect::HidesFailedSyncs);
}

#[test]
fn detects_ignored_rename() {
    assert_detected(Defect::NoRename);
}

#[test]
fn reports_seed_of_hung_program() {
    static RELEASED: AtomicBool = AtomicBool::new(false);
    let hung_seed = Cell::new(None);
    let on_timeout = |seed| {
        hung_seed.set(Some(seed));
        RELEASED.store(true, Ordering::Release);
    };
    let observer = Observer { timeout: Duration::from_millis(20), on_timeout: &on_timeout, ..QUIET };
    let blocking_wrapper = |storage: &_| {
        while !RELEASED.load(Ordering::Acquire) {
            std::thread::yield_now();
        }
        passthrough(storage)
    };
    check(7..8, None, 1, &blocking_wrapper, observer);
    assert_eq!(hung_seed.get(), Some(7));
}

#[test]
fn correct_storage_passes() {
    assert_eq!(first_violation(Defect::None), None);
}

#[test]
fn violation_is_reproducible_and_shrinks() {
    let wrap = defective(Defect::NoSync);
    let (seed, violation) = first_violation(Defect::NoSync).unwrap();
    let program = Program::from_seed(seed);
    for _ in 0..3 {
        assert_eq!(run(&program, &wrap).1.unwrap_err(), violation);
    }
    let original_len = program.operations();
    let (minimal, minimal_violation) = shrink(program, violation.clone(), &wrap, Duration::MAX);
    assert!(minimal.operations() <= original_len && minimal.operations() <= 3, "{minimal:#?}");
    assert!(minimal.sessions.len() <= 2, "{minimal:#?}");
    assert_eq!(minimal_violation.guarantee, violation.guarantee);
    assert_eq!(run(&minimal, &wrap).1.unwrap_err(), minimal_violation);
}
