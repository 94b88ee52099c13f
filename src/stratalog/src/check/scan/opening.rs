//! Whether the log can be opened: what an open from each checkpoint says.

use std::sync::OnceLock;

use crate::error::Error;
use crate::format::checkpoint::Checkpoint;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::recover_state;
use crate::log::recovery::rule::ScanMode;
use crate::options::ReadMode;
use crate::segment::LogFiles;
use crate::segment::scan::read_table;
use crate::storage::file_ops;

use super::LogScan;
use super::result::ReadCheckpoint;

/// A writer at work may change something meanwhile.
const LOOKS: usize = 2;

impl LogScan<'_> {
    /// Where nothing else was found, each checkpoint must lead to an open log.
    pub(super) fn try_to_open(&mut self) {
        if self.found.report.is_clean() {
            let refused = self.found.checkpoints.iter().filter_map(|read| {
                let (mut errors, mut looks) = (None, 0);
                while looks < LOOKS && (looks == 0 || errors.is_some()) {
                    (errors, looks) = (self.refusal(read), looks + 1);
                }
                let expected = "a checkpoint from which the log can be opened".to_owned();
                errors.map(|error| (read.name.clone(), expected, format!("one that leads to this: {error}")))
            });
            let refused = refused.collect();
            self.wrong_checkpoints(refused);
        }
    }

    fn refusal(&self, read: &ReadCheckpoint) -> Option<Error> {
        let log_id = OnceLock::from(self.found.order.log_id);
        let files = LogFiles::new(self.storage, &log_id);
        let mut listing = DirectoryListing::read(self.storage).ok()?;
        let learned = recover_state(files, &mut listing, Some(&read.checkpoint), ScanMode::Follow);
        let error = learned.err().filter(Error::is_corruption)?;
        // A writer may have replaced it.
        let file = file_ops::open(self.storage, &read.name).ok()?;
        let bytes = read_table(file.as_ref(), &read.name, ReadMode::Positioned).ok()?;
        let same = |now: &Checkpoint| now.head.generation == read.checkpoint.head.generation;
        Checkpoint::decode(&bytes).ok().filter(same).map(|_| error)
    }
}
