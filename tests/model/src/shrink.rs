//! Reduces a failing program to a smaller one that violates the same guarantee.

use std::time::{Duration, Instant};

use crate::program::{Compaction, Faults, Layer, Limits, Program, Session};
use crate::run::{StorageWrapper, run};
use crate::violation::Violation;

/// Removes sessions, operations and faults that are not needed to reproduce `violation`, until the program
/// is minimal or the time limit expires.
#[must_use]
pub fn shrink(
    program: Program,
    violation: Violation,
    wrap: &StorageWrapper,
    time_limit: Duration,
) -> (Program, Violation) {
    let mut shrinker =
        Shrinker { program, violation, wrap, deadline: Instant::now().checked_add(time_limit) };
    while shrinker.pass() {}
    (shrinker.program, shrinker.violation)
}

struct Shrinker<'a> {
    program: Program,
    violation: Violation,
    wrap: &'a StorageWrapper,
    deadline: Option<Instant>,
}

impl Shrinker<'_> {
    /// Tries each reduction once and returns whether any succeeded.
    fn pass(&mut self) -> bool {
        let mut changed = false;
        let last = self.violation.session + 1;
        changed |=
            last < self.program.sessions.len() && self.attempt(|program| program.sessions.truncate(last));
        for index in (0..self.program.sessions.len()).rev() {
            changed |= self.program.sessions.len() > 1
                && self.attempt(|program| drop(program.sessions.remove(index)));
        }
        for index in 0..self.program.sessions.len() {
            changed |= self.shrink_session(index);
        }
        changed
    }

    fn shrink_session(&mut self, index: usize) -> bool {
        let mut changed = false;
        let mut chunk = self.program.sessions[index].ops.len().next_power_of_two();
        while chunk > 0 {
            let mut start = 0;
            while start < self.program.sessions[index].ops.len() {
                let end = (start + chunk).min(self.program.sessions[index].ops.len());
                let removed = self.attempt(|program| drop(program.sessions[index].ops.drain(start..end)));
                changed |= removed;
                start = if removed { start } else { end };
            }
            chunk /= 2;
        }
        for recovery in (0..self.program.sessions[index].recoveries.len()).rev() {
            changed |= self.attempt(|program| {
                program.sessions[index].recoveries.remove(recovery);
            });
        }
        let simplifications: [fn(&mut Session); _] = [
            |session| session.faults = Faults { crash_at: session.faults.crash_at, ..Faults::default() },
            |session| session.faults.crash_at = None,
            |session| session.faults.fail_sync = None,
            |session| session.faults.full_from = None,
            |session| session.faults.fail.truncate(1),
            |session| session.write_back = 0,
            |session| session.rewind_clock = false,
            |session| session.up_to_cursors = Limits::default(),
            |session| session.past_cursors = Limits::default(),
            |session| session.has_disk_limit = false,
            |session| session.capacity = None,
            |session| session.concurrent = false,
            |session| session.positioned_reads = false,
            |session| session.large_segments = false,
            |session| session.recycle = false,
            |session| session.compaction = Compaction::Off,
            |session| session.layer = Layer::Log,
        ];
        for change in simplifications {
            let mut candidate = self.program.sessions[index].clone();
            change(&mut candidate);
            if candidate != self.program.sessions[index] {
                changed |= self.attempt(|program| change(&mut program.sessions[index]));
            }
        }
        while let Some(call) = self.program.sessions[index].faults.crash_at.filter(|call| *call > 1) {
            let candidates = [call / 2, call - call / 4, call - 5.min(call - 1), call - 1];
            let mut earlier_calls = candidates.into_iter().filter(|candidate| (1..call).contains(candidate));
            let crash_at =
                |call| move |program: &mut Program| program.sessions[index].faults.crash_at = Some(call);
            if !earlier_calls.any(|call| self.attempt(crash_at(call))) {
                break;
            }
            changed = true;
        }
        changed
    }

    /// Applies `change` and keeps it if the program still violates the same guarantee.
    fn attempt(&mut self, change: impl FnOnce(&mut Program)) -> bool {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return false;
        }
        let mut program = self.program.clone();
        change(&mut program);
        match run(&program, self.wrap).1 {
            Err(violation) if violation.guarantee == self.violation.guarantee => {
                (self.program, self.violation) = (program, violation);
                true
            }
            _ => false,
        }
    }
}
