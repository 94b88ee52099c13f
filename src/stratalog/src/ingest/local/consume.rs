//! Records on their way to consumers, and how far those are.

use std::sync::Weak;

use super::LocalIngest;
use crate::hub::{Feed, Pull, PullOptions, SubscribeOptions, SubscriptionId, SubscriptionStatus};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::ingest::contract::{CollectionStatus, Consume, Consumer};
use crate::ingest::delivery::{NotARecord, decoding};
use crate::ingest::error::{Error, Result};
use crate::ingest::log_record::LogRecord;
use crate::log::{Backlog, CommitObserver, Cursor};

impl Consumer for LocalIngest {
    fn subscribe(
        &self,
        collection: StreamId,
        mut options: SubscribeOptions,
        consume: Consume,
    ) -> Result<SubscriptionId> {
        self.check_open()?;
        if options.get_delivery().is_none() {
            options = options.delivery(self.options.delivery);
        }
        if options.get_advance_cursor() && self.options.purge_on_advance {
            options = options.purge(true);
        }
        Ok(self.hub.subscribe_partial(collection, &options, decoding(consume))?)
    }

    fn unsubscribe(&self, id: &SubscriptionId) -> Result<()> {
        self.check_open()?;
        self.hub.unsubscribe(id);
        Ok(())
    }

    fn deliver(&self, collection: StreamId) -> Result<()> {
        self.check_open()?;
        self.hub.deliver(collection, SeqId::MAX);
        Ok(())
    }

    fn pull(&self, collection: StreamId, options: PullOptions) -> Result<Pull> {
        Ok(self.hub.pull(collection, options)?)
    }

    fn subscription(&self, id: &SubscriptionId) -> Result<Option<SubscriptionStatus>> {
        self.check_open()?;
        Ok(self.hub.status(id))
    }

    fn collection(&self, collection: StreamId) -> Result<CollectionStatus> {
        self.check_open()?;
        // What is committed up to here is found, and the end is looked up after the begin: a purge meanwhile can't put
        // the one after the other.
        let mut status = CollectionStatus::new(self.log().committed());
        status.purged = self.log().purge_point(collection);
        let start = status.purged.map_or(LogOffset(1), |point| point.log_offset.next());
        let known = self.log().stream(collection)?;
        let next = known.map_or(start, |known| known.last_log_offset.next());
        status.log_offsets = start..next.max(start);
        status.newest_seq_id = known.map_or(SeqId(0), |known| known.last_seq_id);
        status.is_fork = self.log().is_fork(collection);
        Ok(status)
    }

    fn observe(&self, observer: Weak<dyn CommitObserver>) -> Result<()> {
        self.check_open()?;
        self.log().observe(observer);
        Ok(())
    }

    fn log_offset_at(&self, collection: StreamId, seq_id: SeqId) -> Result<LogOffset> {
        self.check_open()?;
        Ok(self.log().log_offset_at(collection, seq_id)?)
    }

    fn seq_id_at(&self, collection: StreamId, log_offset: LogOffset) -> Result<Option<SeqId>> {
        self.check_open()?;
        Ok(self.log().seq_id_at(collection, log_offset))
    }

    fn read_log(
        &self,
        collection: StreamId,
        from: LogOffset,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<LogRecord>> {
        let (mut records, mut bytes) = (Vec::new(), 0);
        let mut reader = self.log().stream_reader(collection, from..)?;
        while records.len() < max_records
            && let Some(record) = reader.next_record()?
        {
            bytes += record.payload.len() as u64;
            if bytes > max_bytes && !records.is_empty() {
                break;
            }
            match LogRecord::decode(record.clone()) {
                Ok(record) => records.push(record),
                // The next call says so.
                Err(_) if !records.is_empty() => break,
                Err(why) => return Err(Error::NotARecord(NotARecord::new(&record, why))),
            }
        }
        Ok(records)
    }

    fn advance_cursor(&self, collection: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        let cursor = self.log().advance_cursor(collection, name, seq_id)?;
        if self.options.purge_on_advance {
            // The cursor has advanced, as asked. What can't be purged now will be with the next advance.
            let _ = Feed::purge_passed(self.log(), collection);
        }
        Ok(cursor)
    }

    fn rollback_cursor(&self, collection: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        Ok(self.log().rollback_cursor(collection, name, seq_id)?)
    }

    fn drop_cursor(&self, collection: StreamId, name: &str) -> Result<bool> {
        Ok(self.log().drop_cursor(collection, name)?)
    }

    fn cursors(&self, collection: StreamId) -> Result<Vec<Cursor>> {
        self.check_open()?;
        Ok(self.log().stream_cursors(collection))
    }

    fn backlog(&self, collection: StreamId, name: &str) -> Result<u64> {
        self.check_open()?;
        Ok(self.log().backlog(collection, name))
    }

    fn backlogs(&self, name: &str, at_least: u64) -> Result<Vec<Backlog>> {
        Ok(self.log().backlogs(name, at_least)?)
    }
}
