//! A standby that can be stopped. There is one at a time.

use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use stratalog::SeqId;
use stratalog::ingest::{Ingest, Producer, Result};
use stratalog_postgres::PostgresOptions;
use tempfile::TempDir;

use crate::support::{address, collection, record, sql, until};

static ALONE: Mutex<()> = Mutex::new(());

/// Takes part in the quorum until it is dropped.
pub(crate) struct Standby {
    receiver: Child,
    _directory: TempDir,
    _names: Changed,
    _alone: MutexGuard<'static, ()>,
}

impl Standby {
    pub(crate) fn start() -> Standby {
        let (alone, directory) = (ALONE.lock(), tempfile::tempdir().unwrap());
        let names = Changed::to("synchronous_standby_names", "ANY 1 (receiver)");
        let program = format!("{}/pg_receivewal", std::env::var("TEST_POSTGRES_BIN").unwrap());
        let target = format!("{}?application_name=receiver", address());
        let receiver = Command::new(program)
            .args(["--synchronous", "--no-loop", "-d", &target, "-D"])
            .arg(directory.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let streams =
            "select count(*) from pg_stat_replication where state = 'streaming' and sync_state = 'quorum'";
        until("a standby that streams", || sql(&address(), streams) == "1");
        Standby { receiver, _directory: directory, _names: names, _alone: alone }
    }

    fn signal(&self, signal: &str) {
        assert!(
            Command::new("kill").args([signal, &self.receiver.id().to_string()]).status().unwrap().success()
        );
    }

    /// From now on no commit is complete.
    pub(crate) fn freeze(&self) {
        self.signal("-STOP");
    }

    /// Submits a first record, stops, and lets another thread submit a second one, of which the outcome comes later.
    pub(crate) fn freeze_amid_submit(&self, ingest: &Ingest) -> mpsc::Receiver<Result<SeqId>> {
        ingest.submit_embedding(collection(1), &record("before")).unwrap();
        self.freeze();
        let ((tell, told), ingest) = (mpsc::channel(), ingest.clone());
        thread::spawn(move || tell.send(ingest.submit_embedding(collection(1), &record("a"))).unwrap());
        told
    }

    pub(crate) fn disconnect(&self) {
        self.signal("-KILL");
        until("no standby", || sql(&address(), "select count(*) from pg_stat_replication") == "0");
    }

    pub(crate) fn thaw(&self) {
        self.signal("-CONT");
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        let _ = self.receiver.kill();
        let _ = self.receiver.wait();
        // Those that still wait would hold their locks for ever.
        sql(
            &address(),
            "select pg_terminate_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'",
        );
    }
}

/// Changes a setting of the server until it is dropped. Only for a test that has the standby: others don't run then.
pub(crate) struct Changed {
    setting: &'static str,
    previous: String,
}

impl Changed {
    pub(crate) fn to(setting: &'static str, value: &str) -> Changed {
        let changed = Changed { setting, previous: sql(&address(), &format!("show {setting}")) };
        changed.set(value);
        changed
    }

    fn set(&self, value: &str) {
        sql(&address(), &format!("alter system set {} = '{value}'", self.setting));
        sql(&address(), "select pg_reload_conf()");
        until("the setting", || sql(&address(), &format!("show {}", self.setting)) == value);
    }
}

impl Drop for Changed {
    fn drop(&mut self) {
        self.set(&self.previous);
    }
}

/// A log that waits for standbys.
pub(crate) fn open(schema: &str) -> Ingest {
    let options = PostgresOptions::new().schema(schema).connections(8).deadline(Duration::from_secs(60));
    options.connect(&address()).unwrap()
}

/// Cancels a commit that waits for the standby. The server reports success, with a warning, and shows what it wrote.
pub(crate) fn cancel_commit(of: &str) {
    let waiting = format!(
        "select count(pg_cancel_backend(pid)) from pg_stat_activity where wait_event = 'SyncRep' and query like '%{of}%'"
    );
    until("a commit that waits", || sql(&address(), &waiting) != "0");
}
