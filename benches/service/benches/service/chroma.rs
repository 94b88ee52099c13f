//! `stratalogd` through Chroma's unary `PushLogs` and `PullLogs` calls.

use std::path::Path;
use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use stratalog::StreamId;
use stratalog_bench::engine::Visitor;
use stratalog_proto::chroma::log_service_client::LogServiceClient;
use stratalog_proto::chroma::{
    Operation, OperationRecord, PullLogsRequest, PushLogsRequest, ScoutLogsRequest, Vector,
};
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use crate::native::Native;
use crate::server::{Client, PAGE_RECORDS, Process};

const COLLECTION: StreamId = StreamId::from_u128(1);

/// All connections share a runtime, as they do in Chroma's frontend.
static RUNTIME: LazyLock<std::io::Result<Runtime>> = LazyLock::new(Runtime::new);

pub(crate) struct Chroma {
    runtime: &'static Runtime,
    client: LogServiceClient<Channel>,
}

impl Client for Chroma {
    fn start_server(dir: &Path) -> Result<(Process, String)> {
        <Native>::start_server(dir)
    }

    fn connect(address: &str) -> Result<Self> {
        let runtime = RUNTIME.as_ref()?;
        let client = runtime.block_on(LogServiceClient::connect(format!("http://{address}")))?;
        Ok(Chroma { runtime, client })
    }

    fn append(&self, records: &[&[u8]]) -> Result<()> {
        let to_record = |bytes: &&[u8]| OperationRecord {
            id: "id".to_owned(),
            vector: Some(Vector {
                dimension: bytes.len() as i32 / 4,
                vector: Bytes::copy_from_slice(bytes),
                encoding: 0,
            }),
            metadata: None,
            operation: Operation::Upsert.into(),
        };
        let request = PushLogsRequest {
            collection_id: COLLECTION.to_string(),
            records: records.iter().map(to_record).collect(),
            database_name: "default".to_owned(),
            ..Default::default()
        };
        self.runtime.block_on(self.client.clone().push_logs(request))?;
        Ok(())
    }

    fn scan(&self, visit: Visitor<'_>) -> Result<()> {
        // `PullLogs` rejects a range that extends past the end, so Chroma asks for the end first.
        let request =
            ScoutLogsRequest { collection_id: COLLECTION.to_string(), database_name: "default".to_owned() };
        let response = self.runtime.block_on(self.client.clone().scout_logs(request))?.into_inner();
        let end = response.first_uninserted_record_offset;
        for start_from_offset in (1..end).step_by(PAGE_RECORDS) {
            let request = PullLogsRequest {
                collection_id: COLLECTION.to_string(),
                start_from_offset,
                batch_size: (end - start_from_offset).min(PAGE_RECORDS as i64) as i32,
                end_timestamp: i64::MAX,
                database_name: "default".to_owned(),
            };
            let page = self.runtime.block_on(self.client.clone().pull_logs(request))?.into_inner().records;
            for entry in &page {
                let vector = entry.record.as_ref().and_then(|record| record.vector.as_ref());
                visit(&vector.context("a record has no embedding")?.vector);
            }
        }
        Ok(())
    }
}
