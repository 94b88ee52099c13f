//! Accounts for encoded responses until they have been written to the socket.

use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tonic::Status;

use super::PROGRESS_BYTES;
use super::admission::Call;
use super::methods::CALL_BYTES;
use super::peers::UnsentGuard;
use crate::limits::Reservation;
use crate::telemetry::metrics::GaugeGuard;

pub(super) struct ResponseBody {
    inner: Body,
    call: Arc<Call>,
    /// The rest of the current frame, and the memory for all of it.
    current: Option<(Bytes, Arc<Reservation>)>,
    /// Covers tonic's send buffer, which keeps the size of the largest frame.
    buffer: Arc<Reservation>,
    _gauge: GaugeGuard,
}

impl ResponseBody {
    /// Applies the limits to `inner`.
    pub(super) fn limit(inner: Body, call: Arc<Call>, _gauge: GaugeGuard) -> Body {
        // An error consists only of headers, which must end the stream.
        if inner.is_end_stream() {
            return inner;
        }
        let body =
            ResponseBody { inner, current: None, buffer: call.budget().charge(0).into(), call, _gauge };
        Body::new(StreamBody::new(stream::unfold(Some(body), |body| async {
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
                    let memory = self.reserve(data.len() as u64)?;
                    (data, memory)
                }
                trailers => return Ok(trailers.and_then(Result::err)),
            },
        };
        let chunk = Chunk {
            bytes: rest.split_to(rest.len().min(PROGRESS_BYTES)),
            _memory: Arc::clone(&memory),
            _timeout: self.call.guard.track_unsent(self.call.method.may_pause),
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
            status = self.call.evicted(&self.buffer) => Err(status),
        }
    }

    fn reserve(&mut self, len: u64) -> Result<Arc<Reservation>, Status> {
        // Streaming handlers limit their own messages. The responses to writes are small, so only a call
        // without side effects can be rejected here.
        let mut is_covered = true;
        if !self.call.method.streams_responses {
            self.call.resources.set_slot(None);
            is_covered = len <= CALL_BYTES + self.call.resources.release_memory();
        }
        let budget = self.call.budget();
        let memory = Arc::new(if is_covered { budget.charge(len) } else { budget.reserve(len)? });
        if len >= self.buffer.bytes() {
            self.buffer = Arc::clone(&memory);
        }
        Ok(memory)
    }
}

/// A part of a frame. Hyper drops it once it has been written to the socket.
struct Chunk {
    bytes: Bytes,
    _memory: Arc<Reservation>,
    _timeout: UnsentGuard,
    _call: Arc<Call>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
