//! Keeps the state file in step with a run.

use stratalog::{Log, SeqId};

use super::ingest_state::{IngestState, Run, Session};
use crate::error::CliError;

pub(super) struct Recorder {
    state: IngestState,
    run: Run,
    /// The records of the input that were in the log before.
    skipped: u64,
    begun: bool,
    acknowledged: bool,
}

impl Recorder {
    pub(super) fn new(state: IngestState, run: Run, skipped: u64) -> Self {
        Recorder { state, run, skipped, begun: false, acknowledged: false }
    }

    /// Before the first batch: from here on the run may have to be resumed.
    pub(super) fn begin(&mut self, after: SeqId, first_checksum: u32) -> Result<(), CliError> {
        if self.skipped == 0 {
            self.run.first_checksum = first_checksum;
        }
        self.run.sessions.retain(|session| session.records < self.skipped);
        self.run.sessions.push(Session { records: self.skipped, after_seq_id: after.0 });
        (self.run.complete, self.run.acknowledged) = (false, self.skipped);
        self.begun = true;
        self.state.write(&self.run)
    }

    pub(super) fn has_begun(&self) -> bool {
        self.begun
    }

    /// After a batch was acknowledged. The first time, the file says so: a log without any record of the run
    /// is then another one. So the record is made durable before the file is, whatever the durability.
    pub(super) fn acknowledged(&mut self, log: &Log) -> Result<(), CliError> {
        if self.acknowledged {
            return Ok(());
        }
        log.sync()?;
        self.acknowledged = true;
        self.run.acknowledged = self.skipped + 1;
        self.state.write(&self.run)
    }

    /// At the end, after `records` were acknowledged.
    pub(super) fn end(&mut self, records: u64, complete: bool) -> Result<(), CliError> {
        let unchanged = !self.begun && (self.skipped == 0 || self.run.complete || !complete);
        if unchanged {
            return Ok(());
        }
        (self.run.acknowledged, self.run.complete) = (self.skipped + records, complete);
        self.state.write(&self.run)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use stratalog::storage::{MemoryStorage, Storage};
    use stratalog::{Batch, Durability, Options, ProducerId, StreamId};

    use super::*;

    #[test]
    fn the_file_names_no_record_as_acknowledged_that_a_power_cut_may_take() {
        let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
        let log = Options::new().durability(Durability::Buffered).open_storage(Arc::clone(&storage)).unwrap();
        let run = Run::new(ProducerId::default(), Vec::new(), None);
        let mut recorder = Recorder::new(IngestState::empty(&storage, log.id().unwrap()), run, 0);
        recorder.begin(SeqId(0), 0).unwrap();
        let appended = log.append(StreamId::from_u128(1), &Batch::one(b"record")).unwrap();
        assert!(log.durable() < appended.first_seq_id);
        recorder.acknowledged(&log).unwrap();
        assert!(log.durable() >= appended.first_seq_id);
    }
}
