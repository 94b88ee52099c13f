//! This log's own interface, `stratalog.v1.Ingest`, over any backend.

mod columns;
mod cursors;
pub(crate) mod instance;
mod once;
mod read;
pub(crate) mod snapshot;
mod submit;
mod watch;

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use stratalog::ingest::{Error, Ingest};
use stratalog::{ErrorKind, LogOffset, SeqId, StreamId};
use stratalog_proto::status;
use tokio::sync::{Notify, watch as ended};
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming, async_trait};

use self::instance::Instance;
use self::once::Remembered;
use crate::blocking;
use crate::commits::Commits;
use crate::config::Config;
use crate::locks::PushLocks;
use crate::markers::MAX_POSITION;
use crate::purger::Purger;
use crate::status::requests::Requests;
use crate::v1::ingest_server;
use crate::v1::locate_request::At;
use crate::v1::*;

/// What a record takes in a message beyond what it takes in the log, about.
const MORE_IN_A_MESSAGE: u64 = 16;

/// The highest offset that a client may skip to. It is far below the backends' own limit, so that a collection that starts
/// here can still be moved to another log later.
const MAX_CONTINUE: u64 = MAX_POSITION.0 + 1;

/// The service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct IngestService {
    ingest: Arc<dyn Ingest>,
    commits: Arc<Commits>,
    instance: Arc<Instance>,
    remembered: Arc<Remembered>,
    requests: Arc<Requests>,
    purger: Arc<Purger>,
    /// Shared with Chroma's interface.
    pub(crate) push_locks: Arc<PushLocks>,
    message_bytes: u64,
    allow_reset: bool,
    /// Of the log, if it lies in one.
    directory: PathBuf,
    /// Told when the log acknowledges nothing more.
    failed: Arc<Notify>,
    /// True once streams have to end.
    ended: ended::Receiver<bool>,
}

type Answer<T> = Result<Response<T>, Status>;
type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl IngestService {
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn new(
        ingest: Arc<dyn Ingest>,
        config: &Config,
        instance: Arc<Instance>,
        commits: Arc<Commits>,
        failed: Arc<Notify>,
        requests: Arc<Requests>,
        purger: Arc<Purger>,
        ended: ended::Receiver<bool>,
    ) -> Self {
        let (message_bytes, allow_reset) = (config.limits.message_bytes, config.allow_reset);
        let remembered = Arc::new(Remembered::new(instance.name.clone()));
        let directory = config.directory.clone();
        IngestService {
            ingest,
            commits,
            instance,
            remembered,
            requests,
            purger,
            push_locks: Arc::default(),
            message_bytes,
            allow_reset,
            directory,
            failed,
            ended,
        }
    }

    /// Runs a call of the backend where it may block.
    async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&IngestService) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let service = self.clone();
        blocking::run(move || call(&service)).await
    }

    /// Runs a call of the backend that only looks: here, if that takes no wait.
    async fn looking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&IngestService) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if self.ingest.answers_at_once() { call(self) } else { self.blocking(call).await }
    }

    async fn answer<T: Send + 'static>(
        &self,
        call: impl FnOnce(&IngestService) -> Result<T, Status> + Send + 'static,
    ) -> Answer<T> {
        self.blocking(call).await.map(Response::new)
    }

    /// As [`answer`](Self::answer), for a call that would do harm if it were made again.
    async fn answer_once<Q: Send + 'static, T: prost::Message + Default + 'static>(
        &self,
        request: Request<Q>,
        call: impl FnOnce(&IngestService, &Q) -> Result<T, Status> + Send + 'static,
    ) -> Answer<T> {
        let (metadata, _, message) = request.into_parts();
        let service = self.clone();
        let made = self
            .remembered
            .once(&metadata, move |token| blocking::run_with(token, move || call(&service, &message)));
        made.await.map(Response::new)
    }

    /// The error on the wire. If the log acknowledges nothing more, the service ends.
    fn refused(&self, error: &Error) -> Status {
        if error.kind() == ErrorKind::Reopen {
            self.failed.notify_one();
        }
        status::to_status(error)
    }

    fn status(&self) -> Result<GetStatusResponse, Status> {
        let status = self.ingest.status().map_err(|error| self.refused(&error))?;
        Ok(GetStatusResponse {
            newest_seq_id: status.newest_seq_id.0,
            cursors: status.cursors.into_iter().map(Into::into).collect(),
            max_batch_records: u32::try_from(self.ingest.max_batch_size()).unwrap_or(u32::MAX),
            max_batch_bytes: self.ingest.max_batch_bytes().min(self.message_bytes),
            max_message_bytes: self.message_bytes,
            // A call that is not restricted to one instance may have reached any of those that share the log.
            service: if self.instance.is_exclusive { self.instance.name.clone() } else { String::new() },
            instance: self.instance.name.clone(),
            log_id: status.log_id,
            copied_upto_seq_id: status.copy_of.as_ref().map_or(0, |(_, upto)| upto.0),
            copy_of: status.copy_of.map_or(String::new(), |(log, _)| log),
        })
    }

    /// A collection that a client names, and so uses.
    fn collection(&self, id: &str) -> Result<StreamId, Status> {
        let id = collection(id)?;
        self.purger.in_use(id);
        Ok(id)
    }

    fn locate(&self, request: &LocateRequest) -> Result<LocateResponse, Status> {
        let id = self.collection(&request.collection)?;
        let place = match request.at {
            None => return Err(Status::invalid_argument("at: expected a log_offset or a SeqId, found none")),
            Some(At::LogOffset(log_offset)) => {
                let found = self.ingest.seq_id_at(id, LogOffset(log_offset));
                found.map(|found| found.map(|seq_id| Position { seq_id: seq_id.0, log_offset }))
            }
            Some(At::SeqId(seq_id)) => {
                let found = self.ingest.log_offset_at(id, SeqId(seq_id));
                found.map(|log_offset| Some(Position { seq_id, log_offset: log_offset.0 }))
            }
        };
        Ok(LocateResponse { position: place.map_err(|error| self.refused(&error))? })
    }
}

