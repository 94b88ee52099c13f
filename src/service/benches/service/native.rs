//! `stratalogd` with its default configuration, through `stratalog-client`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use stratalog::ingest::{Ingest, OperationRecord, Producer as _};
use stratalog::{LogOffset, StreamId};
use stratalog_bench::engine::Visitor;
use stratalog_client::ClientOptions;

use crate::server::{Client, PAGE_RECORDS, Process, TIMEOUT};

pub(crate) const COLLECTION: StreamId = StreamId::from_u128(1);

pub(crate) struct Native(Ingest);

impl Client for Native {
    fn start_server(dir: &Path) -> Result<(Process, String)> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_stratalogd"));
        command.args(["--listen", "127.0.0.1:0", "--dir"]).arg(dir.join("log"));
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
