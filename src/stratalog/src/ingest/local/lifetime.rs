//! Status, reset and close.

use std::collections::BTreeSet;
use std::path::Path;

use super::LocalIngest;
use crate::error::Error;
use crate::ids::SeqId;
use crate::ingest::contract::{Ingest, IngestStatus};
use crate::ingest::error::Result;
use crate::log::SnapshotReport;

impl Ingest for LocalIngest {
    fn answers_at_once(&self) -> bool {
        // Of a log opened for reading only, the newest records are read to count them.
        !self.log().is_read_only()
    }

    fn status(&self) -> Result<IngestStatus> {
        self.check_open()?;
        let (subscriptions, cursors) = (self.hub.statuses(), self.log().cursors());
        // Last: none of the others is ahead of it.
        let mut status = IngestStatus::new(self.log().committed());
        (status.subscriptions, status.cursors) = (subscriptions, cursors);
        status.forgotten_subscriptions = self.hub.evicted_statuses();
        status.log_id = self.log().id().map_or(String::new(), |id| id.to_string());
        status.copy_of = self.log().origin().map(|origin| (origin.log_id.to_string(), origin.seq_id));
        Ok(status)
    }

    fn forget_producers(&self, upto: SeqId) -> Result<u64> {
        Ok(self.log().forget_producers(upto)?)
    }

    fn snapshot(&self, target: &Path) -> Result<SnapshotReport> {
        Ok(self.log().snapshot(target)?)
    }

    fn reset(&self) -> Result<()> {
        self.check_open()?;
        if self.log().is_read_only() {
            return Err(Error::ReadOnly.into());
        }
        for subscription in self.hub.statuses() {
            self.hub.unsubscribe(&subscription.id);
        }
        let of_records = self.log().streams()?.into_iter().map(|stream| stream.stream);
        // A collection that never got a record may have a cursor.
        let of_cursors = self.log().cursors().into_iter().map(|cursor| cursor.stream);
        let every: BTreeSet<_> = of_records.chain(of_cursors).collect();
        Ok(every.into_iter().try_for_each(|stream| self.log().delete_stream(stream))?)
    }

    fn close(&self) -> Result<()> {
        self.hub.close();
        Ok(self.log().close()?)
    }
}
