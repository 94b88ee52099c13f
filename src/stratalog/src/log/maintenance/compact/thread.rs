//! The thread of the log's own compaction. It exists while there is something to compact.
//!
//! The maintenance thread starts and ends it, and takes no turns: the next segment and the checkpoints would wait for them.

use std::sync::Arc;

use super::schedule::LONGEST_PAUSE;
use crate::error::{Error, Result};
use crate::log::state::LogState;
use crate::sync::thread::{Builder, JoinHandle};

const NAME: &str = "stratalog-compact";

#[derive(Debug, Default)]
pub(crate) struct CompactionThread(Option<JoinHandle<()>>);

impl CompactionThread {
    /// Starts it, if a turn is due and it does not run.
    pub(crate) fn start_if_due(&mut self, log: &Arc<LogState>) -> Result<()> {
        if !log.compactor.schedule.begins(&log.core) {
            return Ok(());
        }
        self.join();
        let own = Arc::clone(log);
        let started = Builder::new().name(NAME.to_owned()).spawn(move || run(&own));
        if started.is_err() {
            log.compactor.schedule.ends();
        }
        self.0 = Some(started.map_err(|e| Error::io("start thread", NAME, e))?);
        Ok(())
    }

    /// The log is closed.
    pub(crate) fn end(mut self, log: &LogState) {
        log.compactor.schedule.turns.stop();
        // It may have called the waker that closes the log, and wait for this thread.
        let closes = |thread: &JoinHandle<()>| log.compactor.closer.get() == Some(&thread.thread().id());
        match self.0.take_if(|thread| closes(thread)) {
            Some(thread) => drop(thread),
            None => self.join(),
        }
        log.compactor.give_up(log.core.storage());
    }

    fn join(&mut self) {
        // What a panic left is given up.
        let _ = self.0.take().map(JoinHandle::join);
    }
}

/// Takes turns until there is nothing to do for longer than a pause.
fn run(log: &LogState) {
    let schedule = &log.compactor.schedule;
    while let Some(pause) = schedule.due_in(&log.core).filter(|pause| *pause <= LONGEST_PAUSE) {
        if !pause.is_zero() {
            schedule.turns.wait(Some(pause));
        }
        // An error is kept, and a long pause follows.
        if schedule.turns.stopped() || log.compactor.run(log, true).is_err() {
            break;
        }
    }
    schedule.ends();
    // What it was asked for since the last look, the maintenance thread sees.
    log.core.maintenance.notify();
}
