//! Runs one program, from an empty disk to the final recovery.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use stratalog::storage::{Access, SimulatedStorage, Storage, Survives};
use stratalog::{CompactOptions, Durability, Error, Maintenance, Options, ReadMode, check};

use crate::concurrent::{self, ConcurrentHistory};
use crate::handle::Handle;
use crate::history::History;
use crate::observe::{ObserveError, check_deletions, check_replays, observe};
use crate::payload::Codec;
use crate::positions::Positions;
use crate::program::{Compaction, Crash, Faults, Layer, Program, Session, SyncMode};
use crate::retention::{Batches, TICK_MICROS};
use crate::session::SessionRunner;
use crate::violation::Violation;

/// Counters for one or more program runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Programs run.
    pub programs: u64,
    /// Operations executed.
    pub operations: u64,
    /// Crashes simulated.
    pub crashes: u64,
    /// Faults injected.
    pub faults: u64,
    /// Storage calls.
    pub calls: u64,
}

impl Stats {
    pub(crate) fn add(&mut self, other: Stats) {
        self.programs += other.programs;
        self.operations += other.operations;
        self.crashes += other.crashes;
        self.faults += other.faults;
        self.calls += other.calls;
    }
}

const DISK_LIMIT: u64 = 16 << 20;

/// A quarantined file that is larger than the part of [`DISK_LIMIT`] for which such files can count, so that short programs reach the limit.
const BALLAST: &str = "00000000000000000000-0.aside";

/// Wraps the simulated disk before the log uses it. Tests of the checker use this to inject defects.
pub type StorageWrapper = dyn Fn(&SimulatedStorage) -> Arc<dyn Storage> + Sync;

/// A [`StorageWrapper`] that uses the simulated disk unchanged.
pub fn passthrough(storage: &SimulatedStorage) -> Arc<dyn Storage> {
    Arc::new(storage.clone())
}

/// Runs `program` and returns its stats and the first violation, if any. A panic counts as a violation.
pub fn run(program: &Program, wrap: &StorageWrapper) -> (Stats, Result<(), Violation>) {
    let mut run = Run {
        program,
        wrap,
        codec: Codec { ingest: program.ingest },
        storage: SimulatedStorage::new(program.disk_seed),
        history: History::default(),
        positions: Positions::default(),
        rng: fastrand::Rng::with_seed(program.disk_seed ^ 0xC0FF_EE00),
        next_number: 1,
        batches: Batches::default(),
        concurrent: None,
        session: 0,
        op: None,
        stats: Stats { programs: 1, ..Stats::default() },
    };
    let result = catch_unwind(AssertUnwindSafe(|| run.run_sessions()));
    let result = result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
        Err(Violation::new("P10", "no panic", text.unwrap_or_default()))
    });
    (run.stats, result.map_err(|violation| Violation { session: run.session, op: run.op, ..violation }))
}

/// The state of a program run that persists across sessions.
pub(crate) struct Run<'a> {
    pub(crate) program: &'a Program,
    wrap: &'a StorageWrapper,
    pub(crate) codec: Codec,
    pub(crate) storage: SimulatedStorage,
    pub(crate) history: History,
    pub(crate) positions: Positions,
    pub(crate) rng: fastrand::Rng,
    /// The next unused record number.
    pub(crate) next_number: u64,
    pub(crate) batches: Batches,
    /// The history of the previous session if it was concurrent, and whether power was lost since.
    concurrent: Option<(ConcurrentHistory, bool)>,
    session: usize,
    pub(crate) op: Option<usize>,
    pub(crate) stats: Stats,
}

pub(crate) fn options(session: &Session) -> Options {
    let scale = if session.large_segments { 2 } else { 1 };
    // Only `Op::Maintain` and closing the log use these: sessions end before a background thread would start compacting.
    let options = match session.compaction {
        Compaction::Default => Options::new(),
        Compaction::Eager => {
            Options::new().compact_in_background(CompactOptions::new().min_garbage_ratio(0.2))
        }
        Compaction::Off => Options::new().compact_in_background(None),
    };
    options
        .retention_up_to_cursors(session.up_to_cursors.to_retention())
        .retention_past_cursors(session.past_cursors.to_retention())
        .durability(match session.durability {
            SyncMode::Always => Durability::Sync,
            SyncMode::Buffered => Durability::Buffered(None),
            SyncMode::Periodic => Durability::Buffered(Some(Duration::from_millis(2))),
        })
        .read_mode(if session.positioned_reads { ReadMode::Positioned } else { ReadMode::Mapped })
        .segment_bytes(scale * (64 << 10))
        .checkpoint_bytes(scale * (64 << 10))
        .witness_delay(Duration::from_millis(1))
        .max_disk_bytes(session.has_disk_limit.then_some(DISK_LIMIT))
        .recycle(session.recycle)
        .maintenance(if session.threads { Maintenance::Threads } else { Maintenance::Caller })
}

