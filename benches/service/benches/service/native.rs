//! The service with its default configuration, through `stratalog-client`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{LogOffset, StreamId};
use stratalog_bench::engine::Visitor;
use stratalog_client::ClientOptions;
use stratalog_service::{Config, Server};

use crate::server::{Client, PAGE_RECORDS, Process, TIMEOUT};

/// This is a version 5 UUID, like that of a named collection, so the service does not take native appends for Chroma's.
pub(crate) const COLLECTION: StreamId = StreamId::from_u128(0x5000_8000_0000_0000_0001);

/// The client of the real service, or of the [empty](crate::empty) one.
pub(crate) struct Native<const IS_EMPTY: bool = false>(Ingest);

impl<const IS_EMPTY: bool> Client for Native<IS_EMPTY> {
    const IS_DURABLE: bool = !IS_EMPTY;

    fn start_server(dir: &Path) -> Result<(Process, String)> {
        let mut command = Command::new(std::env::current_exe()?);
        match IS_EMPTY {
            true => command.arg("--serve-empty"),
            false => command.arg("--serve").arg(dir.join("log")),
        };
        Process::start(&mut command, dir, "listening on ")
    }

    fn connect(address: &str) -> Result<Self> {
        Ok(Native(ClientOptions::new().deadline(TIMEOUT).connect(&format!("http://{address}"))?))
    }

    fn append(&self, records: &[&[u8]]) -> Result<()> {
        let to_record = |bytes: &&[u8]| {
            let floats = bytes.as_chunks().0.iter().map(|float| f32::from_le_bytes(*float));
            OperationRecord::upsert("id").embedding(floats.collect::<Vec<_>>())
        };
        self.0.submit_embeddings(COLLECTION, &records.iter().map(to_record).collect::<Vec<_>>())?;
        Ok(())
    }

    fn scan(&self, visit: Visitor<'_>) -> Result<()> {
        for offset in (1..).step_by(PAGE_RECORDS) {
            let page = self.0.collection(COLLECTION).read_page(LogOffset(offset), PAGE_RECORDS, u64::MAX)?;
            for entry in &page {
                visit(entry.record.embedding().context("a record has no embedding")?.as_bytes());
            }
            if page.len() < PAGE_RECORDS {
                break;
            }
        }
        Ok(())
    }
}

/// Serves the log in `dir` as `stratalogd` does. Cargo does not build another package's binary for a benchmark.
pub(crate) fn serve(dir: &Path) -> Result<()> {
    crate::process::configure();
    stratalog_service::install_metrics_recorder();
    let mut config = Config::default();
    dir.clone_into(&mut config.directory);
    config.listen.set_port(0);
    let ingest = Ingest::open(dir)?;
    tokio::runtime::Runtime::new()?.block_on(async {
        config.chroma_sysdb = Some(crate::sysdb::start_sysdb()?.to_string());
        let server = Server::bind(ingest, config).await.map_err(anyhow::Error::from_boxed)?;
        println!("listening on {}", server.address());
        server.run(std::future::pending()).await.map_err(anyhow::Error::from_boxed)
    })
}
