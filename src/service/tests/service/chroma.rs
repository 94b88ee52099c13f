//! Stand-ins for Chroma's system database and compactor.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use stratalog_service::Config;
use stratalog_service::chroma::log_service_client::LogServiceClient;
use stratalog_service::chroma::sys_db_server::{SysDb, SysDbServer};
use stratalog_service::chroma::*;
use tokio::runtime::Runtime;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status};

use crate::support::{new_id, offset_request, parse_id};

const MAX_FAILURES: i32 = 5;

/// The system database of the tests that need none of their own. They can share it, because their IDs are unique.
pub(crate) static SHARED: LazyLock<Chroma> = LazyLock::new(|| {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
    let _guard = RUNTIME.enter();
    Chroma::start_permissive()
});

pub(crate) type Client = LogServiceClient<Channel>;

/// What Chroma stores about a collection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stored {
    pub(crate) position: i64,
    pub(crate) version: i32,
    pub(crate) failures: i32,
    pub(crate) is_soft_deleted: bool,
    /// The number of flushes that the service has sent, including those that failed.
    pub(crate) fences: usize,
    /// The IDs of the compacted records, in order.
    pub(crate) records: Vec<String>,
}

impl Stored {
    fn to_message(&self, id: String) -> Collection {
        Collection {
            id,
            tenant: "tenant".into(),
            database: "default".into(),
            log_position: self.position,
            version: self.version,
            total_records_post_compaction: self.records.len() as u64,
            size_bytes_post_compaction: 10 * self.records.len() as u64,
            compaction_failure_count: self.failures,
        }
    }
}

/// A compaction that has read its records, but is not registered yet.
#[derive(Clone)]
pub(crate) struct Job {
    id: String,
    result: Stored,
}

#[derive(Clone, Default)]
pub(crate) enum Fault {
    #[default]
    None,
    Down,
    Silent,
    Reply(Vec<Collection>),
    /// A reply with several collections exceeds the service's limit.
    LargeSchemas,
    /// Each call takes this long.
    Slow(Duration),
    /// Flushes fail, as they do without object storage.
    NoFlushes,
    /// The job is registered just before the service's flush.
    Overtaken(Job),
}

#[derive(Clone)]
pub(crate) struct Chroma {
    pub(crate) address: SocketAddr,
    /// If this is set, collections are registered on first use, and any report of a deletion counts as true.
    is_permissive: bool,
    pub(crate) collections: Arc<Mutex<BTreeMap<String, Stored>>>,
    pub(crate) fault: Arc<Mutex<Fault>>,
}

#[tonic::async_trait]
impl SysDb for Chroma {
    async fn get_collections(
        &self,
        request: Request<GetCollectionsRequest>,
    ) -> Result<Response<GetCollectionsResponse>, Status> {
        let request = request.into_inner();
        let fault = self.fault.lock().clone();
        let ids = request.ids_filter.unwrap().ids;
        assert!(!ids.is_empty());
        let find = |id: String| {
            let mut collections = self.collections.lock();
            // The tests of the native API use small numbers as IDs, and those are not Chroma's.
            if self.is_permissive && !id.starts_with("00000000") {
                collections.entry(id.clone()).or_default();
            }
            let is_live = |stored: &Stored| !stored.is_soft_deleted && !self.is_permissive;
            let stored = collections
                .get(&id)
                .filter(|stored| request.include_soft_deleted.unwrap() || is_live(stored));
            Some(stored?.to_message(id))
        };
        if let Fault::Slow(delay) = fault {
            tokio::time::sleep(delay).await;
        }
        let collections = match fault {
            Fault::LargeSchemas if ids.len() > 1 => {
                vec![Collection { id: "x".repeat(17 << 20), ..Default::default() }]
            }
            Fault::Down => return Err(Status::unavailable("down")),
            Fault::Silent => std::future::pending().await,
            Fault::Reply(collections) => collections,
            _ => ids.into_iter().filter_map(find).collect(),
        };
        Ok(Response::new(GetCollectionsResponse { collections }))
    }

    /// Follows Chroma's `go/pkg/sysdb/coordinator/table_catalog.go`.
    async fn flush_collection_compaction(
        &self,
        request: Request<FlushCollectionCompactionRequest>,
    ) -> Result<Response<FlushCollectionCompactionResponse>, Status> {
        let request = request.into_inner();
        let fault = self.fault.lock().clone();
        if let Fault::Slow(delay) = fault {
            tokio::time::sleep(delay).await;
        }
        if let Fault::Overtaken(job) = &fault {
            self.register(job.clone());
        }
        let mut collections = self.collections.lock();
        let stored = collections.get_mut(&request.collection_id).ok_or(Status::internal("not found"))?;
        stored.fences += 1;
        if stored.is_soft_deleted {
            return Err(Status::failed_precondition("collection soft deleted"));
        } else if matches!(fault, Fault::NoFlushes) {
            return Err(Status::internal("cannot write the version file"));
        } else if request.collection_version != stored.version {
            return Err(Status::internal("collection version stale"));
        }
        // Chroma would store these values, whatever they are.
        let current = stored.to_message(String::new());
        assert_eq!((request.tenant_id, request.log_position), (current.tenant, current.log_position));
        assert_eq!(request.total_records_post_compaction, current.total_records_post_compaction);
        assert_eq!(request.size_bytes_post_compaction, current.size_bytes_post_compaction);
        (stored.version, stored.failures) = (stored.version + 1, 0);
        Ok(Response::new(FlushCollectionCompactionResponse {}))
    }
}

