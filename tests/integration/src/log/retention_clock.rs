//! Tests that retention by age survives a wrong clock, and that policies can change at run time.

use std::sync::Arc;
use std::time::Duration;

use stratalog::{Log, Retention};
use testkit::clock::ClockedStorage;
use testkit::{
    assert_clean, log_offsets, manual_options, open, sized, small_options, stream, thinned, wait_until,
};

const HOUR: i64 = 3_600_000_000;
const START: i64 = 500_000 * HOUR;
const DECADE: i64 = 87_600 * HOUR;

fn max_age_hours(hours: u64) -> Retention {
    Retention::new().max_age(Duration::from_secs(hours * 3_600))
}

#[derive(Debug, Clone, Copy)]
enum Restart {
    Never,
    Close,
    Crash,
    Reboot,
}

/// Appends one record per hour while the clock is off by `error(hour)`, and checks the age limit after each.
fn check_ages(restart: Restart, error: impl Fn(i64) -> i64) {
    let options = manual_options().retention_up_to_cursors(max_age_hours(10));
    let mut clock = ClockedStorage::at(START);
    let mut log = open(&options, &clock);
    for hour in 1..=40 {
        match restart {
            Restart::Never => {}
            Restart::Crash => clock.inner = Arc::new(clock.inner.copy().unwrap()),
            Restart::Close | Restart::Reboot => log.close().unwrap(),
        }
        if let Restart::Reboot = restart {
            clock.reboot();
        }
        // The uptime differs at each reboot, so that it is sometimes higher than the saved one.
        clock.advance(HOUR - hour % 2);
        clock.set(START + hour * HOUR + error(hour));
        if !matches!(restart, Restart::Never) {
            log = open(&options, &clock);
        }
        log.stream(stream(1)).append(["record"]).unwrap();
        log.run_maintenance().unwrap();
        let remaining = log_offsets(&log, stream(1)).len() as i64;
        // A clock that jumps ahead while the log is closed adds up to a quarter of the limit, until it goes back.
        let has_jumped = (hour - 10..hour).any(|earlier| earlier >= 0 && error(earlier) < error(hour));
        let least = if has_jumped && !matches!(restart, Restart::Never) { 8 } else { 10 };
        // An hour in which the clock went back does not count, and that also takes back earlier downtime.
        let most = if let Restart::Reboot = restart { 25 } else { 13 };
        assert!(
            (hour.min(least)..=most).contains(&remaining),
            "{restart:?}: {remaining} records in hour {hour}"
        );
    }
    log.close().unwrap();
    assert_clean(&clock);
}

#[test]
fn wrong_clock_neither_purges_young_records_nor_keeps_old_ones() {
    for restart in [Restart::Never, Restart::Close, Restart::Crash, Restart::Reboot] {
        for error in thinned([DECADE, -DECADE, 7 * HOUR, -7 * HOUR], 3) {
            for wrong_hours in thinned([5..6, 5..22, 15..99, 0..4], 4) {
                check_ages(restart, |hour| if wrong_hours.contains(&hour) { error } else { 0 });
            }
        }
    }
}

fn limited_options() -> stratalog::Options {
    manual_options().retention_up_to_cursors(max_age_hours(10))
}

/// Enforces the policies, and returns the number of records that policies have purged in this session.
fn enforce_age_limit(log: &Log) -> u64 {
    log.run_maintenance().unwrap();
    log.stats().retention.purged_records
}

#[test]
fn policy_in_some_sessions_survives_a_clock_that_jumps_ahead() {
    for reboots in [false, true] {
        let clock = ClockedStorage::at(START);
        for hour in 1..=20 {
            let writer = open(&manual_options(), &clock);
            writer.stream(stream(1)).append(["record"]).unwrap();
            writer.close().unwrap();
            if reboots {
                clock.reboot();
            }
            clock.advance(HOUR - hour % 2);
            clock.set(START + hour * HOUR + if hour >= 15 { DECADE } else { 0 });
            let log = open(&limited_options(), &clock);
            enforce_age_limit(&log);
            let remaining = log_offsets(&log, stream(1)).len() as i64;
            let least = if hour >= 15 { 7 } else { 9 };
            assert!((hour.min(least)..=11).contains(&remaining), "{remaining} records in hour {hour}");
        }
    }
}

