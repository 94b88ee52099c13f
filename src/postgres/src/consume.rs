//! Subscriptions to collections, and how far consumers are.

use std::sync::{Arc, Weak};

use stratalog::ingest::{CollectionStatus, Consume, Consumer, Error, LogRecord, NotARecord, Result};
use stratalog::{
    Backlog, CommitObserver, Cursor, Error as LogError, LogOffset, Pull, PullOptions, SeqId, StreamId,
    SubscribeOptions, SubscriptionId, SubscriptionStatus,
};

use crate::backend::{Core, PostgresIngest};
use crate::feed::Held;

impl Consumer for PostgresIngest {
    fn subscribe(
        &self,
        collection: StreamId,
        mut options: SubscribeOptions,
        consume: Consume,
    ) -> Result<SubscriptionId> {
        if options.get_delivery().is_none() {
            options = options.delivery(self.0.options.delivery);
        }
        if options.get_advance_cursor() && self.0.options.purge_on_advance {
            options = options.purge(true);
        }
        let _held = Held::new(&self.0.core, collection)?;
        self.0.subscriptions.subscribe(collection, &options, consume)
    }

    fn unsubscribe(&self, id: &SubscriptionId) -> Result<()> {
        self.0.core.check_open()?;
        self.0.subscriptions.unsubscribe(id);
        Ok(())
    }

    fn deliver(&self, collection: StreamId) -> Result<()> {
        let _held = Held::new(&self.0.core, collection)?;
        self.0.subscriptions.deliver(collection, SeqId::MAX);
        Ok(())
    }

    fn pull(&self, collection: StreamId, options: PullOptions) -> Result<Pull> {
        let _held = Held::new(&self.0.core, collection)?;
        Ok(self.0.subscriptions.pull(collection, &options)?)
    }

    fn subscription(&self, id: &SubscriptionId) -> Result<Option<SubscriptionStatus>> {
        self.0.core.check_open()?;
        Ok(self.0.subscriptions.status(id))
    }

    fn collection(&self, collection: StreamId) -> Result<CollectionStatus> {
        self.0.core.wait(move |core| async move { Ok(core.collection(collection).await?.status()) })
    }

    fn observe(&self, observer: Weak<dyn CommitObserver>) -> Result<()> {
        self.0.core.check_open()?;
        self.0.core.known.observers.add(observer);
        Ok(())
    }

    fn log_offset_at(&self, collection: StreamId, seq_id: SeqId) -> Result<LogOffset> {
        let committed = SeqId(self.newest(collection)?);
        if seq_id > committed {
            return Err(LogError::NotCommitted { seq_id, committed }.into());
        }
        Ok(LogOffset(seq_id.0))
    }

    fn seq_id_at(&self, collection: StreamId, log_offset: LogOffset) -> Result<Option<SeqId>> {
        let status = self.collection(collection)?;
        let purged = status.purged.map_or(0, |point| point.seq_id.0);
        Ok((log_offset < status.log_offsets.end).then_some(SeqId(log_offset.0.max(purged))))
    }

    fn read_log(
        &self,
        collection: StreamId,
        from: LogOffset,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<LogRecord>> {
        let read = move |core: Arc<Core>| async move {
            core.records(collection, from.0, max_records, max_bytes).await
        };
        let mut records = Vec::new();
        for record in self.0.core.wait(read)? {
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
        let (name, purge) = (name.to_owned(), self.0.options.purge_on_advance);
        self.0.core.wait(move |core| async move {
            let cursor = core.advance(collection, name, seq_id).await?;
            if purge {
                // The cursor has advanced, as asked. What can't be purged now will be with the next advance.
                let _ = core.purge(collection, None).await;
            }
            Ok(cursor)
        })
    }

    fn rollback_cursor(&self, collection: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        let name = name.to_owned();
        self.0.core.wait(move |core| async move { Ok(core.roll_back(collection, name, seq_id).await?) })
    }

    fn drop_cursor(&self, collection: StreamId, name: &str) -> Result<bool> {
        let name = name.to_owned();
        self.0.core.wait(move |core| async move { Ok(core.drop_cursor(collection, name).await?) })
    }

    fn cursors(&self, collection: StreamId) -> Result<Vec<Cursor>> {
        self.0.core.wait(move |core| async move { Ok(core.cursors(Some(collection)).await?) })
    }

    fn cursor_names(&self, collection: StreamId) -> Result<Vec<String>> {
        self.0.core.wait(move |core| async move { Ok(core.cursor_names(collection).await?) })
    }

    fn backlog(&self, collection: StreamId, name: &str) -> Result<u64> {
        let name = name.to_owned();
        self.0.core.wait(move |core| async move { Ok(core.backlog(collection, name).await?) })
    }

    fn backlogs(&self, name: &str, at_least: u64) -> Result<Vec<Backlog>> {
        let name = name.to_owned();
        self.0.core.wait(move |core| async move { Ok(core.backlogs(name, at_least).await?) })
    }
}

impl PostgresIngest {
    fn newest(&self, collection: StreamId) -> Result<u64> {
        self.0.core.wait(move |core| async move { Ok(core.collection(collection).await?.newest()) })
    }
}
