//! Refuses pushes to a collection once Chroma's position is known to be past the end of its log.

use stratalog::ingest::{self, Cancellation};
use stratalog::{LogOffset, StreamId};
use tonic::Status;

use super::Service;
use crate::advance;
use crate::markers::Markers;

impl Service {
    /// Fences a collection whose log ends before `position`.
    pub(super) fn fence(&self, id: StreamId, position: LogOffset) -> ingest::Result<()> {
        let ingest = self.ingest.as_ref();
        // The fence is needed even if the request that revealed the position is cancelled.
        if Cancellation::default().scope(|| Markers::read(ingest, id)?.set_fence(ingest, position))? {
            self.output.error(refusal(id, position).message());
        }
        Ok(())
    }
}

pub(super) fn check(id: StreamId, markers: &Markers) -> Result<(), Status> {
    markers.fence().map_or(Ok(()), |position| Err(refusal(id, position)))
}

pub(super) fn refusal(id: StreamId, position: LogOffset) -> Status {
    Status::failed_precondition(format!(
        "the log of collection {id} fell behind Chroma's position {position}, probably through a restore. Pushes are \
         refused because Chroma would never read them; {}",
        advance::instructions(id, position)
    ))
}