/// Runs a program with a limit of seven days on a machine that has just started. Returns the number of records left.
fn run_after_boot(clock: &mut ClockedStorage, unix_micros: i64, appends: u64, is_killed: bool) -> usize {
    clock.reboot();
    clock.advance(30_000_000);
    clock.set(unix_micros);
    let log = open(&manual_options().retention_up_to_cursors(max_age_hours(7 * 24)), clock);
    log.stream(stream(1)).append(testkit::batch(0, appends, 8)).unwrap();
    log.run_maintenance().unwrap();
    if is_killed {
        clock.inner = Arc::new(clock.inner.copy().unwrap());
    }
    log_offsets(&log, stream(1)).len()
}

#[test]
fn records_expire_on_a_machine_that_runs_once_a_day() {
    const DAY: i64 = 24 * HOUR + 1;
    for is_killed in [false, true] {
        let clock = &mut ClockedStorage::at(START);
        // This is more than the number of intervals that the log keeps, except in the short form.
        let days = sized(20, 300);
        for day in 1..=days {
            assert_eq!(
                run_after_boot(clock, START + day * DAY, 1, is_killed) as i64,
                day.min(7),
                "day {day}"
            );
        }
        // One boot with a wrong clock adds 42 hours, and the next takes them back.
        assert_eq!(run_after_boot(clock, START + DECADE, 0, is_killed), 6);
        for (day, remaining) in (days + 1..).zip([6, 5, 4, 3, 2, 1, 0]) {
            assert_eq!(run_after_boot(clock, START + day * DAY, 0, is_killed), remaining, "day {day}");
        }
    }
}

#[test]
fn clock_that_flaps_between_sessions_purges_nothing() {
    for error in [DECADE, -DECADE] {
        let clock = &mut ClockedStorage::at(START);
        for run in 1..=40 {
            assert_eq!(run_after_boot(clock, START + run * HOUR + run % 2 * error, 1, false) as i64, run);
        }
    }
}

#[test]
fn one_off_retention_trusts_the_clock() {
    let clock = ClockedStorage::at(START);
    let log = open(&manual_options(), &clock);
    log.stream(stream(1)).append(testkit::batch(0, 100, 10)).unwrap();
    log.close().unwrap();
    clock.advance(365 * 24 * HOUR);
    clock.reboot();
    let log = open(&manual_options(), &clock);
    log.stream(stream(1)).append(["young"]).unwrap();
    assert_eq!(log.apply_retention(&max_age_hours(30 * 24)).unwrap(), 100);
    assert_eq!(log_offsets(&log, stream(1)), [101]);
}

#[test]
fn first_age_limit_does_not_trust_the_clock() {
    let clock = ClockedStorage::at(START);
    let log = open(&manual_options(), &clock);
    log.stream(stream(1)).append(["young"]).unwrap();
    log.close().unwrap();
    clock.set(START + DECADE);
    for expected in [0, 0, 1] {
        let log = open(&limited_options(), &clock);
        assert_eq!(enforce_age_limit(&log), expected);
        log.close().unwrap();
        clock.advance(6 * HOUR);
    }
}

#[test]
fn first_age_limit_counts_the_time_since_earlier_sessions() {
    let clock = ClockedStorage::at(START);
    for _ in 0..3 {
        let log = open(&manual_options(), &clock);
        log.stream(stream(1)).append(["record"]).unwrap();
        log.close().unwrap();
        clock.advance(6 * HOUR);
    }
    let log = open(&limited_options(), &clock);
    assert_eq!(enforce_age_limit(&log), 2);
}

