//! Accounts for encoded responses until they have been written to the socket.

use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tonic::Status;

use super::PROGRESS_BYTES;
use super::admission::Call;
use super::peers::UnsentGuard;
use crate::limits::{CALL_BYTES, Queue, Quota, Reservation};
use crate::messages::RawBody;
use crate::telemetry::metrics::GaugeGuard;

/// Frames up to this size count as a call's overhead. Tonic joins small messages into frames of over 32 KiB.
const INCLUDED_BYTES: u64 = CALL_BYTES * 3 / 2;

pub(super) struct ResponseBody {
    inner: Body,
    /// Indicates whether the handler has reserved the memory for the frames.
    is_reserved: bool,
    call: Arc<Call>,
    /// The rest of the current frame, and the memory for all of it.
    current: Option<(Bytes, Option<Arc<Reservation>>)>,
    _gauge: GaugeGuard,
}

impl ResponseBody {
    /// Applies the limits to the body of `response`.
    pub(super) fn limit(response: Response, call: Arc<Call>, _gauge: GaugeGuard) -> Response {
        // An error consists only of headers, which must end the stream.
        if response.body().is_end_stream() {
            return response;
        }
        if !call.method.streams_requests {
            call.resources.release_request();
        }
        let raw = RawBody::take(response.extensions()).map(Body::from_stream);
        response.map(|inner| {
            let is_reserved = raw.is_some();
            let inner = raw.unwrap_or(inner);
            ResponseBody { inner, is_reserved, call, current: None, _gauge }.into_body()
        })
    }

    fn into_body(self) -> Body {
        Body::new(StreamBody::new(stream::unfold(Some(self), |body| async {
            let mut body = body?;
            Some(match body.next_frame().await.transpose()? {
                Ok(frame) => (Ok(frame), Some(body)),
                Err(status) => {
                    let mut trailers = HeaderMap::new();
                    (status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)), None)
                }
            })
        })))
    }

    async fn next_frame(&mut self) -> Result<Option<Frame<Bytes>>, Status> {
        let (mut rest, memory) = match self.current.take() {
            Some(current) => current,
            None => match self.next_inner_frame().await?.map(Frame::into_data) {
                Some(Ok(data)) => {
                    let memory =
                        Self::reserve(&self.call, if self.is_reserved { 0 } else { data.len() as u64 });
                    (data, memory.await?.map(Arc::new))
                }
                trailers => return Ok(trailers.and_then(Result::err)),
            },
        };
        let bytes = rest.split_to(rest.len().min(PROGRESS_BYTES));
        let chunk = Chunk {
            _memory: memory.clone(),
            _timeout: self.call.guard.track_unsent(bytes.len(), self.call.method.may_pause),
            bytes,
            _call: Arc::clone(&self.call),
        };
        self.current = (!rest.is_empty()).then_some((rest, memory));
        Ok(Some(Frame::data(Bytes::from_owner(chunk))))
    }

    async fn next_inner_frame(&mut self) -> Result<Option<Frame<Bytes>>, Status> {
        // A stream of requests is ended on the receiving side, so that its writes are still acknowledged.
        let is_download = self.call.method.streams_responses && !self.call.method.streams_requests;
        tokio::select! {
            biased;
            status = self.call.revoked(), if is_download => Err(status),
            frame = self.inner.frame() => {
                frame.transpose().map_err(|error| Status::from_error(error.into_inner()))
            }
        }
    }

    /// Waits for the memory to keep a frame that tonic has encoded until the client has read it.
    async fn reserve(call: &Call, len: u64) -> Result<Option<Reservation>, Status> {
        let budget = call.budget();
        let is_unary = !call.method.streams_responses;
        let memory = if len <= INCLUDED_BYTES {
            None
        } else if let Some(memory) = budget.try_reserve(Queue::Reads, len) {
            Some(memory)
        } else if is_unary {
            // The responses to writes are small, so only a call without side effects can be refused here.
            let _waiting = budget.admit(Quota::ReadCalls, len)?;
            Some(budget.reserve(Queue::Reads, len).await?)
        } else {
            // Streaming handlers limit their own messages. Their calls have been executed in part, so the
            // status must not say otherwise.
            let memory = budget.reserve(Queue::Reads, len).await;
            Some(memory.map_err(|status| Status::new(status.code(), status.message()))?)
        };
        if is_unary {
            call.resources.set_slot(None);
        }
        Ok(memory)
    }
}

/// A part of a frame. Hyper drops it once it has been written to the socket.
struct Chunk {
    bytes: Bytes,
    _memory: Option<Arc<Reservation>>,
    _timeout: UnsentGuard,
    _call: Arc<Call>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
