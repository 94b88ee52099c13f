//! Subscriptions to collections of the service, and how far consumers are.

use std::sync::Weak;

use stratalog::ingest::{CollectionStatus, Consume, Consumer, Error, LogRecord, NotARecord, Result};
use stratalog::{
    Backlog, CommitObserver, Cursor, LogOffset, Pull, PullOptions, Record, SeqId, StreamId, SubscribeOptions,
    SubscriptionId, SubscriptionStatus,
};

use crate::calls::Repeated;
use crate::remote::RemoteIngest;
use stratalog_proto::v1::{self, locate_request::At, read_request::Start};

impl Consumer for RemoteIngest {
    fn subscribe(
        &self,
        collection: StreamId,
        mut options: SubscribeOptions,
        consume: Consume,
    ) -> Result<SubscriptionId> {
        self.0.calls.check_open()?;
        if options.get_delivery().is_none() {
            options = options.delivery(self.0.options.delivery);
        }
        let _beginning = self.0.feed.begin(collection)?;
        self.0.subscriptions.subscribe(collection, &options, consume)
    }

    fn unsubscribe(&self, id: &SubscriptionId) -> Result<()> {
        self.0.calls.check_open()?;
        self.0.subscriptions.unsubscribe(id);
        Ok(())
    }

    fn deliver(&self, collection: StreamId) -> Result<()> {
        let _beginning = self.0.feed.begin(collection)?;
        self.0.subscriptions.deliver(collection, SeqId::MAX);
        Ok(())
    }

    fn pull(&self, collection: StreamId, options: PullOptions) -> Result<Pull> {
        self.0.calls.check_open()?;
        let _beginning = self.0.feed.begin(collection)?;
        Ok(self.0.subscriptions.pull(collection, &options)?)
    }

    fn subscription(&self, id: &SubscriptionId) -> Result<Option<SubscriptionStatus>> {
        self.0.calls.check_open()?;
        Ok(self.0.subscriptions.status(id))
    }

    fn collection(&self, collection: StreamId) -> Result<CollectionStatus> {
        Ok(self.0.feed.look(collection, false)?.0)
    }

    fn observe(&self, observer: Weak<dyn CommitObserver>) -> Result<()> {
        self.0.calls.check_open()?;
        self.0.feed.known.observe(observer);
        Ok(())
    }

    fn log_offset_at(&self, collection: StreamId, seq_id: SeqId) -> Result<LogOffset> {
        let place = self.locate(collection, At::SeqId(seq_id.0))?;
        Ok(LogOffset(place.map_or(0, |place| place.log_offset)))
    }

    fn seq_id_at(&self, collection: StreamId, log_offset: LogOffset) -> Result<Option<SeqId>> {
        let place = self.locate(collection, At::LogOffset(log_offset.0))?;
        Ok(place.map(|place| SeqId(place.seq_id)))
    }

    fn read_log(
        &self,
        collection: StreamId,
        from: LogOffset,
        max_records: usize,
        max_bytes: u64,
    ) -> Result<Vec<LogRecord>> {
        let (most, max_bytes) = (u32::try_from(max_records).unwrap_or(u32::MAX), max_bytes.max(1));
        if most == 0 {
            return Ok(Vec::new());
        }
        let records = self.0.feed.read(collection, Start::FromLogOffset(from.0), most, max_bytes)?;
        let decode = |record: Record| {
            LogRecord::decode(record.clone()).map_err(|why| Error::NotARecord(NotARecord::new(&record, why)))
        };
        records.into_iter().map(decode).collect()
    }

    fn advance_cursor(&self, collection: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        let moved = self.0.calls.call(
            Repeated::Harmless,
            at(collection, name, seq_id),
            |mut client, request| async move { client.advance_cursor(request).await },
        )?;
        moved.try_into()
    }

    fn rollback_cursor(&self, collection: StreamId, name: &str, seq_id: SeqId) -> Result<Cursor> {
        let moved = self.0.calls.call(
            Repeated::Harmful,
            at(collection, name, seq_id),
            |mut client, request| async move { client.rollback_cursor(request).await },
        )?;
        moved.try_into()
    }

    fn drop_cursor(&self, collection: StreamId, name: &str) -> Result<bool> {
        let message = v1::DropCursorRequest { collection: collection.to_string(), name: name.to_owned() };
        let dropped = self.0.calls.call(Repeated::Harmful, message, |mut client, request| async move {
            client.drop_cursor(request).await
        })?;
        Ok(dropped.existed)
    }

    fn cursors(&self, collection: StreamId) -> Result<Vec<Cursor>> {
        Ok(self.0.feed.look(collection, true)?.1)
    }

    fn backlog(&self, collection: StreamId, name: &str) -> Result<u64> {
        let found = self.list_backlogs(name, 1, collection.to_string())?;
        Ok(found.first().map_or(0, |backlog| backlog.records))
    }

    fn backlogs(&self, name: &str, at_least: u64) -> Result<Vec<Backlog>> {
        self.list_backlogs(name, at_least, String::new())
    }
}

impl RemoteIngest {
    fn locate(&self, collection: StreamId, at: At) -> Result<Option<v1::Position>> {
        let message = v1::LocateRequest { collection: collection.to_string(), at: Some(at) };
        let ask = |mut client: v1::ingest_client::IngestClient<_>, request| async move {
            client.locate(request).await
        };
        Ok(self.0.feed.ask(message, ask)?.position)
    }

    fn list_backlogs(&self, name: &str, at_least: u64, collection: String) -> Result<Vec<Backlog>> {
        let message = v1::ListBacklogsRequest { cursor: name.to_owned(), min_records: at_least, collection };
        let found = self
            .0
            .feed
            .ask(message, |mut client, request| async move { client.list_backlogs(request).await })?;
        let backlog = |one: v1::Backlog| {
            let id = one.collection.parse().unwrap_or_default();
            Backlog::new(id, one.records, LogOffset(one.first_log_offset), one.first_unix_micros)
        };
        Ok(found.backlogs.into_iter().map(backlog).collect())
    }
}

fn at(collection: StreamId, name: &str, seq_id: SeqId) -> v1::MoveCursorRequest {
    v1::MoveCursorRequest { collection: collection.to_string(), name: name.to_owned(), seq_id: seq_id.0 }
}
