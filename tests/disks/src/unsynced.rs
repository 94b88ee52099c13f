//! Storage hooks that ignore syncs, used to confirm that the tests detect data loss.

use std::io;

use testkit::wrapped::Hooks;

pub(crate) struct NoSync;

impl Hooks for NoSync {
    fn perform(&self, operation: &str, call: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        if operation.starts_with("sync") || operation.starts_with("flush_range") { Ok(()) } else { call() }
    }
}
