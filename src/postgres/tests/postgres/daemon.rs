//! An in-process log service with a blocking client for Chroma's API.

use stratalog::StreamId;
use stratalog::ingest::Ingest;
use stratalog_service::chroma::log_service_client::LogServiceClient;
use stratalog_service::chroma::*;
use stratalog_service::{Config, Server};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

pub(crate) struct Daemon {
    pub(crate) url: String,
    client: LogServiceClient<Channel>,
    ingest: Ingest,
    runtime: Runtime,
}

impl Daemon {
    pub(crate) fn start(ingest: &Ingest) -> Daemon {
        let (runtime, mut config) = (Runtime::new().unwrap(), Config::default());
        config.listen.set_port(0);
        config.backend = Some(ingest.address().to_owned().into());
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