impl Run<'_> {
    fn run_sessions(&mut self) -> Result<(), Violation> {
        let sessions = &self.program.sessions;
        self.storage.set_clock(self.epoch() + 1_000_000);
        for (index, session) in sessions.iter().enumerate() {
            (self.session, self.op) = (index, None);
            self.run_session(session)?;
            let next = sessions.get(index + 1).unwrap_or(session);
            for recovery in &session.recoveries {
                let mut faults = Faults::default();
                if recovery.fails {
                    faults.fail.push(recovery.call);
                } else {
                    faults.crash_at = Some(recovery.call);
                }
                self.inject_faults(&faults);
                let handle = self.open(next)?;
                self.crash(recovery.crash)?;
                drop(handle);
            }
        }
        let Some(last) = sessions.last() else { return Ok(()) };
        self.op = None;
        let handle = self.open(last)?;
        let result = handle.map_or(Ok(()), |handle| handle.close());
        result.map_err(|error| Violation::new("P9", "a successful close", error.to_string()))?;
        self.verify()
    }

    fn run_session(&mut self, session: &Session) -> Result<(), Violation> {
        self.storage.write_back(session.write_back);
        self.limit_space(session).map_err(|error| Violation::new("P9", "a new log", error.to_string()))?;
        if session.rewind_clock {
            self.storage.set_clock(500_000);
            self.batches.was_rewound = true;
        }
        self.inject_faults(&session.faults);
        let handle = self.open(session)?;
        if let Some(handle) = handle.as_ref().filter(|_| session.concurrent) {
            let mut concurrent = concurrent::run_session(self, session, handle.log())?;
            if session.close && handle.close().is_ok() {
                concurrent.mark_all_durable();
            }
            self.concurrent = Some((concurrent, false));
            return self.crash(session.crash);
        }
        let mut runner = SessionRunner::new(session, handle);
        for (index, op) in session.ops.iter().enumerate() {
            if self.storage.crashed().is_some() || runner.handle.is_none() {
                break;
            }
            self.op = Some(index);
            self.stats.operations += 1;
            runner.step(self, op)?;
            self.check_disk_limit(session)?;
            // After a crash, the log runs on, but nothing that it acknowledges reaches the disk.
            if self.storage.crashed().is_none() {
                self.positions.save(&self.history.live);
            }
            if index == 3 && session.close {
                self.positions.backup = Some(self.storage.after_kill());
            }
        }
        runner.handle.iter().try_for_each(|handle| self.positions.check(handle.log()))?;
        self.positions.check_backup(self.storage.unix_micros())?;
        self.op = Some(session.ops.len());
        if session.close {
            runner.close(self)?;
        }
        runner.end(self);
        let result = self.crash(session.crash);
        drop(runner);
        result
    }

    fn limit_space(&self, session: &Session) -> std::io::Result<()> {
        if !session.has_disk_limit {
            self.storage.set_capacity(session.capacity);
            return Ok(());
        }
        if self.session == 0 {
            // A directory that has only the ballast would not be taken for a log.
            let log =
                Options::new().maintenance(Maintenance::Caller).open_storage(passthrough(&self.storage));
            log?.checkpoint()?;
            self.storage.create(BALLAST, DISK_LIMIT / 8 * 7)?.sync()?;
            self.storage.sync_directory()?;
        }
        // Only a disk with a size reports how much of it is used.
        self.storage.set_capacity(Some(u64::MAX));
        Ok(())
    }

    /// Checks that the files which a purge can free stay within what the ballast leaves, plus the copy of one batch.
    fn check_disk_limit(&self, session: &Session) -> Result<(), Violation> {
        let space = session.has_disk_limit.then(|| self.storage.space()).flatten();
        if space.is_none_or(|space| space.total_bytes - space.available_bytes <= DISK_LIMIT) {
            return Ok(());
        }
        // Calls to the disk itself would use up its faults.
        let image = self.storage.after_kill();
        let is_lasting = |name: &str| {
            name.ends_with(".aside") || name.starts_with("stratalog.") || name.starts_with("checkpoint")
        };
        let files = image.list().into_iter().flatten().filter(|file| !is_lasting(&file.name));
        let bytes: u64 =
            files.filter_map(|file| image.open(&file.name, Access::Read).ok()?.size().ok()).sum();
        if bytes > DISK_LIMIT / 4 + DISK_LIMIT / 8 {
            return Err(Violation::new("P9", "records within max_disk_bytes", format!("{bytes} bytes")));
        }
        Ok(())
    }

    fn inject_faults(&self, faults: &Faults) {
        let before = self.storage.calls();
        if let Some(call) = faults.crash_at {
            self.storage.crash_at_call(before + call);
        }
        faults.fail.iter().for_each(|call| self.storage.fail_call(before + call));
        if let Some(sync) = faults.fail_sync {
            self.storage.fail_sync(sync);
        }
        if let Some(call) = faults.full_from {
            self.storage.full_from_call(before + call);
        }
    }

    pub(crate) fn storage(&self) -> Arc<dyn Storage> {
        (self.wrap)(&self.storage)
    }

    /// Returns the time at which the program starts. Half of all programs have a clock that was never set.
    fn epoch(&self) -> i64 {
        (self.program.disk_seed % 2) as i64 * 1_800_000_000_000_000
    }

    /// Advances the clock past the timestamp of every record.
    pub(crate) fn advance_clock(&mut self) {
        // This exceeds any earlier clock setting and grows with each operation.
        let now = self.epoch() + 1_000_000_000_000 + TICK_MICROS * self.stats.operations as i64;
        self.storage.set_clock(now);
        self.batches.observe_clock(now);
    }

    /// Returns whether the disk has crashed or more than `injected_before` faults have been injected.
    pub(crate) fn may_fail(&self, injected_before: u64) -> bool {
        self.storage.injected() > injected_before || self.storage.crashed().is_some()
    }

    /// Opens the log and checks the recovered state. Returns `None` if an injected fault prevents this.
    pub(crate) fn open(&mut self, session: &Session) -> Result<Option<Handle>, Violation> {
        let injected = self.storage.injected();
        let layer =
            if self.program.ingest || session.layer == Layer::Hub { session.layer } else { Layer::Log };
        let handle = match Handle::new(layer, &options(session), (self.wrap)(&self.storage)) {
            Ok(handle) => handle,
            Err(error) if self.may_fail(injected) && !matches!(error, Error::DiskLimit { .. }) => {
                return Ok(None);
            }
            Err(error) => {
                return Err(Violation::new("P8", "successful recovery", error.to_string()));
            }
        };
        self.batches.note_open();
        self.positions.recover(handle.log());
        self.positions.check(handle.log())?;
        let observed = observe(handle.log(), self.codec)
            .and_then(|observed| check_replays(&handle, &self.history.live, &observed).map(|()| observed));
        match observed {
            Ok(observed) => {
                let state = match self.concurrent.take() {
                    None => self.history.find(&observed)?,
                    Some((concurrent, power_lost)) => {
                        concurrent.check(&observed, power_lost)?;
                        concurrent.next_state(observed)
                    }
                };
                if !self.program.purges_past_cursors() {
                    state.check_purges()?;
                }
                match check_deletions(handle.log(), &state) {
                    Err(ObserveError::Log(_)) if self.may_fail(injected) => {}
                    result => result
                        .map_err(|error| error.into_violation("P19", "a readable log after recovery"))?,
                }
                self.history.restart(state);
                Ok(Some(handle))
            }
            Err(ObserveError::Log(_)) if self.may_fail(injected) => {
                // Closing would apply the policies to a state that the model has not seen.
                if self.storage.crashed().is_none() {
                    self.storage.crash_at_call(self.storage.calls() + 1);
                }
                Ok(None)
            }
            Err(error) => Err(error.into_violation("P1", "a readable log after recovery")),
        }
    }

    /// Simulates a crash and replaces the disk with the resulting image.
    fn crash(&mut self, kind: Crash) -> Result<(), Violation> {
        self.stats.crashes += 1;
        self.stats.faults += self.storage.injected();
        self.stats.calls += self.storage.calls();
        let image = self.storage.crashed().unwrap_or_else(|| self.storage.after_kill());
        let survives = match kind {
            Crash::Kill => None,
            Crash::LoseAll => Some(Survives::Nothing),
            Crash::KeepAll => Some(Survives::Everything),
            Crash::KeepSome(chance) => Some(Survives::Chance(chance)),
        };
        self.storage = match survives {
            None => image,
            Some(survives) => {
                self.history.mark_power_lost();
                self.concurrent.iter_mut().for_each(|(_, power_lost)| *power_lost = true);
                image.after_power_cut(survives, self.rng.u64(..))
            }
        };
        self.storage.set_capacity(None);
        self.verify()
    }

    /// Checks that the disk contains no corruption.
    fn verify(&self) -> Result<(), Violation> {
        match check::verify_storage(&self.storage, &mut |_| ()) {
            Ok(report) if report.is_clean() => Ok(()),
            Ok(report) => {
                let findings: Vec<_> = report.findings.iter().map(ToString::to_string).collect();
                Err(Violation::new("P7", "no corruption after a crash", findings.join("\n  ")))
            }
            // The log was never created. The next open detects whether that lost any data.
            Err(Error::NotALog { .. }) => Ok(()),
            Err(error) => Err(Violation::new("P7", "successful verification", error.to_string())),
        }
    }
}
