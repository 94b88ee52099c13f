//! Signal handling for graceful shutdown.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use stratalog::internal::Interrupt;

use crate::error::CliError;

/// The interval at which a command that is waiting for records checks for a stop signal.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Makes writes beyond the file size limit (`ulimit -f`) return an error instead of killing the process.
#[cfg(unix)]
pub(crate) fn ignore_sigxfsz() {
    let _ = flag::register(signal_hook::consts::SIGXFSZ, Arc::default());
}

/// A flag set by the first SIGINT or SIGTERM. A second signal terminates the process immediately. The default is never set.
#[derive(Debug, Clone, Default)]
pub(crate) struct StopSignal(Arc<AtomicBool>);

impl StopSignal {
    pub(crate) fn install() -> Result<StopSignal, CliError> {
        let received = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            // Handlers run in registration order, so the first sees the flag only on a repeated signal.
            flag::register_conditional_default(signal, Arc::clone(&received))
                .and_then(|_| flag::register(signal, Arc::clone(&received)))
                .map_err(|error| CliError::failed(format!("failed to handle signal {signal}: {error}")))?;
        }
        Ok(StopSignal(received))
    }

    /// Returns an interrupt with which the signal ends the wait for an unreachable service.
    pub(crate) fn interrupt(&self) -> Interrupt {
        let signal = self.clone();
        Interrupt::when(move || signal.received())
    }

    pub(crate) fn received(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
