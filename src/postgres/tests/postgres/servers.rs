//! Private servers for tests that change server-wide state.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;
use testkit::wait_until;

use crate::support::sql;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster");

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

/// A PostgreSQL server or cluster that belongs to one test, which may reconfigure or stop it.
pub(crate) struct PrivateServer {
    pub(crate) address: String,
    /// The directory that contains PostgreSQL's programs.
    pub(crate) bin: String,
    directory: String,
    _process: Process,
}

impl PrivateServer {
    /// Starts a single node.
    pub(crate) fn start() -> PrivateServer {
        PrivateServer::with_flags(&["--one"])
    }

    /// Starts a single node that is not a copy of the shared server's template, and so has its own identifier.
    pub(crate) fn start_unrelated() -> PrivateServer {
        PrivateServer::spawn(Command::new(SCRIPT).arg("--one").env_remove("TEST_CLUSTER"))
    }

    /// Runs the `cluster` script with `flags`. The server never has a pooler in front of it.
    pub(crate) fn with_flags(flags: &[&str]) -> PrivateServer {
        PrivateServer::spawn(Command::new(SCRIPT).args(flags))
    }

    fn spawn(command: &mut Command) -> PrivateServer {
        // `cat` exits when its input closes, so the servers stop even if this process is killed.
        let script = "printenv TEST_POSTGRES TEST_POSTGRES_BIN TEST_CLUSTER; exec cat";
        if std::env::var("TEST_SERVER").is_ok_and(|server| server == "pgbouncer") {
            command.env_remove("TEST_SERVER");
        }
        command.args(["sh", "-c", script]);
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
        let [address, bin, directory] =
            [(); 3].map(|()| lines.next().expect("failed to start PostgreSQL").unwrap());
        PrivateServer { address, bin, directory, _process: process }
    }

    /// Applies an action to a node. `cluster --help` lists the actions.
    pub(crate) fn control(&self, action: &str, node: u32) {
        let script = format!("{}/node", self.directory);
        let output = Command::new(script).args([action, &node.to_string()]).output().unwrap();
        assert!(output.status.success() || action == "kill", "{action} {node}: {output:?}");
    }

    pub(crate) fn sql(&self, statement: &str) -> String {
        sql(&self.address, statement)
    }

    /// Runs a query for one statistic once all clients have left. A process reports its statistics when it exits.
    pub(crate) fn statistic(&self, query: &str) -> u64 {
        let clients = "select count(*) from pg_stat_activity where backend_type = 'client backend'";
        wait_until("the connections are closed", || self.sql(clients) == "1");
        self.sql(query).parse().unwrap()
    }

    /// Changes a setting and waits for it to take effect.
    pub(crate) fn set(&self, setting: &str, value: &str) {
        self.sql(&format!("alter system set {setting} = '{value}'"));
        self.sql("select pg_reload_conf()");
        wait_until("the setting is applied", || self.sql(&format!("show {setting}")) == value);
        if setting == "synchronous_standby_names" {
            // Commits ignore the change until the checkpointer has reloaded the configuration.
            self.sql("checkpoint");
        }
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

/// A private PgBouncer, by default in transaction mode.
pub(crate) struct PgBouncer {
    pub(crate) address: String,
    _process: Process,
    directory: ServerDirectory,
}

impl PgBouncer {
    pub(crate) fn start(server: &str, settings: &str) -> PgBouncer {
        let directory = ServerDirectory::new();
        let path = directory.0.path();
        let config = format!(
            "[pgbouncer]\nauth_type = any\nadmin_users = postgres\nunix_socket_dir = {}\nlisten_port = 5432\n\
             pool_mode = transaction\n{settings}\n%include databases.ini\n",
            path.display()
        );
        std::fs::write(path.join("pgbouncer.ini"), config).unwrap();
        PgBouncer::write_databases(&directory, server);
        let process = Process::spawn(directory.command("pgbouncer").arg("pgbouncer.ini"));
        wait_until("PgBouncer is listening", || UnixStream::connect(path.join(".s.PGSQL.5432")).is_ok());
        PgBouncer { address: directory.address(), _process: process, directory }
    }

    /// Sends later transactions to another server, without disconnecting the clients.
    pub(crate) fn redirect(&self, server: &str) {
        PgBouncer::write_databases(&self.directory, server);
        for command in ["reload", "wait_close"] {
            sql(&format!("{}?dbname=pgbouncer", self.address), command);
        }
    }

    fn write_databases(directory: &ServerDirectory, server: &str) {
        let host = sql(server, "show unix_socket_directories");
        let port = sql(server, "show port");
        let config = format!("[databases]\npostgres = host={host} port={port} user=postgres\n");
        std::fs::write(directory.0.path().join("databases.ini"), config).unwrap();
    }
}

/// Sends a signal, such as `-STOP`, to a process.
pub(crate) fn signal(signal: &str, pid: impl ToString) {
    assert!(Command::new("kill").args([signal, &pid.to_string()]).status().unwrap().success());
}
