//! A service that runs, and requests to it.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};

use stratalog::ingest::Ingest;
use stratalog_service::chroma::log_service_client::LogServiceClient;
use stratalog_service::chroma::*;
use stratalog_service::{Config, Server};
use tokio::sync::oneshot;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::backend::TestLog;

pub(crate) type Client = LogServiceClient<Channel>;

pub(crate) struct Running {
    pub(crate) client: Client,
    pub(crate) address: std::net::SocketAddr,
    pub(crate) status: Option<std::net::SocketAddr>,
    pub(crate) ingest: Ingest,
    /// Keeps the temporary directory alive.
    _log: Option<TestLog>,
    stop: oneshot::Sender<()>,
    ended: tokio::task::JoinHandle<Result<(), String>>,
}

impl Running {
    /// Serves an empty log on the backend under test.
    pub(crate) async fn with(change: impl FnOnce(&mut Config)) -> Running {
        Running::on(&TestLog::new(), change).await
    }

    /// Opens `log` and serves it.
    pub(crate) async fn on(log: &TestLog, change: impl FnOnce(&mut Config)) -> Running {
        let mut config = Running::config();
        log.configure(&mut config);
        change(&mut config);
        Running::start(log.open(), config, Some(log.clone())).await
    }

    /// Serves `ingest`, regardless of the backend under test.
    pub(crate) async fn over(ingest: Ingest, change: impl FnOnce(&mut Config)) -> Running {
        let mut config = Running::config();
        change(&mut config);
        Running::start(ingest, config, None).await
    }

    fn config() -> Config {
        let mut config = Config::default();
        config.listen.set_port(0);
        config.drain_ms = 0;
        config
    }

    async fn start(ingest: Ingest, config: Config, log: Option<TestLog>) -> Running {
        let server = Server::bind(ingest.clone(), config).await.unwrap();
        let (address, status) = (server.address(), server.status_address());
        let (stop, stopped) = oneshot::channel();
        let ended = tokio::spawn(async move {
            let stopped = async move { drop(stopped.await) };
            server.run(stopped).await.map_err(|error| error.to_string())
        });
        // Connects with the first call.
        let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect_lazy();
        let client = LogServiceClient::new(channel);
        let client = client.max_decoding_message_size(usize::MAX).max_encoding_message_size(usize::MAX);
        Running { client, address, status, ingest, _log: log, stop, ended }
    }

    /// Ends it as SIGTERM does.
    pub(crate) async fn end(self) {
        drop(self.stop);
        self.ended.await.unwrap().unwrap();
    }

    /// Waits until it ends by itself, and returns why.
    pub(crate) async fn failed(self) -> String {
        let _running = self.stop;
        self.ended.await.unwrap().unwrap_err()
    }

    pub(crate) async fn push(&mut self, id: &str, count: u64) -> Result<PushLogsResponse, Status> {
        let records = (0..count).map(record).collect();
        let request = PushLogsRequest { records, ..push(id) };
        Ok(self.client.push_logs(request).await?.into_inner())
    }

    pub(crate) async fn pull(&mut self, id: &str, start: i64, size: i32) -> Result<Vec<LogRecord>, Status> {
        let request = PullLogsRequest {
            collection_id: id.into(),
            start_from_offset: start,
            batch_size: size,
            end_timestamp: i64::MAX,
            database_name: "default".into(),
        };
        Ok(self.client.pull_logs(request).await?.into_inner().records)
    }

    /// The next log_offset, and the first that is not compacted.
    pub(crate) async fn scout(&mut self, id: &str) -> (i64, i64) {
        let request = ScoutLogsRequest { collection_id: id.into(), database_name: "default".into() };
        let found = self.client.scout_logs(request).await.unwrap().into_inner();
        assert!(!found.is_sealed);
        (found.first_uninserted_record_offset, found.first_uncompacted_record_offset)
    }

    pub(crate) async fn update(&mut self, id: &str, log_offset: i64) -> Result<(), Status> {
        self.client.update_collection_log_offset(place(id, log_offset)).await.map(drop)
    }

    pub(crate) async fn rollback(&mut self, id: &str, log_offset: i64) -> Result<(), Status> {
        self.client.rollback_collection_log_offset(place(id, log_offset)).await.map(drop)
    }

    /// Collections to compact, each with its first log_offset.
    pub(crate) async fn dirty(&mut self, min_compaction_size: u64) -> Vec<(String, i64)> {
        let request = GetAllCollectionInfoToCompactRequest { min_compaction_size };
        let found = self.client.get_all_collection_info_to_compact(request).await.unwrap().into_inner();
        found.all_collection_info.into_iter().map(|one| (one.collection_id, one.first_log_offset)).collect()
    }
}

/// Runs a test with a runtime of its own.
pub(crate) fn run(test: impl Future<Output = ()>) {
    let test: Pin<Box<dyn Future<Output = ()> + '_>> = Box::pin(test);
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(test);
}

/// The id of a collection that no other test has.
pub(crate) fn new_id() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    format!("c0110000-0000-4000-8000-{:012x}", NEXT.fetch_add(1, Ordering::Relaxed))
}

pub(crate) fn push(id: &str) -> PushLogsRequest {
    PushLogsRequest { collection_id: id.into(), database_name: "default".into(), ..Default::default() }
}

fn place(id: &str, log_offset: i64) -> UpdateCollectionLogOffsetRequest {
    UpdateCollectionLogOffsetRequest { collection_id: id.into(), log_offset, database_name: "default".into() }
}

pub(crate) fn record(n: u64) -> OperationRecord {
    OperationRecord {
        id: format!("id {n}"),
        vector: Some(Vector { dimension: 2, vector: vec![n as u8; 8].into(), encoding: 0 }),
        metadata: None,
        operation: Operation::Upsert.into(),
    }
}

/// The status has this code, and its text and metadata say this.
#[track_caller]
pub(crate) fn refused<T: std::fmt::Debug>(outcome: Result<T, Status>, code: Code, said: &str) {
    let status = outcome.unwrap_err();
    let all = format!("{} {:?}", status.message(), status.metadata());
    assert!(status.code() == code && all.contains(said), "expected {code:?} and {said:?}, found {status:?}");
}
