//! Storage for the log under test: a directory, or PostgreSQL if `TEST_BACKEND=postgres`.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use stratalog::Options;
use stratalog::ingest::{Ingest, IngestOptions};
use stratalog_service::Config;
use tempfile::TempDir;

/// Low enough that a test can exceed it cheaply.
const MAX_BATCH_RECORDS: u64 = 100_000;

pub(crate) fn is_postgres() -> bool {
    match std::env::var("TEST_BACKEND").as_deref() {
        Err(_) | Ok("directory") => false,
        Ok("postgres") if cfg!(feature = "postgres") => true,
        Ok(other) => panic!("TEST_BACKEND={other} is not a backend of this build"),
    }
}

/// The location of a log, which can be opened repeatedly. Clones refer to the same log.
#[derive(Clone)]
pub(crate) struct TestLog {
    parent: Arc<TempDir>,
    /// `None` for a log in a directory.
    pub(crate) schema: Option<String>,
}

impl TestLog {
    /// An empty log on the backend under test.
    pub(crate) fn new() -> Self {
        let schema = format!("test_{:x}", fastrand::u64(..));
        TestLog { schema: is_postgres().then_some(schema), ..TestLog::directory_only() }
    }

    /// An empty log in a directory, for tests of features that only directories have.
    pub(crate) fn directory_only() -> Self {
        TestLog { parent: Arc::new(tempfile::tempdir().unwrap()), schema: None }
    }

    pub(crate) fn directory(&self) -> PathBuf {
        self.parent.path().join("log")
    }

    fn url(&self) -> Option<String> {
        self.schema.as_ref().map(|schema| format!("{}?schema={schema}", postgres_url()))
    }

    pub(crate) fn open(&self) -> Ingest {
        self.open_with(Options::new())
    }

    /// Opens the log. `options` apply only to a directory.
    pub(crate) fn open_with(&self, options: Options) -> Ingest {
        #[cfg(feature = "postgres")]
        if let Some(url) = self.url() {
            let options = stratalog_postgres::PostgresOptions::new()
                .allow_single_node(true)
                .connections(8)
                .max_batch_records(MAX_BATCH_RECORDS as usize);
            return options.connect(&url).unwrap();
        }
        let options = options.max_batch_records(MAX_BATCH_RECORDS);
        IngestOptions::new().log(options).open(self.directory()).unwrap()
    }

    /// Overwrites `target` with an exact copy, identity included, as `cp -a` or a database restore does.
    pub(crate) fn copy_to(&self, target: &TestLog) {
        let status = if let Some((from, to)) = self.schema.as_ref().zip(target.schema.as_ref()) {
            // Opening the log creates its tables.
            target.open().close().unwrap();
            let tables = ["log", "collections", "batches", "cursors", "calls"];
            let copy =
                |table| format!("delete from {to}.{table}; insert into {to}.{table} table {from}.{table};");
            let psql = PathBuf::from(std::env::var("TEST_POSTGRES_BIN").unwrap_or_default()).join("psql");
            Command::new(psql).args(["-Xq", "-d", &postgres_url(), "-c", &tables.map(copy).concat()]).status()
        } else {
            if target.directory().exists() {
                std::fs::remove_dir_all(target.directory()).unwrap();
            }
            Command::new("cp").arg("-a").args([self.directory(), target.directory()]).status()
        };
        assert!(status.unwrap().success());
    }

    /// Points a service's configuration at this log.
    pub(crate) fn configure(&self, config: &mut Config) {
        config.directory = self.directory();
        config.backend = self.url().map(Into::into);
    }

    /// The arguments that make `stratalogd` serve this log.
    pub(crate) fn arguments(&self) -> Vec<String> {
        match self.url() {
            Some(url) => vec!["--backend".into(), url, "--allow-single-node".into()],
            None => vec!["--dir".into(), self.directory().display().to_string()],
        }
    }
}

fn postgres_url() -> String {
    let Ok(url) = std::env::var("TEST_POSTGRES") else {
        panic!("TEST_POSTGRES is not set; run the tests under `src/postgres/cluster --one`");
    };
    url
}