fn collection(id: &str) -> Result<StreamId, Status> {
    id.parse().map_err(|_| {
        let found: String = id.chars().take(64).collect();
        Status::invalid_argument(format!("collection: expected a UUID, found {found:?}"))
    })
}

#[async_trait]
impl ingest_server::Ingest for IngestService {
    type SubmitAllStream = Answers<SubmitOutcome>;
    type SubscribeStream = Answers<ReadResponse>;
    type WatchStream = Answers<WatchResponse>;
    type SnapshotStream = Answers<SnapshotPart>;

    async fn submit(&self, request: Request<SubmitRequest>) -> Answer<SubmitResponse> {
        self.submit_one(request.into_inner()).await.map(Response::new)
    }

    async fn submit_all(&self, request: Request<Streaming<SubmitRequest>>) -> Answer<Self::SubmitAllStream> {
        Ok(Response::new(self.submit_many(request.into_inner())))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Answer<ReadResponse> {
        let request = request.into_inner();
        self.answer(move |service| service.slice(&request).map(|slice| slice.response)).await
    }

    async fn subscribe(&self, request: Request<ReadRequest>) -> Answer<Self::SubscribeStream> {
        self.follow(request.into_inner()).map(Response::new)
    }

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Answer<Self::WatchStream> {
        Ok(Response::new(self.tell(request.into_inner())))
    }

    async fn snapshot(&self, _request: Request<SnapshotRequest>) -> Answer<Self::SnapshotStream> {
        self.copy().await.map(Response::new)
    }

    async fn get_status(&self, _request: Request<GetStatusRequest>) -> Answer<GetStatusResponse> {
        self.answer(IngestService::status).await
    }

    async fn verify_history(&self, request: Request<VerifyHistoryRequest>) -> Answer<VerifyHistoryResponse> {
        let request = request.into_inner();
        self.answer(move |service| service.instance.verify(service.ingest.as_ref(), &request)).await
    }

    async fn get_collection(&self, request: Request<GetCollectionRequest>) -> Answer<Collection> {
        let request = request.into_inner();
        self.looking(move |service| service.found_collection(&request)).await.map(Response::new)
    }

    async fn locate(&self, request: Request<LocateRequest>) -> Answer<LocateResponse> {
        let request = request.into_inner();
        self.answer(move |service| service.locate(&request)).await
    }

    async fn advance_cursor(&self, request: Request<MoveCursorRequest>) -> Answer<Cursor> {
        let request = request.into_inner();
        self.answer(move |service| service.move_cursor(&request, true)).await
    }

    async fn rollback_cursor(&self, request: Request<MoveCursorRequest>) -> Answer<Cursor> {
        self.answer_once(request, |service, request| service.move_cursor(request, false)).await
    }

    async fn drop_cursor(&self, request: Request<DropCursorRequest>) -> Answer<DropCursorResponse> {
        self.answer_once(request, IngestService::forget_cursor).await
    }

    async fn list_backlogs(&self, request: Request<ListBacklogsRequest>) -> Answer<ListBacklogsResponse> {
        let request = request.into_inner();
        self.answer(move |service| service.backlogs(&request)).await
    }

    async fn purge(&self, request: Request<PurgeRequest>) -> Answer<PurgeResponse> {
        let request = request.into_inner();
        self.answer(move |service| service.purge_records(&request)).await
    }

    async fn fork(&self, request: Request<ForkRequest>) -> Answer<ForkResponse> {
        self.answer_once(request, |service, request| {
            let (source, target) = (collection(&request.source)?, collection(&request.target)?);
            let forked = service.ingest.fork_log(source, target, LogOffset(request.from_log_offset));
            let log_offset = forked.map_err(|error| service.refused(&error))?.0;
            Ok(ForkResponse { log_offset })
        })
        .await
    }

    async fn r#continue(&self, request: Request<ContinueRequest>) -> Answer<ContinueResponse> {
        let request = request.into_inner();
        self.answer(move |service| {
            let id = collection(&request.collection)?;
            if request.next_log_offset > MAX_CONTINUE {
                let (expected, found) =
                    (format!("at most {MAX_CONTINUE}"), request.next_log_offset.to_string());
                let error = stratalog::Error::out_of_range("log_offset", expected, found);
                return Err(service.refused(&error.into()));
            }
            let continued = service.ingest.continue_log(id, LogOffset(request.next_log_offset));
            continued.map(|()| ContinueResponse {}).map_err(|error| service.refused(&error))
        })
        .await
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Answer<DeleteResponse> {
        self.answer_once(request, |service, request| {
            let deleted = service.ingest.delete_log(collection(&request.collection)?);
            deleted.map(|()| DeleteResponse {}).map_err(|error| service.refused(&error))
        })
        .await
    }

    async fn reset(&self, request: Request<ResetRequest>) -> Answer<ResetResponse> {
        if !self.allow_reset {
            return Err(Status::permission_denied(
                "reset: expected a service that allows it, found one that does not; nothing was deleted. Its \
                 configuration can say allow_reset",
            ));
        }
        self.answer_once(request, |service, _| {
            service.ingest.reset().map(|()| ResetResponse {}).map_err(|error| service.refused(&error))
        })
        .await
    }
}
