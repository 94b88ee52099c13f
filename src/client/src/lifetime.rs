//! Status, reset and close.

use std::path::Path;

use stratalog::SeqId;
use stratalog::ingest::{Ingest, IngestStatus, Result};
use stratalog::stats::SnapshotReport;

use crate::calls::Repeated;
use crate::remote::RemoteIngest;
use crate::snapshot;
use stratalog_proto::v1;

impl Ingest for RemoteIngest {
    fn status(&self) -> Result<IngestStatus> {
        self.0.calls.check_open()?;
        let subscriptions = self.0.subscriptions.statuses();
        let found = self.0.feed.ask(v1::GetStatusRequest {}, |mut client, request| async move {
            client.get_status(request).await
        })?;
        self.0.calls.history.record_status(&found);
        let mut status = IngestStatus::new(SeqId(found.newest_seq_id));
        status.subscriptions = subscriptions;
        status.forgotten_subscriptions = self.0.subscriptions.evicted_statuses();
        status.cursors =
            found.cursors.into_iter().map(stratalog::Cursor::try_from).collect::<Result<_, _>>()?;
        status.log_id = found.log_id;
        status.copy_of =
            Some((found.copy_of, SeqId(found.copied_upto_seq_id))).filter(|(log, _)| !log.is_empty());
        Ok(status)
    }

    fn snapshot(&self, target: &Path) -> Result<SnapshotReport> {
        // The download is not retried, so verify a restarted service first.
        self.status()?;
        snapshot::fetch(&self.0.calls, target)
    }

    /// Refused unless the service was told to allow it. Subscriptions of other clients go on.
    fn reset(&self) -> Result<()> {
        self.0.calls.check_open()?;
        self.0.calls.call(Repeated::Harmful, v1::ResetRequest {}, |mut client, request| async move {
            client.reset(request).await
        })?;
        for subscription in self.0.subscriptions.statuses() {
            self.0.subscriptions.unsubscribe(&subscription.id);
        }
        Ok(())
    }

    /// Ends the client, after what is on its way. The log and the service go on.
    fn close(&self) -> Result<()> {
        self.0.subscriptions.close();
        let is_answered = self.0.room.close(self.0.calls.deadline);
        self.0.feed.known.closed();
        self.0.calls.close();
        match is_answered {
            true => Ok(()),
            false => {
                let (address, why) =
                    (self.0.calls.address.clone(), "batches were still on their way".to_owned());
                Err(stratalog::ingest::Error::OutcomeUnknown { address, reason: why }.into())
            }
        }
    }
}
