//! Stand-ins for Chroma's system database and compactor.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use stratalog_service::Config;
use stratalog_service::chroma::log_service_client::LogServiceClient;
use stratalog_service::chroma::sys_db_server::{SysDb, SysDbServer};
use stratalog_service::chroma::*;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status};

use crate::support::{new_id, offset_request, parse_id};

const MAX_FAILURES: i32 = 5;

pub(crate) type Client = LogServiceClient<Channel>;

/// What Chroma stores about a collection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stored {
    pub(crate) position: i64,
    pub(crate) failures: i32,
    /// The IDs of the compacted records, in order.
    pub(crate) records: Vec<String>,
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
}

#[derive(Clone)]
pub(crate) struct Chroma {
    address: SocketAddr,
    pub(crate) collections: Arc<Mutex<BTreeMap<String, Stored>>>,
    pub(crate) fault: Arc<Mutex<Fault>>,
}

#[tonic::async_trait]
impl SysDb for Chroma {
    async fn get_collections(
        &self,
        request: Request<GetCollectionsRequest>,
    ) -> Result<Response<GetCollectionsResponse>, Status> {
        let (request, fault) = (request.into_inner(), self.fault.lock().clone());
        let ids = request.ids_filter.unwrap().ids;
        assert!(!ids.is_empty() && request.include_soft_deleted == Some(true));
        let find = |id: String| {
            let (log_position, compaction_failure_count) =
                self.collections.lock().get(&id).map(|stored| (stored.position, stored.failures))?;
            Some(Collection { id, log_position, compaction_failure_count })
        };
        let collections = match fault {
            Fault::LargeSchemas if ids.len() > 1 => {
                vec![Collection { id: "x".repeat(17 << 20), ..Default::default() }]
            }
            Fault::None | Fault::LargeSchemas => ids.into_iter().filter_map(find).collect(),
            Fault::Down => return Err(Status::unavailable("down")),
            Fault::Silent => std::future::pending().await,
            Fault::Reply(collections) => collections,
        };
        Ok(Response::new(GetCollectionsResponse { collections }))
    }
}

impl Chroma {
    pub(crate) fn start() -> Chroma {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap().with_nodelay(Some(true));
        let address = incoming.local_addr().unwrap();
        let chroma = Chroma { address, collections: Arc::default(), fault: Arc::default() };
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
        let (mut stored, database_name) = (self.get(id), "default".to_owned());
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
        let position = stored.position;
        self.collections.lock().insert(id.into(), Stored { failures: 0, ..stored });
        log.update_collection_log_offset(offset_request(id, position)).await.map(drop)
    }
}

/// Returns the index of the member, out of `count`, that is responsible for a collection.
pub(crate) fn assign(id: &str, count: usize) -> usize {
    (u128::from_be_bytes(*parse_id(id).as_bytes()) % count as u128) as usize
}
