//! SIGINT and SIGTERM as a flag, and SIGXFSZ as an error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGINT, SIGTERM, SIGXFSZ};
use signal_hook::flag;

use crate::error::{CliError, Exit};

/// From now on a write beyond the size that files may have (`ulimit -f`) is an error, and no longer ends the process.
pub(crate) fn report_file_limit() {
    let _ = flag::register(SIGXFSZ, Arc::default());
}

/// Set by the first signal. The second one ends the process at once.
#[derive(Debug, Clone)]
pub(crate) struct StopSignal(Arc<AtomicBool>);

impl StopSignal {
    pub(crate) fn install() -> Result<StopSignal, CliError> {
        let received = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            // The handlers run in this order: the first one sees only what earlier signals set.
            flag::register_conditional_default(signal, Arc::clone(&received))
                .and_then(|_| flag::register(signal, Arc::clone(&received)))
                .map_err(|error| {
                    CliError::new(Exit::Failed, format!("install a handler for signal {signal}: {error}"))
                })?;
        }
        Ok(StopSignal(received))
    }

    pub(crate) fn received(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
