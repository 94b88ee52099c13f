//! Deduplicates retries of non-idempotent requests by caching their results under the request ID.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::internal::Cancellation;
use stratalog_proto::idempotency::{RequestId, is_retry, was_sent_elsewhere};
use tokio::sync::OnceCell;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::error::internal;
use crate::limits::CallResources;
use crate::state::CancelOnDrop;

const CAPACITY: usize = 4_096;
/// How long a request without a deadline is assumed to be retried.
const RETRY_PERIOD: Duration = Duration::from_hours(1);

/// Holds the encoded response or the error once the request has completed.
type Slot = Arc<OnceCell<Result<Vec<u8>, Status>>>;

pub(super) struct IdempotencyCache {
    instance: String,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    slots: HashMap<RequestId, Slot>,
    /// Holds each request and its deadline.
    insertion_order: VecDeque<(RequestId, Instant)>,
    /// The latest deadline of an evicted request.
    evicted_until: Option<Instant>,
}

impl IdempotencyCache {
    pub(super) fn new(instance: String) -> Self {
        IdempotencyCache { instance, entries: Mutex::default() }
    }

    /// Runs `call`, or waits for the result of an earlier attempt with the same request ID.
    pub(super) async fn run<T, F>(
        &self,
        metadata: &MetadataMap,
        call: impl FnOnce(Cancellation) -> F + Send + 'static,
    ) -> Result<T, Status>
    where
        T: prost::Message + Default,
        F: Future<Output = Result<T, Status>> + Send,
    {
        let guard = CancelOnDrop::default();
        let token = guard.token();
        let Some(id) = RequestId::from_metadata(metadata)? else { return call(token).await };
        let slot = self.slot(id, metadata, token.expiry().unwrap_or(Instant::now() + RETRY_PERIOD))?;
        // A call may commit in steps, which a retry must not repeat. It therefore outlives its connection.
        let task = tokio::spawn(CallResources::current().scope(async move {
            let result = slot.get_or_try_init(|| async {
                match call(guard.token()).await {
                    Err(status) if status.code() == Code::Cancelled => match token.expiry() {
                        Some(expiry) if expiry <= Instant::now() => Ok(Err(unknown("the request timed out"))),
                        // The attempt was fenced, so leave the slot empty for one from a later epoch.
                        _ => Err(status),
                    },
                    result => Ok(result.map(|response| response.encode_to_vec())),
                }
            });
            result.await?.clone()
        }));
        T::decode(task.await.map_err(internal)??.as_slice()).map_err(internal)
    }

    fn slot(&self, id: RequestId, metadata: &MetadataMap, deadline: Instant) -> Result<Slot, Status> {
        let mut entries = self.entries.lock();
        if let Some(slot) = entries.slots.get(&id) {
            return Ok(Arc::clone(slot));
        }
        if was_sent_elsewhere(metadata, &self.instance) {
            return Err(unknown("another instance may have executed this request"));
        } else if is_retry(metadata) && entries.evicted_until > Some(Instant::now()) {
            return Err(unknown("the service may have forgotten this request"));
        }
        if entries.slots.len() >= CAPACITY
            && let Some((oldest, until)) = entries.insertion_order.pop_front()
        {
            entries.slots.remove(&oldest);
            entries.evicted_until = entries.evicted_until.max(Some(until));
        }
        entries.insertion_order.push_back((id, deadline));
        Ok(Arc::clone(entries.slots.entry(id).or_default()))
    }
}

fn unknown(reason: &str) -> Status {
    Status::aborted(format!("{reason}, so its outcome is unknown"))
}
