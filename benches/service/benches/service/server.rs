//! Runs a server as a child process, and adapts it and its clients to the harness.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stratalog_bench::engine::{Engine, EngineInfo, OpenFn, Producer, Visitor};

/// The maximum number of records per read. It exceeds the read workload, which therefore takes one request.
pub(crate) const PAGE_RECORDS: usize = 1_024;
/// The time limit for a server to start or to respond.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// How concurrent producers reach the server.
#[derive(Clone, Copy)]
pub(crate) enum Clients {
    Shared,
    PerProducer,
}

/// A blocking client for one kind of server. All clients use the same stream.
pub(crate) trait Client: Sized + Sync + 'static {
    /// Whether the server keeps its records.
    const IS_DURABLE: bool = true;

    /// Starts a server that stores its data in `dir`, and returns it with its `host:port`.
    fn start_server(dir: &Path) -> Result<(Process, String)>;

    fn connect(address: &str) -> Result<Self>;

    /// Appends an atomic batch and waits until it is durable.
    fn append(&self, records: &[&[u8]]) -> Result<()>;

    /// Reads all records, in pages of [`PAGE_RECORDS`].
    fn scan(&self, visit: Visitor<'_>) -> Result<()>;
}

pub(crate) fn engine<C: Client>(name: &'static str, clients: Clients) -> EngineInfo {
    let open: OpenFn = match clients {
        Clients::Shared => |dir, _| open::<C>(dir, 1),
        Clients::PerProducer => |dir, config| open::<C>(dir, config.producers),
    };
    EngineInfo { can_reopen: C::IS_DURABLE, ..EngineInfo::new(name, open) }
}

fn open<C: Client>(dir: &Path, clients: usize) -> Result<Box<dyn Engine>> {
    let (process, address) = C::start_server(dir)?;
    let clients = (0..clients).map(|_| C::connect(&address)).collect::<Result<_>>()?;
    Ok(Box::new(Server::<C> { clients, process }))
}

struct Server<C> {
    clients: Vec<C>,
    process: Process,
}

impl<C: Client> Engine for Server<C> {
    fn producer(&self, id: usize) -> Result<Producer<'_>> {
        let client = &self.clients[id % self.clients.len()];
        Ok(Box::new(|records| client.append(records)))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        self.clients[0].scan(visit)
    }

    fn server_pid(&self) -> Option<u32> {
        Some(self.process.0.id())
    }
}

/// A child process. Dropping it sends `SIGKILL`, so that verification sees only what survives a crash.
pub(crate) struct Process(Child);

impl Process {
    /// Starts `command` and waits until it prints `marker`. Also returns the word after the marker.
    pub(crate) fn start(command: &mut Command, dir: &Path, marker: &str) -> Result<(Process, String)> {
        let path = dir.join("server.log");
        let log = File::create(&path)?;
        let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
        let mut process = Process(child.with_context(|| format!("failed to run {command:?}"))?);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let is_running = process.0.try_wait()?.is_none();
            let output = fs::read_to_string(&path)?;
            ensure!(is_running && Instant::now() < deadline, "{command:?} did not start:\n{output}");
            let rest = output.split_once(marker).and_then(|(_, rest)| rest.split_once([' ', ',', '\n']));
            if let Some((word, _)) = rest {
                return Ok((process, word.to_owned()));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