impl Chroma {
    pub(crate) fn start() -> Chroma {
        Chroma::start_with(false)
    }

    pub(crate) fn start_permissive() -> Chroma {
        Chroma::start_with(true)
    }

    fn start_with(is_permissive: bool) -> Chroma {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap().with_nodelay(Some(true));
        let address = incoming.local_addr().unwrap();
        let chroma = Chroma { address, is_permissive, collections: Arc::default(), fault: Arc::default() };
        tokio::spawn(Server::builder().serve_with_incoming(SysDbServer::new(chroma.clone()), incoming));
        chroma
    }

    pub(crate) fn configure(&self, config: &mut Config) {
        config.chroma_sysdb = Some(self.address.to_string());
    }

    /// Registers a new collection.
    pub(crate) fn create(&self) -> String {
        let id = new_id();
        self.set_position(&id, 0);
        id
    }

    pub(crate) fn set_position(&self, id: &str, position: i64) {
        self.collections.lock().entry(id.to_owned()).or_default().position = position;
    }

    /// Moves a position forward, as a compaction does.
    pub(crate) fn advance(&self, id: &str, position: i64) {
        let mut collections = self.collections.lock();
        let stored = collections.entry(id.to_owned()).or_default();
        stored.position = stored.position.max(position);
    }

    pub(crate) fn get(&self, id: &str) -> Stored {
        self.collections.lock()[id].clone()
    }

    /// Runs a round of each of `compactors`, by the rules of Chroma 1.5.9's `rust/worker/src/compactor/scheduler.rs`.
    pub(crate) async fn compact(&self, members: &[Client], compactors: usize) {
        for compactor in 0..compactors {
            let mut offers = BTreeMap::new();
            for member in members {
                let request = GetAllCollectionInfoToCompactRequest { min_compaction_size: 1 };
                let Ok(reply) = member.clone().get_all_collection_info_to_compact(request).await else {
                    continue;
                };
                let infos = reply.into_inner().all_collection_info.into_iter();
                offers.extend(infos.map(|info| (info.collection_id, info.first_log_offset)));
            }
            for (id, first) in offers.into_iter().filter(|(id, _)| assign(id, compactors) == compactor) {
                let Stored { position, failures, .. } = self.get(&id);
                if failures < MAX_FAILURES
                    && first <= position + 1
                    && self.run_job(members[assign(&id, members.len())].clone(), &id).await.is_err()
                {
                    self.collections.lock().get_mut(&id).unwrap().failures += 1;
                }
            }
        }
    }

    async fn run_job(&self, mut log: Client, id: &str) -> Result<(), Status> {
        if !self.register(self.begin_job(log.clone(), id).await?) {
            return Err(Status::internal("collection version stale"));
        }
        log.update_collection_log_offset(offset_request(id, self.get(id).position)).await.map(drop)
    }

    pub(crate) async fn begin_job(&self, mut log: Client, id: &str) -> Result<Job, Status> {
        let mut stored = self.get(id);
        let database_name = "default".to_owned();
        let scout = ScoutLogsRequest { collection_id: id.into(), database_name: database_name.clone() };
        let end = log.scout_logs(scout).await?.into_inner().first_uninserted_record_offset;
        let request = PullLogsRequest {
            collection_id: id.into(),
            start_from_offset: stored.position + 1,
            batch_size: (end - 1 - stored.position).max(0) as i32,
            end_timestamp: i64::MAX,
            database_name,
        };
        for entry in log.pull_logs(request).await?.into_inner().records {
            assert_eq!(entry.log_offset, stored.position + 1);
            stored.position += 1;
            stored.records.push(entry.record.unwrap().id);
        }
        Ok(Job { id: id.into(), result: stored })
    }

    /// Stores the result of a job, unless the version has changed since it began. Returns whether it did.
    pub(crate) fn register(&self, Job { id, result }: Job) -> bool {
        let mut collections = self.collections.lock();
        let stored = collections.get_mut(&id).unwrap();
        let is_current = stored.version == result.version;
        if is_current {
            *stored = Stored { version: result.version + 1, failures: 0, fences: stored.fences, ..result };
        }
        is_current
    }
}

/// Returns the index of the member, out of `count`, that is responsible for a collection.
pub(crate) fn assign(id: &str, count: usize) -> usize {
    (u128::from_be_bytes(*parse_id(id).as_bytes()) % count as u128) as usize
}
