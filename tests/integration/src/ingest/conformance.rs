//! Runs the conformance suite on disk, and in memory with inline delivery.

use stratalog::ingest::{Ingest, IngestOptions};
use stratalog::{Delivery, Result};
use tempfile::TempDir;
use testkit::conformance::{self, Backend};
use testkit::small_options;

/// Uses small segments so that purges reclaim some, and the lowest batch limit that the suite allows.
fn options() -> IngestOptions {
    IngestOptions::new().log(small_options().max_batch_records(100_000))
}

struct Local {
    ingest: Ingest,
    directory: Option<TempDir>,
}

impl Backend for Local {
    fn ingest(&self) -> Ingest {
        self.ingest.clone()
    }

    fn restart(&mut self) -> Result<Option<Ingest>> {
        let Some(directory) = &self.directory else { return Ok(None) };
        self.ingest.close()?;
        self.ingest = options().open(directory.path())?;
        Ok(Some(self.ingest()))
    }

    fn lose(&mut self, write: &mut dyn FnMut(&dyn Backend)) -> bool {
        let backup = tempfile::tempdir().unwrap();
        self.ingest.log().unwrap().snapshot(backup.path()).unwrap();
        write(self);
        *self = Local { ingest: options().open(backup.path()).unwrap(), directory: Some(backup) };
        true
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        // Closing breaks the reference cycle of callbacks that hold a handle.
        let _ = self.ingest.close();
    }
}

fn inline() -> Local {
    let options = options().delivery(Delivery::Inline);
    Local { ingest: options.ephemeral().unwrap(), directory: None }
}

fn on_disk() -> Local {
    let directory = tempfile::tempdir().unwrap();
    Local { ingest: options().open(directory.path()).unwrap(), directory: Some(directory) }
}

mod ephemeral_inline {
    testkit::conformance_tests!(super::inline());
}

mod persistent {
    testkit::conformance_tests!(super::on_disk());
}

#[test]
fn batch_at_configured_limit_is_accepted() {
    let ingest = IngestOptions::new().log(small_options().max_batch_records(100)).ephemeral().unwrap();
    conformance::check("large_batch_is_accepted", Local { ingest, directory: None }).unwrap();
}
