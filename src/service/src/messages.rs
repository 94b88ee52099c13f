//! Passes messages between the server's middleware and the handlers without tonic's codec.
//!
//! That codec copies each message into a buffer that never shrinks, so an idle stream would keep the memory
//! of its largest message. It also cannot send a message before all of it has been encoded.

use std::error::Error as _;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;

use axum::http::Extensions;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use tonic::{Request, Response, Status, Streaming};

use crate::error::internal;
use crate::limits::Page;

/// A gRPC message starts with a compression flag and a 32-bit length.
pub(crate) const HEADER_BYTES: usize = 5;

type ByteStream = Pin<Box<dyn Stream<Item = Result<Bytes, Status>> + Send>>;

/// An extension of a request or response that replaces its body.
#[derive(Clone)]
pub(crate) struct RawBody(Arc<Mutex<Option<ByteStream>>>);

impl RawBody {
    pub(crate) fn insert(
        extensions: &mut Extensions,
        body: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    ) {
        extensions.insert(RawBody(Arc::new(Mutex::new(Some(Box::pin(body))))));
    }

    pub(crate) fn take(extensions: &Extensions) -> Option<ByteStream> {
        extensions.get::<RawBody>()?.0.lock().take()
    }
}

/// The messages of a streaming request.
pub(crate) struct Messages<T>(ByteStream, PhantomData<fn() -> T>);

impl<T: prost::Message + Default> Messages<T> {
    pub(crate) fn of(request: &Request<Streaming<T>>) -> Result<Self, Status> {
        let body = RawBody::take(request.extensions()).ok_or_else(|| internal("the request has no body"))?;
        Ok(Messages(body, PhantomData))
    }

    /// Returns the next message, or `None` at the end of the stream. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<T>, Status> {
        let Some(message) = self.0.next().await.transpose()? else { return Ok(None) };
        T::decode(message.slice(HEADER_BYTES..)).map(Some).map_err(malformed)
    }
}

/// Returns a response with one message per page. `placeholder` has the type that tonic expects, and is not
/// sent.
pub(crate) fn send_pages<T>(
    placeholder: T,
    pages: impl Stream<Item = Result<Page, Status>> + Send + 'static,
) -> Response<T> {
    let chunks = pages.flat_map(|page| match page {
        Ok(page) => stream::iter(page.map(Ok)).left_stream(),
        Err(status) => stream::iter([Err(status)]).right_stream(),
    });
    let mut response = Response::new(placeholder);
    // The first status ends the body and becomes its trailers.
    RawBody::insert(response.extensions_mut(), chunks.chain(stream::iter([Err(Status::ok(""))])));
    response
}

/// Returns the response to a unary call.
pub(crate) fn send_page<T: Default>(page: Page) -> Response<T> {
    send_pages(T::default(), stream::iter([Ok(page)]))
}

/// Returns the header of an uncompressed message.
pub(crate) fn header(len: usize) -> Result<[u8; HEADER_BYTES], Status> {
    let len = u32::try_from(len)
        .map_err(|_| Status::resource_exhausted("the response exceeds 4 GiB; request fewer records"))?;
    let [a, b, c, d] = len.to_be_bytes();
    Ok([0, a, b, c, d])
}

/// The source of a status that [`malformed`] has created.
#[derive(Debug, thiserror::Error)]
#[error("the request is malformed")]
struct Malformed;

/// Returns the status that gRPC specifies for a request that cannot be parsed.
pub(crate) fn malformed(reason: impl std::fmt::Display) -> Status {
    let mut status = Status::internal(format!("failed to decode the request: {reason}"));
    status.set_source(Arc::new(Malformed));
    status
}

/// Returns whether a status is about a request that cannot be parsed.
pub(crate) fn is_malformed(status: &Status) -> bool {
    // Tonic's codec keeps only the text of prost's error.
    status.source().is_some_and(|source| source.is::<Malformed>())
        || status.message().starts_with("failed to decode Protobuf message")
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn only_undecodable_requests_are_malformed() {
        let is_recognized =
            |status: Status| status.into_http::<()>().extensions().get().is_some_and(is_malformed);
        assert!(is_recognized(malformed("it is truncated")));
        assert!(
            String::decode(&[0xff][..])
                .is_err_and(|error| is_recognized(Status::internal(error.to_string())))
        );
        assert!(!is_recognized(Status::data_loss("failed to decode a row from the database")));
    }
}
