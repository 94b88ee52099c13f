//! A tonic service that acknowledges batches without storing them, which shows the limit that the client and
//! the transport impose. It keeps one page of records in memory for the read workload.

use std::future::ready;

use anyhow::Result;
use axum::extract::Request;
use axum::routing::{MethodRouter, post};
use parking_lot::Mutex;
use prost::Message;
use stratalog_proto::v1::submit_outcome::Outcome;
use stratalog_proto::v1::{
    GetStatusRequest, GetStatusResponse, ReadRequest, ReadResponse, Record, SubmitOutcome, SubmitRequest,
    SubmitResponse,
};
use tokio_stream::StreamExt as _;
use tonic::server::{Grpc, StreamingService};
use tonic::transport::server::{Server, TcpIncoming};
use tonic::{Response, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::server::PAGE_RECORDS;

static PAGE: Mutex<Vec<Record>> = Mutex::new(Vec::new());

#[tokio::main]
pub(crate) async fn serve() -> Result<()> {
    let router = axum::Router::new()
        .route("/stratalog.v1.Ingest/GetStatus", method(get_status))
        .route("/stratalog.v1.Ingest/SubmitAll", method(submit))
        .route("/stratalog.v1.Ingest/Read", method(read));
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into())?.with_nodelay(Some(true));
    println!("listening on {}", incoming.local_addr()?);
    Ok(Server::builder().max_frame_size(1 << 20).serve_with_incoming(router, incoming).await?)
}

fn get_status(_: GetStatusRequest) -> GetStatusResponse {
    GetStatusResponse {
        max_batch_records: u32::MAX,
        max_batch_bytes: u64::MAX,
        max_message_bytes: u64::MAX,
        ..Default::default()
    }
}

fn submit(request: SubmitRequest) -> SubmitOutcome {
    let response = SubmitResponse {
        first_seq_id: 1,
        first_log_offset: 1,
        count: request.records.len() as u32,
        repeated: false,
    };
    let mut page = PAGE.lock();
    let room = PAGE_RECORDS - page.len();
    page.extend(request.records.into_iter().take(room).map(|record| Record { record, ..Default::default() }));
    SubmitOutcome { outcome: Some(Outcome::Submitted(response)) }
}

fn read(_: ReadRequest) -> ReadResponse {
    ReadResponse { records: PAGE.lock().clone(), ..Default::default() }
}

/// Responds to each message of a call. On the wire, a unary call is a stream of one message.
fn method<T: Message + Default + 'static, U: Message + 'static>(respond: fn(T) -> U) -> MethodRouter {
    post(move |request: Request| async move {
        Grpc::new(ProstCodec::new()).streaming(Handler(respond), request).await
    })
}

struct Handler<T, U>(fn(T) -> U);

impl<T: 'static, U: 'static> StreamingService<T> for Handler<T, U> {
    type Response = U;
    type ResponseStream = tonic::codegen::BoxStream<U>;
    type Future = std::future::Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: tonic::Request<Streaming<T>>) -> Self::Future {
        let respond = self.0;
        ready(Ok(Response::new(Box::pin(request.into_inner().map(move |message| message.map(respond))))))
    }
}
