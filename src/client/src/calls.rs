//! Calls to the service: each with a deadline, and repeated where that is safe.

use std::error::Error as _;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::ingest::{Error, Result};
use stratalog::{Error as LogError, ErrorKind};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task;
use tokio::time::{self, Instant};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, ConnectError, Request, Response, Status};

use crate::history::{History, MAX_INSTANCES};
use stratalog_proto::idempotency::RequestId;
use stratalog_proto::v1::ingest_client::IngestClient;
use stratalog_proto::{INSTANCE_HEADER, INSTANCES_HEADER, status};

/// Between two tries, at first; then twice as long each time.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// What a call would do if it were made a second time because its answer was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeated {
    /// The same as the first time, or nothing.
    Harmless,
    /// Perhaps more: it would hit what came after the first one. So it has an id, and the service makes it once.
    Harmful,
}

/// The way to a service.
#[derive(Debug)]
pub(crate) struct Calls {
    /// `None` once it is closed.
    runtime: Mutex<Option<Runtime>>,
    threads: Handle,
    client: IngestClient<Channel>,
    authorization: Option<MetadataValue<Ascii>>,
    pub(crate) address: String,
    pub(crate) history: History,
    /// Held while a service instance is being verified.
    verifying: Arc<tokio::sync::Mutex<()>>,
    pub(crate) deadline: Duration,
}

impl Calls {
    pub(crate) fn new(
        runtime: Runtime,
        channel: Channel,
        authorization: Option<MetadataValue<Ascii>>,
        address: String,
        deadline: Duration,
    ) -> Self {
        let client = IngestClient::new(channel)
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX);
        let threads = runtime.handle().clone();
        Calls {
            runtime: Mutex::new(Some(runtime)),
            threads,
            client,
            authorization,
            address,
            history: History::default(),
            verifying: Arc::default(),
            deadline,
        }
    }

    pub(crate) fn check_open(&self) -> Result<()> {
        if self.runtime.lock().is_some() { Ok(()) } else { Err(LogError::Closed.into()) }
    }

    /// Ends all calls that are on their way.
    pub(crate) fn close(&self) {
        if let Some(runtime) = self.runtime.lock().take() {
            // It does not wait for them: this may be one of its own threads.
            runtime.shutdown_background();
        }
    }

    /// Runs `work` on the client's own threads, until it ends or the client does.
    pub(crate) fn run(&self, work: impl Future<Output = ()> + Send + 'static) {
        // Boxed: else the runtime is compiled again for each kind of work.
        let work: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(work);
        drop(self.threads.spawn(work));
    }

    /// Runs `future` on the client's own threads. What is returned may be awaited anywhere.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<Spawned<T>> {
        self.check_open()?;
        let (tell, told) = oneshot::channel();
        self.run(async move { drop(tell.send(future.await.map_err(Arc::new))) });
        Ok(Spawned { told, lost: LogError::Closed })
    }

    pub(crate) fn request<T>(&self, message: T, within: Duration) -> Request<T> {
        let mut request = self.endless(message);
        request.set_timeout(within);
        request
    }

    /// A request for a stream that has no end of its own.
    pub(crate) fn endless<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(instances) = self.history.instances().and_then(|names| names.parse().ok()) {
            request.metadata_mut().insert(INSTANCES_HEADER, instances);
        }
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request
    }

    pub(crate) fn client(&self) -> IngestClient<Channel> {
        self.client.clone()
    }

    /// As [`until_answered`](Self::until_answered), for a thread that waits.
    pub(crate) fn call<Q, A, F>(
        self: &Arc<Self>,
        repeated: Repeated,
        message: Q,
        call: impl Fn(IngestClient<Channel>, Request<Q>) -> F + Send + Sync + 'static,
    ) -> Result<A>
    where
        Q: Clone + Send + Sync + 'static,
        A: Send + 'static,
        F: Future<Output = Result<Response<A>, Status>> + Send,
    {
        let calls = Arc::clone(self);
        self.spawn(async move { calls.until_answered(repeated, message, call).await })?.wait()
    }

    /// Calls until there is an answer, or the deadline is over.
    pub(crate) async fn until_answered<Q, A, F>(
        self: &Arc<Self>,
        repeated: Repeated,
        message: Q,
        call: impl Fn(IngestClient<Channel>, Request<Q>) -> F,
    ) -> Result<A>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let end = Instant::now() + self.deadline;
        let (mut pause, mut may_have_arrived) = (FIRST_PAUSE, false);
        let id = (repeated == Repeated::Harmful).then(RequestId::random);
        // The instances that may have executed the call, as of the first attempt with an unknown outcome.
        let mut recipients = String::new();
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let mut request = self.request(message.clone(), left);
            if let Some(id) = id {
                if !may_have_arrived {
                    let instances =
                        request.metadata().get(INSTANCES_HEADER).and_then(|names| names.to_str().ok());
                    instances.unwrap_or_default().clone_into(&mut recipients);
                }
                id.insert_into(request.metadata_mut(), may_have_arrived.then_some(&recipients));
            }
            let answer = self.checked(call(self.client(), request));
            let status = match time::timeout(left, answer).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded(format!("no answer within {:?}", self.deadline)),
            };
            match status::from_status(&status) {
                // The log stopped. The service will be started again.
                Some(error) if error.kind() == ErrorKind::Reopen && repeated == Repeated::Harmless => {}
                Some(error) => return Err(error),
                None if self.is_now_verified(&status) => pause = FIRST_PAUSE,
                None if is_of_the_way(status.code()) => {}
                None if id.is_some() && status.code() == Code::Aborted => {
                    return Err(self.unanswered(&status, true));
                }
                None if may_have_arrived => return Err(self.unanswered(&status, true)),
                None => return Err(self.refused(&status)),
            }
            may_have_arrived |= !never_left(&status) && rejecting_instance(&status).is_none();
            if Instant::now() + pause >= end {
                return Err(self.unanswered(&status, may_have_arrived));
            }
            time::sleep(pause).await;
            // On a loaded machine the sleep can overrun the deadline.
            if Instant::now() >= end {
                return Err(self.unanswered(&status, may_have_arrived));
            }
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// The service does not take such a call.
    pub(crate) fn refused(&self, status: &Status) -> Error {
        let text = match status.code() {
            Code::Unimplemented => format!(
                "{}: expected a service with stratalog.v1.Ingest, found one without that call; Chroma's own log service has \
                 chroma.LogService only",
                self.address
            ),
            _ => format!("{}: {}", self.address, status.message()),
        };
        stratalog::ingest::Error::Remote { kind: ErrorKind::InvalidArgument, message: text }.into()
    }

    /// Awaits a call. If a service instance rejects it as unverified, verifies that instance so that a retry can succeed.
    pub(crate) async fn checked<T>(
        self: &Arc<Self>,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let check = || self.history.check().map_err(|error| status::to_status(&error.into()));
        check()?;
        let status = match call.await {
            Ok(response) => return Ok(response),
            Err(status) => status,
        };
        if let Some(instance) = rejecting_instance(&status).map(str::to_owned) {
            let (guard, calls) = (Arc::clone(&self.verifying).lock_owned().await, Arc::clone(self));
            // A separate task, so that a verification that outlasts the caller's deadline still completes.
            let _ = self
                .threads
                .spawn(async move {
                    calls.verify(&instance).await;
                    drop(guard);
                })
                .await;
            check()?;
        }
        Err(status)
    }

    async fn verify(&self, instance: &str) {
        // A load balancer may route the verification to a different instance.
        for _ in 0..MAX_INSTANCES {
            if self.history.is_verified(instance) || self.history.check().is_err() {
                return;
            }
            let mut request = self.request(self.history.verification_request(), VERIFY_TIMEOUT);
            request.metadata_mut().remove(INSTANCES_HEADER);
            match self.client().verify_history(request).await {
                Ok(response) => self.history.add_instance(response.into_inner()),
                Err(status) if status.code() == Code::DataLoss => {
                    self.history.fail(&self.address, status.message())
                }
                // The next rejected call tries again.
                Err(_) => return,
            }
        }
    }

    /// Whether the instance that rejected a call has been verified since, so that a retry need not back off.
    pub(crate) fn is_now_verified(&self, status: &Status) -> bool {
        rejecting_instance(status).is_some_and(|instance| self.history.is_verified(instance))
    }

    fn unanswered(&self, status: &Status, may_have_arrived: bool) -> Error {
        let (address, why) = (self.address.clone(), said(status));
        match may_have_arrived {
            true => stratalog::ingest::Error::OutcomeUnknown { address, reason: why }.into(),
            false => stratalog::ingest::Error::Unreachable { address, reason: why }.into(),
        }
    }

    /// An error of a call that writes nothing.
    pub(crate) fn unreachable(error: Error) -> LogError {
        match error {
            Error::OutcomeUnknown { address, reason: why } => {
                stratalog::ingest::Error::Unreachable { address, reason: why }.into()
            }
            error => error.into(),
        }
    }

    pub(crate) fn of_log(error: Error) -> LogError {
        error.into()
    }
}

