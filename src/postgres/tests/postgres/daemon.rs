//! An in-process log service with a blocking client for Chroma's API.

use stratalog::StreamId;
use stratalog::ingest::Ingest;
use stratalog_service::chroma::log_service_client::LogServiceClient;
use stratalog_service::chroma::sys_db_server::{SysDb, SysDbServer};
use stratalog_service::chroma::*;
use stratalog_service::{Config, Server};
use tokio::runtime::Runtime;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::support::{A, B};

/// Knows every collection but `A` and `B`, which the tests use through the native API. It has compacted none.
struct EmptySysDb;

#[tonic::async_trait]
impl SysDb for EmptySysDb {
    async fn get_collections(
        &self,
        request: Request<GetCollectionsRequest>,
    ) -> Result<Response<GetCollectionsResponse>, Status> {
        let ids = request.into_inner().ids_filter.unwrap_or_default().ids.into_iter();
        let known = ids.filter(|id| *id != A.to_string() && *id != B.to_string());
        let collections = known.map(|id| Collection { id, ..Collection::default() }).collect();
        Ok(Response::new(GetCollectionsResponse { collections }))
    }

    async fn flush_collection_compaction(
        &self,
        _: Request<FlushCollectionCompactionRequest>,
    ) -> Result<Response<FlushCollectionCompactionResponse>, Status> {
        Ok(Response::new(FlushCollectionCompactionResponse {}))
    }
}

pub(crate) struct Daemon {
    pub(crate) url: String,
    client: LogServiceClient<Channel>,
    ingest: Ingest,
    runtime: Runtime,
}

impl Daemon {
    pub(crate) fn start(ingest: &Ingest) -> Daemon {
        let runtime = Runtime::new().unwrap();
        let mut config = Config::default();
        config.listen.set_port(0);
        config.backend = Some(ingest.address().to_owned().into());
        let incoming = runtime.block_on(async { TcpIncoming::bind(config.listen) }).unwrap();
        config.chroma_sysdb = Some(incoming.local_addr().unwrap().to_string());
        runtime.spawn(
            tonic::transport::Server::builder().serve_with_incoming(SysDbServer::new(EmptySysDb), incoming),
        );
        let server = runtime.block_on(Server::bind(ingest.clone(), config)).unwrap();
        let url = format!("http://{}", server.address());
        let endpoint = Endpoint::try_from(url.clone()).unwrap();
        runtime.spawn(server.run(std::future::pending()));
        let client = LogServiceClient::new(runtime.block_on(endpoint.connect()).unwrap());
        Daemon { url, client, ingest: ingest.clone(), runtime }
    }

    /// Pushes one record without a database name, and returns its log offset.
    pub(crate) fn push(&self, collection: StreamId, id: &str) -> i64 {
        let record =
            OperationRecord { id: id.to_owned(), operation: Operation::Delete.into(), ..Default::default() };
        let request = PushLogsRequest {
            collection_id: collection.to_string(),
            records: vec![record],
            ..Default::default()
        };
        let response = self.runtime.block_on(self.client.clone().push_logs(request)).unwrap();
        response.into_inner().first_inserted_record_offset.unwrap()
    }

    pub(crate) fn scout(&self, collection: StreamId) -> Result<ScoutLogsResponse, tonic::Code> {
        let request = ScoutLogsRequest { collection_id: collection.to_string(), ..Default::default() };
        let response = self.runtime.block_on(self.client.clone().scout_logs(request));
        response.map(tonic::Response::into_inner).map_err(|status| status.code())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.ingest.close();
    }
}