#[test]
fn future_timestamps_from_before_the_policy_expire() {
    let clock = ClockedStorage::at(START + DECADE);
    let log = open(&manual_options(), &clock);
    log.stream(stream(1)).append(["future"]).unwrap();
    log.close().unwrap();
    clock.set(START);
    for expected in [1, 1, 1, 0] {
        let log = open(&manual_options().retention_past_cursors(max_age_hours(10)), &clock);
        log.run_maintenance().unwrap();
        assert_eq!(log_offsets(&log, stream(1)).len(), expected);
        log.close().unwrap();
        clock.advance(4 * HOUR);
    }
}

#[test]
fn ages_stay_accurate_after_many_rounds() {
    let clock = ClockedStorage::at(START + DECADE);
    let log = open(&manual_options().retention_past_cursors(max_age_hours(400)), &clock);
    for hour in 1..=900 {
        log.stream(stream(1)).append(["record"]).unwrap();
        log.run_maintenance().unwrap();
        clock.advance(HOUR);
        clock.set(START + hour * HOUR);
    }
    assert!((401..=420).contains(&log_offsets(&log, stream(1)).len()));
}

#[test]
fn reset_time_counts_the_time_that_the_machine_was_off() {
    let clock = ClockedStorage::at(START);
    let options = manual_options().retention_past_cursors(max_age_hours(10));
    let log = open(&options, &clock);
    log.stream(stream(1)).append(["record"]).unwrap();
    log.close().unwrap();
    clock.advance(20 * HOUR);
    clock.reboot();
    let log = open(&options, &clock);
    assert_eq!(enforce_age_limit(&log), 0);
    log.admin().reset_time().unwrap();
    assert_eq!(enforce_age_limit(&log), 1);
}

fn append_hourly(log: &Log, clock: &ClockedStorage, records: u64) {
    for _ in 0..records {
        log.stream(stream(1)).append(["record"]).unwrap();
        clock.advance(HOUR);
    }
}

#[test]
fn new_policy_applies_without_a_write() {
    let clock = ClockedStorage::at(START);
    let log = open(&small_options(), &clock);
    append_hourly(&log, &clock, 20);
    log.stream(stream(1)).cursor("slow").advance(testkit::seq_at(&log, stream(1), 5)).unwrap();
    log.close().unwrap();
    let up_to_cursors = small_options().retention_up_to_cursors(max_age_hours(10));
    let past_cursors = up_to_cursors.clone().retention_past_cursors(max_age_hours(8));
    for (options, expected) in [(up_to_cursors, 5), (past_cursors, 12)] {
        let log = open(&options, &clock);
        // The purge could overtake a reader.
        let purged = || log.stream(stream(1)).purge_point().map(|point| point.log_offset.0);
        wait_until("the records are purged", || purged() == Some(expected));
        log.close().unwrap();
    }
}

#[test]
fn relaxed_policy_keeps_records_that_had_expired() {
    let clock = ClockedStorage::at(START);
    let log = open(&manual_options().retention_up_to_cursors(max_age_hours(2)), &clock);
    log.stream(stream(1)).cursor("slow").open().unwrap();
    append_hourly(&log, &clock, 20);
    log.run_maintenance().unwrap();
    log.close().unwrap();
    let log = open(&manual_options().retention_up_to_cursors(max_age_hours(15)), &clock);
    log.stream(stream(1)).cursor("slow").remove().unwrap();
    log.run_maintenance().unwrap();
    assert_eq!(log_offsets(&log, stream(1)).len(), 15);

    log.close().unwrap();
    let log = open(&manual_options(), &clock);
    clock.advance(DECADE);
    log.run_maintenance().unwrap();
    assert_eq!(log_offsets(&log, stream(1)).len(), 15);
}

#[test]
fn size_limit_purges_in_order_of_appending() {
    let clock = ClockedStorage::at(START);
    let log = open(&manual_options(), &clock);
    for (id, error) in [(1, DECADE), (1, 0), (2, -DECADE), (2, 0)] {
        clock.set(START + error);
        log.stream(stream(id)).append([[0; 10_000]]).unwrap();
    }
    log.apply_retention(&Retention::new().max_log_bytes(25_000)).unwrap();
    assert_eq!([1, 2].map(|id| log_offsets(&log, stream(id)).len()), [0, 2]);
}
