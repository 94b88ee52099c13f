//! Receives request messages, and passes each to tonic only after reserving the memory to process it.

use std::sync::Arc;

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures_util::stream;
use tokio_stream::StreamExt as _;
use tonic::Status;

use super::PROGRESS_BYTES;
use super::admission::Call;
use crate::limits::{REQUEST_COPIES, Reservation, Undecodable};

/// A gRPC message starts with a compression flag and a 32-bit length.
const HEADER_BYTES: usize = 5;

pub(super) struct RequestBody {
    input: Input,
    call: Arc<Call>,
    /// Covers tonic's receive buffer, which keeps the size of the largest message in a stream.
    buffer: Reservation,
}

impl RequestBody {
    /// Applies the limits to `body`. Unless it is a stream, it is received completely.
    pub(super) async fn limit(body: Body, call: Arc<Call>) -> Result<Body, Status> {
        let input = Input { frames: body.into_data_stream(), unread: Bytes::new() };
        let mut body = RequestBody { input, buffer: call.budget().charge(0), call };
        if body.call.method.streams_requests {
            return Ok(Body::from_stream(stream::try_unfold(body, RequestBody::next_in_stream)));
        }
        let message = body.receive().await?;
        if before_timeout(&body.call, body.input.has_more()).await? {
            return Err(malformed("this method takes only one message"));
        }
        Ok(message.into())
    }

    async fn next_in_stream(mut self) -> Result<Option<(Bytes, Self)>, Status> {
        // The handler asks for a message only when it has finished with the previous one.
        self.call.resources.release_memory();
        let has_more = tokio::select! {
            biased;
            status = self.call.revoked() => return Err(status),
            has_more = self.input.has_more() => has_more?,
            status = self.call.evicted(&self.buffer) => return Err(status),
        };
        if !has_more {
            return Ok(None);
        }
        let message = self.receive().await?;
        self.buffer = self.call.budget().charge(self.buffer.bytes().max(message.len() as u64));
        Ok(Some((message, self)))
    }

    /// Receives one message, including its header.
    async fn receive(&mut self) -> Result<Bytes, Status> {
        let (call, mut message) = (&self.call, Vec::new());
        before_timeout(call, self.input.read(&mut message, HEADER_BYTES)).await?;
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
        let copies = REQUEST_COPIES * len - self.buffer.bytes().min(len);
        // Health checks are tiny, and must work when memory is short.
        let mut memory = call.budget().reserve(call.method.role.map_or(0, |_| copies))?;
        message.reserve_exact(len as usize);
        for start in (0..len as usize).step_by(PROGRESS_BYTES) {
            before_timeout(call, self.input.read(&mut message, PROGRESS_BYTES.min(len as usize - start)))
                .await?;
        }
        let cost =
            call.method.decode_cost.estimate(&message[HEADER_BYTES..], call.budget().max_reservation());
        let cost = cost.map_err(|error| match error {
            Undecodable::Malformed => malformed("it is not valid protobuf"),
            Undecodable::UnknownField(message, number) => Status::invalid_argument(format!(
                "{message} has an unknown field {number}, so the request was not executed; the client is \
                 newer than stratalogd {}, which must be upgraded",
                env!("CARGO_PKG_VERSION")
            )),
        })?;
        memory.resize(memory.bytes() + cost)?;
        call.resources.hold(memory);
        Ok(message.into())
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
            self.unread = frame.map_err(|error| Status::from_error(error.into_inner()))?;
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

async fn before_timeout<T>(call: &Call, read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::select! {
        biased;
        result = read => result,
        () = call.budget().stalled() => {
            Err(Status::deadline_exceeded("timed out waiting for the rest of the request"))
        }
    }
}

/// Returns the status that gRPC specifies for a request that cannot be parsed.
fn malformed(reason: &str) -> Status {
    Status::internal(format!("failed to decode the request: {reason}"))
}
