//! Receives request messages, and passes each on only after reserving the memory to process it.

use std::sync::Arc;

use axum::body::{Body, BodyDataStream};
use axum::extract::Request;
use bytes::Bytes;
use futures_util::stream;
use stratalog_proto::status::with_backoff;
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tonic::{Code, Status};

use super::PROGRESS_BYTES;
use super::admission::Call;
use crate::limits::{CALL_BYTES, Queue, Quota, Reservation, Undecodable};
use crate::messages::{HEADER_BYTES, RawBody, malformed};

/// A call's overhead includes this much for a message, and as much again for processing it. Most requests are
/// that small, so they never wait.
const INCLUDED_BYTES: u64 = CALL_BYTES / 4;
/// The copies of a message that exist in addition to it: the converted records, and the encoded batch.
const COPIES: u64 = 2;
/// The number of streams per connection whose unread data is not counted.
const UNCOUNTED_WINDOWS: usize = 2;

pub(super) struct RequestBody {
    input: Input,
    call: Arc<Call>,
    /// Covers the data that the client can send while the body is not being read.
    window: Option<Reservation>,
}

impl RequestBody {
    /// Applies the limits to the body of `request`. Unless it is a stream, it is received completely.
    pub(super) async fn limit(request: Request, call: Arc<Call>) -> Result<Request, Status> {
        let (mut head, body) = request.into_parts();
        let input = Input { frames: body.into_data_stream(), unread: Bytes::new() };
        let method = Arc::clone(&call.method);
        let mut body = RequestBody { input, call, window: None };
        if !method.streams_requests {
            return Ok(Request::from_parts(head, body.next_message().await?.into()));
        }
        let messages = stream::try_unfold(body, RequestBody::next_in_stream);
        if method.is_builtin {
            return Ok(Request::from_parts(head, Body::from_stream(messages)));
        }
        RawBody::insert(&mut head.extensions, messages);
        Ok(Request::from_parts(head, Body::empty()))
    }

    async fn next_in_stream(mut self) -> Result<Option<(Bytes, Self)>, Status> {
        // The handler asks for a message only when it has finished with the previous one, or has taken its memory.
        self.call.resources.release_request();
        self.window = None;
        let has_more = tokio::select! {
            biased;
            status = self.call.revoked() => return Err(status),
            has_more = self.input.has_more() => has_more?,
        };
        if !has_more {
            return Ok(None);
        }
        // More messages can arrive until the handler asks for the next one.
        if self.call.guard.peer().calls() > UNCOUNTED_WINDOWS {
            self.reserve_window()?;
        }
        Ok(Some((self.next_message().await?, self)))
    }

    /// Returns one message, including its header, once there is enough memory to process it.
    async fn next_message(&mut self) -> Result<Bytes, Status> {
        let message = self.receive().await?;
        let call = &self.call;
        let contents = &message[HEADER_BYTES..];
        if !call.method.streams_requests
            && before_timeout(call, Instant::now(), self.input.has_more()).await?
        {
            return Err(malformed("this method takes only one message"));
        }
        let cost = call.method.decode_cost.estimate(contents, call.budget().max_reservation(Queue::Writes));
        let cost = cost.map_err(|error| match error {
            Undecodable::Malformed => malformed("it is not valid protobuf"),
            Undecodable::UnknownField(message, number) => Status::invalid_argument(format!(
                "{message} has an unknown field {number}, so the request was not executed; the client is \
                 newer than stratalogd {}, which must be upgraded",
                env!("CARGO_PKG_VERSION")
            )),
        })?;
        let cost = cost + COPIES * contents.len() as u64;
        if cost > INCLUDED_BYTES {
            call.resources.hold_request(call.budget().reserve(Queue::Writes, cost).await?);
        }
        Ok(message.into())
    }

    async fn receive(&mut self) -> Result<Vec<u8>, Status> {
        let call = Arc::clone(&self.call);
        let mut message = Vec::new();
        before_timeout(&call, Instant::now(), self.input.read(&mut message, HEADER_BYTES)).await?;
        let len = u64::from(message.last_chunk().copied().map_or(0, u32::from_be_bytes));
        let limit = call.method.max_request_bytes;
        if len > limit {
            return Err(Status::out_of_range(format!(
                "the message is too large: it has {len} bytes, but the limit is {limit}"
            )));
        }
        if message.first() != Some(&0) {
            return Err(Status::unimplemented("compressed messages are not supported"));
        }
        let mut since = Instant::now();
        let _place = if len > INCLUDED_BYTES { Some(self.reserve_upload(len).await?) } else { None };
        message.reserve_exact(len as usize);
        // The client can send this much while the call waits, so idle clients time out together instead of each
        // holding the memory in turn. Flow control may withhold half of the window.
        let mut step = call.budget().stream_window() as usize / 4;
        while let missing @ 1.. = HEADER_BYTES + len as usize - message.len() {
            before_timeout(&call, since, self.input.read(&mut message, step.min(missing))).await?;
            (since, step) = (Instant::now(), PROGRESS_BYTES);
        }
        Ok(message)
    }

    /// Waits for the memory to receive `len` bytes, and returns the message's place among its connection's
    /// uploads.
    async fn reserve_upload(&mut self, len: u64) -> Result<Reservation, Status> {
        let call = Arc::clone(&self.call);
        let budget = call.budget();
        let uploads = &call.guard.peer().uploads;
        let place = match uploads.try_acquire(len) {
            Some(place) => place,
            None => {
                self.reserve_window()?;
                budget.wait(uploads.acquire(len)).await?
            }
        };
        let memory = match budget.try_reserve(Queue::Uploads, len) {
            Some(memory) => memory,
            None => {
                self.reserve_window()?;
                budget.reserve(Queue::Uploads, len).await?
            }
        };
        call.resources.hold_request(memory);
        if !call.method.streams_requests {
            self.window = None;
        }
        Ok(place)
    }

    fn reserve_window(&mut self) -> Result<(), Status> {
        if self.window.is_none() {
            let budget = self.call.budget();
            let method = &self.call.method;
            let quota = if method.streams_requests { method.quota } else { Quota::Windows };
            self.window = Some(budget.admit(quota, budget.stream_window().into())?);
        }
        Ok(())
    }
}

/// The bytes of a request body.
struct Input {
    frames: BodyDataStream,
    unread: Bytes,
}

impl Input {
    /// Waits for the next byte or the end of the body.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            let Some(frame) = self.frames.next().await else { return Ok(false) };
            self.unread = frame.map_err(transport_error)?;
        }
        Ok(true)
    }

    /// Appends exactly `len` bytes to `buffer`.
    async fn read(&mut self, buffer: &mut Vec<u8>, len: usize) -> Result<(), Status> {
        let end = buffer.len() + len;
        while buffer.len() < end {
            if !self.has_more().await? {
                return Err(malformed("it is truncated"));
            }
            buffer.extend_from_slice(&self.unread.split_to(self.unread.len().min(end - buffer.len())));
        }
        Ok(())
    }
}

/// A client can reset a stream with a reason that gRPC maps to `INTERNAL`, which is no failure of the service.
fn transport_error(error: axum::Error) -> Status {
    let status = Status::from_error(error.into_inner());
    if status.code() == Code::Internal { malformed(status.message()) } else { status }
}

async fn before_timeout<T>(
    call: &Call,
    since: Instant,
    read: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        result = read => result,
        () = call.budget().stalled(since) => {
            let status = Status::deadline_exceeded("timed out waiting for the rest of the request");
            Err(with_backoff(status, "timeout"))
        }
    }
}
