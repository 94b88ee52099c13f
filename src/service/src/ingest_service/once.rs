//! Calls that a client makes again because their answer was lost, and that would do harm a second time.
//!
//! Such a call has an id. What came of it is remembered for a while, and is the answer to the same id again.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use stratalog::ingest::Cancellation;
use stratalog_proto::idempotency::RequestId;
use tokio::sync::OnceCell;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::blocking::CancelOnDrop;

/// As many are remembered.
const MOST: usize = 4_096;

/// The answer, or what the status said.
type Outcome = Result<Vec<u8>, (Code, String, Vec<u8>)>;

#[derive(Debug)]
pub(super) struct Remembered {
    /// The name of this service instance.
    service: String,
    calls: Mutex<Calls>,
}

#[derive(Debug, Default)]
struct Calls {
    by_id: HashMap<RequestId, Arc<OnceCell<Outcome>>>,
    order: VecDeque<RequestId>,
}

impl Remembered {
    pub(super) fn new(service: String) -> Self {
        Remembered { service, calls: Mutex::default() }
    }

    /// Makes the call, or waits for the one that was made before.
    pub(super) async fn once<T, F>(
        &self,
        request: &MetadataMap,
        call: impl FnOnce(Cancellation) -> F + Send + 'static,
    ) -> Result<T, Status>
    where
        T: prost::Message + Default,
        F: Future<Output = Result<T, Status>> + Send,
    {
        let guard = CancelOnDrop::default();
        let token = guard.token();
        let Some(id) = RequestId::from_metadata(request)? else { return call(token).await };
        let may_be_new = !stratalog_proto::idempotency::was_sent_elsewhere(request, &self.service);
        let cell = self.calls.lock().of(id, may_be_new).ok_or_else(|| {
            Status::aborted(
                "expected a call that this service remembers, found one that another may have made: its outcome is \
                 unknown",
            )
        })?;
        // A separate task records the outcome of an attempt that is in flight when the client goes away.
        let made = tokio::spawn(async move {
            let outcome = cell.get_or_try_init(|| async {
                let said =
                    |status: Status| (status.code(), status.message().to_owned(), status.details().to_vec());
                match call(token).await {
                    // Nothing was written, so a retry must run the call.
                    Err(status) if status.code() == Code::Cancelled => Err(said(status)),
                    result => Ok(result.map(|answer| answer.encode_to_vec()).map_err(said)),
                }
            });
            outcome.await?.clone()
        });
        match made.await {
            Ok(Ok(answer)) => T::decode(answer.as_slice())
                .map_err(|error| Status::internal(format!("a defect of the service: {error}"))),
            Ok(Err((code, text, details))) => Err(Status::with_details(code, text, details.into())),
            Err(error) => Err(Status::internal(format!("a defect of the service: {error}"))),
        }
    }
}

impl Calls {
    /// `None` for one that is not known, if it can't be new.
    fn of(&mut self, id: RequestId, may_be_new: bool) -> Option<Arc<OnceCell<Outcome>>> {
        let known = self.by_id.get(&id).cloned();
        if known.is_some() || !may_be_new {
            return known;
        }
        if self.order.len() >= MOST
            && let Some(oldest) = self.order.pop_front()
        {
            self.by_id.remove(&oldest);
        }
        self.order.push_back(id);
        Some(Arc::clone(self.by_id.entry(id).or_default()))
    }
}
