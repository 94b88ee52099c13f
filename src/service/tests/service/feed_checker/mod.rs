//! Drives a real feed and a real log, in memory, through all short histories and many random ones.
//!
//! Without a fault of the log, the store must end equal to it, and nothing may diverge. With any faults, no row may be erased
//! without a deletion or consent, a collection that differs must be listed, unless it was kept, and no deleted row may come
//! back once the feed has followed its deletion, unless it was rebuilt. A collection that a squash has left whole may be erased to
//! be filled again, and never stops for its purged records.
//!
//! `SEED` sets the first random history, and `HISTORIES` their number.

mod history;
mod model;
mod world;

use std::collections::BTreeMap;
use std::env;

use history::History;
use parking_lot::Mutex;
use testkit::{run_threads, sized};
use world::Outcome;

/// A history spends some of its time waiting for the feed's threads.
const THREADS: u64 = 6;

#[test]
fn all_short_histories() {
    check(History::all(2));
}

#[test]
fn batches_that_change_nothing() {
    check(History::repetitions().into_iter());
}

#[test]
fn some_random_histories() {
    check(random(sized(150, 600)));
}

#[test]
#[ignore = "slow; run by .ci/run extended"]
fn all_short_histories_exhaustive() {
    check(History::all(3));
}

#[test]
#[ignore = "slow; run by .ci/run extended"]
fn many_random_histories_exhaustive() {
    check(random(20_000));
}

fn random(count: u64) -> impl Iterator<Item = History> {
    let variable = |name| env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    (variable("SEED").unwrap_or(0)..)
        .take(variable("HISTORIES").unwrap_or(count) as usize)
        .map(History::random)
}

/// Runs the histories, and prints how many have met one of the feed's stated limits.
fn check(histories: impl Iterator<Item = History> + Send) {
    let histories = Mutex::new(Some(histories));
    let counts = Mutex::new(BTreeMap::<_, u64>::new());
    let next = || histories.lock().as_mut()?.next();
    run_threads(THREADS, |_| {
        while let Some(history) = next() {
            match world::run(&history) {
                Outcome::Violated(violation) => {
                    *histories.lock() = None;
                    let (history, violation) = shrink(history, violation);
                    panic!("{violation}\nin {history:?}");
                }
                outcome => *counts.lock().entry(format!("{outcome:?}")).or_default() += 1,
            }
        }
    });
    println!("{:?}", counts.lock());
}

/// Removes the events without which the history still violates a property.
fn shrink(mut history: History, mut violation: String) -> (History, String) {
    for index in (0..history.events.len()).rev() {
        let mut shorter = history.clone();
        shorter.events.remove(index);
        if let Outcome::Violated(found) = world::run(&shorter) {
            (history, violation) = (shorter, found);
        }
    }
    (history, violation)
}
