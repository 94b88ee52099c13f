//! Servers that a test starts for itself.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::support::{sql, until};

/// A child process that is shut down on drop.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn spawn(command: &mut Command) -> Process {
        Process(command.spawn().unwrap_or_else(|error| panic!("failed to start {command:?}: {error}")))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg(self.0.id().to_string()).status();
        let _ = self.0.wait();
    }
}

/// A PostgreSQL server whose configuration a test may change.
pub(crate) struct PrivateServer {
    pub(crate) address: String,
    _process: Process,
}

impl PrivateServer {
    pub(crate) fn start() -> PrivateServer {
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/cluster"));
        command.args(["--one", "sh", "-c", "echo $TEST_POSTGRES; exec sleep 600"]);
        let mut process = Process::spawn(command.stdout(Stdio::piped()));
        let address = BufReader::new(process.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        PrivateServer { address, _process: process }
    }

    pub(crate) fn set(&self, setting: &str, value: &str) {
        sql(&self.address, &format!("alter system set {setting} = '{value}'"));
        sql(&self.address, "select pg_reload_conf()");
        until(setting, || sql(&self.address, &format!("show {setting}")) == value);
    }
}

/// A working directory owned by the test cluster's user, since PostgreSQL and PgBouncer do not run as root.
pub(crate) struct ServerDirectory(pub(crate) TempDir);

impl ServerDirectory {
    pub(crate) fn new() -> ServerDirectory {
        let cluster = std::env::var("TEST_CLUSTER").unwrap();
        let directory = tempfile::tempdir_in(&cluster).unwrap();
        chown(&directory, Some(std::fs::metadata(cluster).unwrap().uid()), None).unwrap();
        ServerDirectory(directory)
    }

    /// Returns a command that runs in this directory as its owner.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let [bin, path] = ["TEST_POSTGRES_BIN", "PATH"].map(|name| std::env::var(name).unwrap());
        let mut command = Command::new(program);
        command.uid(self.0.path().metadata().unwrap().uid()).current_dir(&self.0);
        command.env("PATH", format!("{bin}:{path}:/usr/sbin")).stderr(Stdio::null());
        command
    }

    /// Returns the address of a server whose Unix socket is in this directory.
    pub(crate) fn address(&self) -> String {
        format!("postgres://postgres@{}:5432/postgres", self.0.path().to_str().unwrap().replace('/', "%2F"))
    }
}
