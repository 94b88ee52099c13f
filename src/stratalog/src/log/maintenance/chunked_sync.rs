//! A sync of what no caller waits for, so that it holds up none.

use crate::error::{Error, Result};
use crate::log::append::appender::Appender;
use crate::log::core::LogCore;

/// Syncs what was written and not synced with its group: see [`UnsyncedFiles`](super::unsynced::UnsyncedFiles).
#[derive(Debug)]
pub(crate) struct Syncer;

impl Syncer {
    /// Syncs every segment that holds something not yet durable, oldest first. A failure poisons the log.
    pub(crate) fn sync_all(&self, core: &LogCore, appender: &Appender) -> Result<()> {
        if let Err(error @ Error::Poisoned(_)) = appender.check_running() {
            return Err(error);
        }
        match core.unsynced.sync_all(&core.watermarks) {
            Ok(syncs) => {
                core.counters.synced(syncs);
                Ok(())
            }
            Err(error) => Err(appender.poison(core, error)),
        }
    }
}
