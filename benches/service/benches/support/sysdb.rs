//! A stand-in for Chroma's system database.

use std::io;
use std::net::SocketAddr;

use stratalog_proto::chroma::sys_db_server::{SysDb, SysDbServer};
use stratalog_proto::chroma::*;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

/// Knows every collection, and has compacted none.
struct EmptySysDb;

#[tonic::async_trait]
impl SysDb for EmptySysDb {
    async fn get_collections(
        &self,
        request: Request<GetCollectionsRequest>,
    ) -> Result<Response<GetCollectionsResponse>, Status> {
        let ids = request.into_inner().ids_filter.unwrap_or_default().ids.into_iter();
        let collections = ids.map(|id| Collection { id, ..Collection::default() }).collect();
        Ok(Response::new(GetCollectionsResponse { collections }))
    }

    async fn flush_collection_compaction(
        &self,
        _: Request<FlushCollectionCompactionRequest>,
    ) -> Result<Response<FlushCollectionCompactionResponse>, Status> {
        Ok(Response::new(FlushCollectionCompactionResponse {}))
    }
}

pub(crate) fn start_sysdb() -> io::Result<SocketAddr> {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into())?.with_nodelay(Some(true));
    let address = incoming.local_addr()?;
    tokio::spawn(Server::builder().serve_with_incoming(SysDbServer::new(EmptySysDb), incoming));
    Ok(address)
}
