//! Lets a batch of `SubmitAll` depend on the one before it.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::future::{MaybeDone, maybe_done};
use stratalog::ingest::{Ingest, PendingAppend};
use stratalog::{Appended, Error};
use tokio::sync::Mutex;
use tonic::Status;

use crate::v1::SubmitRequest;

/// A batch for which both its response and the next batch can wait.
type Shared = Arc<Mutex<MaybeDone<PendingAppend>>>;

/// What has become of the previous batch of a stream.
#[derive(Default)]
pub(super) enum Previous {
    #[default]
    MissingOrRefused,
    Accepted,
    /// Unlike a directory, a database can refuse a batch until it is committed.
    Pending(Shared),
}

impl Previous {
    /// Fails if `request` has to follow a batch that was not accepted.
    pub(super) async fn check(self, request: &SubmitRequest) -> Result<(), Status> {
        let may_follow = match self {
            _ if !request.producer.as_ref().is_some_and(|producer| producer.follows_previous) => true,
            Previous::MissingOrRefused => false,
            Previous::Accepted => true,
            Previous::Pending(shared) => outcome(shared).await.is_ok(),
        };
        let message = "the batch follows one that this stream has not accepted; call GetProducer, and continue from there";
        may_follow.then_some(()).ok_or_else(|| Status::failed_precondition(message))
    }

    /// Records a batch that `ingest` has enqueued, and returns it.
    pub(super) fn set(&mut self, ingest: &Ingest, pending: PendingAppend) -> PendingAppend {
        if ingest.log().is_some() {
            *self = Previous::Accepted;
            return pending;
        }
        let shared = Arc::new(Mutex::new(maybe_done(pending)));
        *self = Previous::Pending(Arc::clone(&shared));
        PendingAppend::new(outcome(shared))
    }
}

async fn outcome(shared: Shared) -> Result<Appended, Error> {
    let mut pending = shared.lock().await;
    (&mut *pending).await;
    Pin::new(&mut *pending).output_mut().map_or(Err(Error::Cancelled), |result| result.clone())
}