/// Codes that a broken or slow connection gives, or a service that ends.
pub(crate) fn is_of_the_way(code: Code) -> bool {
    matches!(
        code,
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded | Code::Internal
    )
}

/// The service instance that rejected a call without executing it, because the client had not verified it.
pub(crate) fn rejecting_instance(status: &Status) -> Option<&str> {
    status.metadata().get(INSTANCE_HEADER)?.to_str().ok()
}

/// There was no connection to send it on.
pub(crate) fn never_left(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// The text with that of its first cause.
pub(crate) fn said(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = status.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

impl Drop for Calls {
    fn drop(&mut self) {
        self.close();
    }
}

/// An outcome. A failure was seen once no clone of it is left.
pub(crate) type Told<T> = Result<T, Arc<Error>>;

/// The outcome of what runs on the client's own threads.
pub(crate) struct Spawned<T> {
    pub(crate) told: oneshot::Receiver<Told<T>>,
    /// The error if the client is closed before.
    pub(crate) lost: LogError,
}

impl<T: Send + 'static> Spawned<T> {
    pub(crate) async fn outcome(self) -> Result<T> {
        self.told.await.unwrap_or_else(|_| Err(Arc::new(self.lost.into()))).map_err(Arc::unwrap_or_clone)
    }

    /// The same, told by a task of its own: the waker of an executor may block, and what it waits for must go on.
    /// Before it is woken, `held` is dropped.
    pub(crate) fn apart(self, calls: &Calls, held: impl Send + 'static) -> Spawned<T> {
        let ((tell, told), first) = (oneshot::channel(), self.told);
        calls.run(async move {
            if let Ok(outcome) = first.await {
                drop(held);
                task::block_in_place(|| drop(tell.send(outcome)));
            }
        });
        Spawned { told, lost: self.lost }
    }

    /// Blocks, on any thread: those of another runtime too.
    pub(crate) fn wait(self) -> Result<T> {
        let waker = std::task::Waker::from(Arc::new(Unpark(std::thread::current())));
        let mut context = std::task::Context::from_waker(&waker);
        let mut outcome = std::pin::pin!(self.outcome());
        loop {
            match outcome.as_mut().poll(&mut context) {
                std::task::Poll::Ready(outcome) => return outcome,
                std::task::Poll::Pending => std::thread::park(),
            }
        }
    }
}

struct Unpark(std::thread::Thread);

impl std::task::Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
