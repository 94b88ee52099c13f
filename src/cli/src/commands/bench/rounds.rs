//! Floor and log in turn, in several rounds.

use std::time::{Duration, Instant};

use super::floor::Floor;
use super::log_under_test::LogUnderTest;
use super::timed_run::Measurement;
use super::workload::{Kind, Workload};
use crate::error::CliError;

/// In a shorter turn the clock and the first calls dominate.
const MIN_TURN: Duration = Duration::from_millis(10);

/// A median needs this many rounds, however long they take.
const MIN_ROUNDS: u32 = 3;

/// How the time is spent.
#[derive(Debug)]
pub(super) struct Schedule {
    pub(super) seconds: u32,
    pub(super) started: Instant,
}

/// All rounds of one workload, in their order.
#[derive(Debug)]
pub(super) struct WorkloadRounds {
    pub(super) workload: Workload,
    /// Empty if it has no floor.
    pub(super) floor: Vec<Measurement>,
    pub(super) log: Vec<Measurement>,
    /// The processor's part of an unsynced append.
    pub(super) memory: Vec<Measurement>,
}

impl Schedule {
    /// An odd number, so that the median is one of them.
    pub(super) fn rounds(&self) -> u32 {
        match self.seconds {
            0..5 => MIN_ROUNDS,
            5..20 => 5,
            _ => 7,
        }
    }

    fn is_over(&self) -> bool {
        self.started.elapsed() > Duration::from_secs(u64::from(self.seconds)).mul_f64(1.1)
    }

    /// The duration of a turn: the time left, divided evenly. `overhead` is the time that a round takes
    /// besides its turns.
    fn turn(&self, round: u32, turns: u32, overhead: Duration) -> Duration {
        let end = self.started + Duration::from_secs(u64::from(self.seconds));
        let left = end.saturating_duration_since(Instant::now());
        let round_time = (left / self.rounds().saturating_sub(round).max(1)).saturating_sub(overhead);
        (round_time / turns.max(1)).max(MIN_TURN)
    }
}

/// Runs the workloads, floor and log in turn, round by round.
pub(super) fn run(
    workloads: &[Workload],
    schedule: &Schedule,
    floor: &mut Floor<'_>,
    log: &mut LogUnderTest<'_>,
    progress: &indicatif::ProgressBar,
) -> Result<Vec<WorkloadRounds>, CliError> {
    let empty = |workload: &Workload| WorkloadRounds {
        workload: *workload,
        floor: vec![],
        log: vec![],
        memory: vec![],
    };
    let mut measured: Vec<WorkloadRounds> = workloads.iter().map(empty).collect();
    let turns_of = |workload: &Workload| match workload.kind() {
        Kind::Unsynced => 3,
        Kind::Durable | Kind::Read => 2,
        Kind::Open => 1,
    };
    let turns = workloads.iter().map(turns_of).sum();
    let mut overhead = Duration::ZERO;
    for round in 0..schedule.rounds() {
        let started = Instant::now();
        let duration = schedule.turn(round, turns, overhead);
        for row in &mut measured {
            let (workload, rounds) = (row.workload, schedule.rounds());
            progress.set_message(format!("round {} of {rounds}: {}", round + 1, workload.title()));
            // The second one may find warmer caches, or unfinished work of the first one.
            for floor_first in [round % 2 == 0, round % 2 != 0] {
                match floor_first {
                    true => row.floor.extend(turn(duration, |left| floor.run(workload, left))?),
                    false => row.log.extend(turn(duration, |left| log.run(workload, left).map(Some))?),
                }
            }
            if workload.kind() == Kind::Unsynced {
                row.memory.push(floor.in_memory(duration)?);
            }
            progress.inc(1);
        }
        overhead = started.elapsed().saturating_sub(duration * turns);
        if round + 1 >= MIN_ROUNDS && schedule.is_over() {
            break;
        }
    }
    Ok(measured)
}

/// As many passes as the time allows: a fast writer ends a pass before its time is up. Work that a
/// pass leaves is finished between the passes and not measured.
fn turn(
    duration: Duration,
    mut pass: impl FnMut(Duration) -> Result<Option<Measurement>, CliError>,
) -> Result<Option<Measurement>, CliError> {
    let started = Instant::now();
    let Some(mut measured) = pass(duration)? else { return Ok(None) };
    loop {
        let left = duration.saturating_sub(started.elapsed());
        if left < duration / 4 {
            return Ok(Some(measured));
        }
        pass(left)?.iter().for_each(|more| measured.add(more));
    }
}
