//! From the records of a stream to callbacks that take operation records.

use std::fmt;

use super::codec::DecodeError;
use super::contract::Consume;
use super::error::Result;
use super::log_record::LogRecord;
use crate::hub::{Consume as HubConsume, PermanentError, SubscribeOptions, SubscriptionId, Subscriptions};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Record;

impl Subscriptions {
    /// As [`Consumer::subscribe`](super::Consumer::subscribe) promises it. Without a delivery it is on the hub's threads.
    ///
    /// # Errors
    /// As there.
    pub fn subscribe(
        &self,
        collection: StreamId,
        options: &SubscribeOptions,
        consume: Consume,
    ) -> Result<SubscriptionId> {
        Ok(self.subscribe_partial(collection, options, decoding(consume))?)
    }
}

/// A callback of the hub that hands on what the records say.
///
/// Those before one that is no operation record are handed on and taken; then that one stops it.
pub(super) fn decoding(mut consume: Consume) -> HubConsume {
    let mut decoded = Vec::new();
    Box::new(move |records| {
        decoded.clear();
        let mut foreign = None;
        for record in records {
            match LogRecord::decode(record.clone()) {
                Ok(record) => decoded.push(record),
                Err(why) => {
                    foreign = Some(NotARecord::new(record, why));
                    break;
                }
            }
        }
        let count = decoded.len();
        match foreign {
            Some(foreign) if count == 0 => return Err(PermanentError::new(foreign).into()),
            _ => {}
        }
        let outcome = consume(&decoded);
        // An idle subscription holds on to nothing.
        decoded.clear();
        outcome.map(|()| count)
    })
}

/// What stopped a subscription: something in its collection is not an operation record.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotARecord {
    /// The collection.
    pub stream: StreamId,
    /// Its place in the log.
    pub seq_id: SeqId,
    /// Its place in the collection.
    pub log_offset: LogOffset,
    /// What was expected and what was found.
    pub why: DecodeError,
}

impl NotARecord {
    /// What a backend of yours says of such a record.
    #[must_use]
    pub fn new(record: &Record, why: DecodeError) -> Self {
        NotARecord { stream: record.stream, seq_id: record.seq_id, log_offset: record.log_offset, why }
    }
}

impl fmt::Display for NotARecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "SeqId {} (log_offset {} of stream {}): {}; to go on without it, subscribe after it",
            self.seq_id, self.log_offset, self.stream, self.why
        )
    }
}

impl std::error::Error for NotARecord {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.why)
    }
}
