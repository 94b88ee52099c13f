//! A fork in another database than its source: the records are copied, in one transaction.

use std::sync::Arc;

use stratalog::{Batch, Error, LogOffset, Record, Result, StreamId};

use tokio::time;

use crate::backend::Core;
use crate::failure::Failure;
use crate::known::Collection;
use crate::payload;
use crate::pool::Taken;
use crate::query::{Query, Value, stored};
use crate::read::uuid;

const BEGIN: &str = "
    insert into collections values ($1, $2, $3, 0, $2::bigint - 1 > $3::bigint, true)
    on conflict (id) do update
    set next = excluded.next, purged = excluded.purged, micros = excluded.micros, filled = excluded.filled, is_fork = true
    where collections.next = 1 and not exists (select from cursors where collection = $1)
    returning true";
const TIME: &str = "update collections set micros = $2 where id = $1";
const COPY: &str = "insert into batches values ($1, $2, $3, $4, $5)";
const CURSOR: &str = "insert into cursors values ($1, $2, $3)";

/// Records of one row, at most, and their bytes.
const ROW_RECORDS: usize = 10_000;
const ROW_BYTES: u64 = 4 << 20;

impl Core {
    pub(crate) async fn fork_elsewhere(
        self: &Arc<Self>,
        source: StreamId,
        target: StreamId,
        from: LogOffset,
    ) -> Result<LogOffset> {
        let database = self.of(target);
        let address = || database.address().to_owned();
        let not_now = |failure| match failure {
            Failure::Refused(error) => error,
            Failure::NotNow(why) | Failure::Lost(why) => {
                stratalog::ingest::Error::Unreachable { address: address(), reason: why }.into()
            }
        };
        let found = self.collection(source).await?;
        if from.0 > found.next {
            return Err(crate::drop::out_of_range("from", found.next, from));
        }
        let until = self.deadline() + crate::drop::COPY;
        let late = || Err(Failure::Lost("no answer in time".to_owned()));
        let copy = async {
            let mut taken = database.pool.take().await?;
            let is_new = self.copy(&mut taken, source, found, target, from).await?;
            Ok(is_new.then_some(taken))
        };
        let copied = time::timeout_at(until, copy)
            .await
            .unwrap_or_else(|_| Err(Failure::Lost("no answer in time".to_owned())));
        let Some(taken) = copied.map_err(not_now)? else {
            return Err(Error::StreamExists { stream: target });
        };
        match time::timeout_at(until, taken.session.run("commit")).await.unwrap_or_else(|_| late()) {
            Ok(()) => database.pool.put_back(taken),
            Err(Failure::Refused(error)) => return Err(error),
            Err(Failure::NotNow(why) | Failure::Lost(why)) => {
                return Err(
                    stratalog::ingest::Error::OutcomeUnknown { address: address(), reason: why }.into()
                );
            }
        }
        // Where no standby is named any more, a commit waits for none, and says nothing. What this finds is on one.
        let why = match self.collection(target).await {
            Ok(made) if made.is_fork => return Ok(LogOffset(found.newest())),
            Ok(_) => "the next leader does not have the fork".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(stratalog::ingest::Error::OutcomeUnknown { address: address(), reason: why }.into())
    }

    /// Does all but the commit. False if the target exists.
    async fn copy(
        self: &Arc<Self>,
        taken: &mut Taken,
        source: StreamId,
        found: Collection,
        target: StreamId,
        from: LogOffset,
    ) -> Result<bool, Failure> {
        let session = &mut taken.session;
        let purged = found.purged.max(from.0.saturating_sub(1));
        let mut records = self.row(source, purged + 1, found.next).await?;
        session.run("begin").await?;
        let values: Vec<Value> =
            vec![Box::new(uuid(target)), Box::new(stored(found.next)), Box::new(stored(purged))];
        if session.call(&Query::write(BEGIN, values)).await?.is_empty() {
            return Ok(false);
        }
        while let (Some(first), Some(last)) = (records.first(), records.last()) {
            let next = last.log_offset.next().0;
            let mut batch = Batch::new();
            records.iter().for_each(|record| batch.push(&record.payload));
            let values: Vec<Value> = vec![
                Box::new(uuid(target)),
                Box::new(stored(first.log_offset.0)),
                Box::new(records.len() as i32),
                Box::new(first.unix_micros),
                Box::new(payload::encode(&batch)),
            ];
            session.call(&Query::write(COPY, values)).await?;
            // Times of later records must not be before.
            let newest: Vec<Value> = vec![Box::new(uuid(target)), Box::new(first.unix_micros)];
            session.call(&Query::write(TIME, newest)).await?;
            records = self.row(source, next, found.next).await?;
        }
        for cursor in self.cursors(Some(source)).await.map_err(Failure::Refused)? {
            let at = cursor.log_offset.0.clamp(purged, found.newest());
            let values: Vec<Value> =
                vec![Box::new(uuid(target)), Box::new(cursor.name.into_bytes()), Box::new(stored(at))];
            session.call(&Query::write(CURSOR, values)).await?;
        }
        Ok(true)
    }

    /// The records from a log_offset on, before `end`, that were written at the same time.
    async fn row(self: &Arc<Self>, id: StreamId, from: u64, end: u64) -> Result<Vec<Record>, Failure> {
        let most = ROW_RECORDS.min((end - from) as usize);
        let read =
            async { if most == 0 { Ok(Vec::new()) } else { self.records(id, from, most, ROW_BYTES).await } };
        let mut records = read.await.map_err(Failure::Refused)?;
        let micros = records.first().map(|record| record.unix_micros);
        let same = records.iter().take_while(|record| Some(record.unix_micros) == micros).count();
        records.truncate(same);
        Ok(records)
    }
}
