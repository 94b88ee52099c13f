//! A cluster of three openraft processes on the example's log store. It replicates a list of strings, and
//! must keep each acknowledged one at its position while the nodes are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use std::{env, fs, thread};

use futures_util::{Stream, TryStreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf};
use openraft::{
    BasicNode, Config, EntryPayload, Raft, RaftNetworkFactory, RaftNetworkV2, RaftSnapshotBuilder, Snapshot,
    SnapshotPolicy, StoredMembership,
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{json, to_vec};
use stratalog::storage::DiskStorage;
use testkit::wait_until;
use testkit::wrapped::{Hooks, WrappedStorage};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::crashes::{self, Result};
use crate::examples::raft_log::{self, LogStore};

// A write's response is its position in the list.
openraft::declare_raft_types!(pub(crate) Types: R = usize);

const NODES: [u64; 3] = [0, 1, 2];

#[test]
fn loses_no_committed_entry() {
    if let Ok(argument) = env::var("CHILD") {
        let (directory, id): (PathBuf, u64) = serde_json::from_str(&argument).unwrap();
        return run_node(&directory, id);
    }
    let directory = tempfile::tempdir().unwrap();
    let mut rng = crashes::seeded_rng();
    let clients = Arc::new(Clients { directory: directory.path().into(), ..Clients::default() });
    let mut cluster = Cluster { directory: directory.path().into(), nodes: BTreeMap::new() };
    for client in 0..4 {
        let clients = Arc::downgrade(&clients);
        thread::spawn(move || (0..).map_while(|n| clients.upgrade().map(|c| c.write(client, n))).count());
    }

    for round in 0..10 * crashes::rounds() {
        cluster.start_missing();
        let start = clients.acknowledged.lock().len();
        let wait_for =
            |writes| wait_until("writes commit", || clients.acknowledged.lock().len() >= start + writes);
        clients.target.store(start + 100, Ordering::SeqCst);
        wait_for(rng.usize(5..30));
        let leader = clients.leader.load(Ordering::SeqCst) as u64;
        let followers = NODES.into_iter().filter(|id| *id != leader);
        // Check every round, because a later snapshot could hide a node's error.
        NODES.into_iter().for_each(|id| drop(clients.checked_list(id)));
        let freeze = Duration::from_millis(rng.u64(..60));
        match round % 5 {
            0 => cluster.kill(freeze, NODES),
            // The others go on, and purge entries that this node lacks, so that it needs a snapshot.
            1 => {
                cluster.kill(freeze, [rng.u64(..3)]);
                wait_for(100);
            }
            // The leader appends entries that cannot commit, and has to truncate them when it returns.
            2 => {
                cluster.kill(freeze, followers.clone());
                cluster.kill(freeze, [leader]);
                followers.for_each(|id| cluster.start(id));
                let acknowledged = clients.acknowledged.lock().len();
                clients.target.store(acknowledged + 10, Ordering::SeqCst);
                wait_for(acknowledged + 10 - start);
            }
            // The leader returns before the others miss it, without some entries that it has sent them.
            3 => cluster.kill(freeze, [leader]),
            _ => cluster.kill(freeze, NODES.into_iter().filter(|_| rng.bool())),
        }
    }

    cluster.start_missing();
    let target = clients.acknowledged.lock().len() + 10;
    clients.target.store(target, Ordering::SeqCst);
    wait_until("the last writes commit", || clients.acknowledged.lock().len() >= target);
    let acknowledged = clients.acknowledged.lock().clone();
    let length = acknowledged.iter().map(|(position, _)| position + 1).max().unwrap();
    let lists = NODES.map(|id| {
        let mut list = Vec::new();
        wait_until("the node catches up", || {
            list = clients.checked_list(id);
            list.len() >= length
        });
        list.truncate(length);
        list
    });
    assert!(lists.iter().all(|list| *list == lists[0]), "the nodes have diverged");
    assert_eq!(lists[0].iter().collect::<BTreeSet<_>>().len(), length, "a write was applied twice");
    cluster.kill(Duration::ZERO, NODES);
    println!("{} writes were acknowledged", acknowledged.len());
}

/// The running nodes. Each exits when its standard input is closed, so none outlives the test.
struct Cluster {
    directory: PathBuf,
    nodes: BTreeMap<u64, Child>,
}

impl Cluster {
    fn start(&mut self, id: u64) {
        let mut command = crashes::child("cluster::loses_no_committed_entry", &json!([self.directory, id]));
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        self.nodes.entry(id).or_insert_with(|| command.spawn().unwrap());
    }

    fn start_missing(&mut self) {
        NODES.into_iter().for_each(|id| self.start(id));
    }

    /// A kill loses only what has not reached the kernel, so the nodes' disks freeze for `freeze` before it.
    fn kill(&mut self, freeze: Duration, ids: impl IntoIterator<Item = u64>) {
        let mut nodes: Vec<_> = ids.into_iter().map(|id| self.nodes.remove(&id).unwrap()).collect();
        for node in &mut nodes {
            node.stdin.as_mut().unwrap().write_all(b"f").expect("a node had failed");
        }
        thread::sleep(freeze);
        nodes.iter_mut().for_each(|node| node.kill().unwrap());
        for mut node in nodes {
            assert_eq!(node.wait().unwrap().signal(), Some(9), "a node had failed");
        }
    }
}

#[derive(Default)]
struct Clients {
    directory: PathBuf,
    /// The position and value of each acknowledged write.
    acknowledged: Mutex<Vec<(usize, String)>>,
    /// The clients pause after this many acknowledgements.
    target: AtomicUsize,
    /// The node that acknowledged the last write.
    leader: AtomicUsize,
}

impl Clients {
    /// Returns what a node has applied so far, which must agree with the acknowledgements.
    fn checked_list(&self, id: u64) -> Vec<String> {
        let list: Vec<String> = ask(&self.directory, id, &Request::List).unwrap_or_default();
        for (position, value) in self.acknowledged.lock().iter() {
            let found = list.get(*position).unwrap_or(value);
            assert_eq!(found, value, "node {id} has lost the write at position {position}");
        }
        list
    }

    /// Sends a value that is never sent again, since a failed write may still commit.
    fn write(&self, client: usize, n: usize) {
        let value = format!("{client}/{n}");
        if self.acknowledged.lock().len() < self.target.load(Ordering::SeqCst) {
            let node = if n.is_multiple_of(2) { self.leader.load(Ordering::SeqCst) } else { n % 3 };
            if let Ok(position) = ask(&self.directory, node as u64, &Request::Write(value.clone())) {
                self.leader.store(node, Ordering::SeqCst);
                return self.acknowledged.lock().push((position, value));
            }
        }
        thread::sleep(Duration::from_millis(5));
    }
}

/// Each request has a connection of its own, which the node closes without a response if it fails.
#[derive(Serialize, Deserialize)]
enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    Snapshot(VoteOf<Types>, SnapshotMetaOf<Types>, Vec<String>),
    Write(String),
    List,
}

fn socket(directory: &Path, id: u64) -> PathBuf {
    directory.join(format!("{id}.socket"))
}

fn ask<T: DeserializeOwned>(directory: &Path, id: u64, request: &Request) -> io::Result<T> {
    let mut stream = std::os::unix::net::UnixStream::connect(socket(directory, id))?;
    let mut response = vec![];
    stream.write_all(&to_vec(request)?)?;
    stream.shutdown(Shutdown::Write)?;
    stream.read_to_end(&mut response)?;
    Ok(serde_json::from_slice(&response)?)
}

/// Blocks writes once the node has received a byte on its standard input.
#[derive(Clone, Default)]
struct Freeze(Arc<AtomicBool>);

impl Hooks for Freeze {
    fn before(&self, operation: &str, _file: &str) -> io::Result<()> {
        while operation == "write" && self.0.load(Ordering::SeqCst) {
            thread::park();
        }
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run_node(directory: &Path, id: u64) {
    let freeze = Freeze::default();
    testkit::spawn_with(&freeze, |freeze| {
        io::stdin().lock().bytes().for_each(|_| freeze.0.store(true, Ordering::SeqCst));
        process::exit(0)
    });
    let home = directory.join(id.to_string());
    let disk = Arc::new(DiskStorage::create(home.join("log")).unwrap());
    let log = testkit::open(&testkit::small_options(), &WrappedStorage::new(disk, freeze));
    let store = LogStore::open(log.stream("raft")).unwrap();
    let machine = StateMachine::new(&home);
    let config = Config {
        heartbeat_interval: 100,
        election_timeout_min: 300,
        election_timeout_max: 600,
        install_snapshot_timeout: 10_000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(40),
        max_in_snapshot_log_to_keep: 10,
        ..raft_log::config()
    };
    let network = Peer { directory: directory.into(), id };
    let raft =
        Raft::new(id, Arc::new(config.validate().unwrap()), network, store, machine.clone()).await.unwrap();
    if id == 0 && !raft.is_initialized().await.unwrap() {
        raft.initialize(BTreeMap::from(NODES.map(|id| (id, BasicNode::default())))).await.unwrap();
    }

    let _ = fs::remove_file(socket(directory, id));
    let listener = UnixListener::bind(socket(directory, id)).unwrap();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        // This fails once openraft has stopped because of a storage error or a violated invariant.
        raft.is_initialized().await.unwrap();
        tokio::spawn(respond(stream, raft.clone(), machine.clone()));
    }
}

async fn respond(mut stream: UnixStream, raft: Raft<Types, StateMachine>, machine: StateMachine) -> Result {
    let mut request = Vec::new();
    stream.read_to_end(&mut request).await?;
    let response = match serde_json::from_slice(&request)? {
        Request::Append(request) => to_vec(&raft.append_entries(request).await?.map_err(Refusal::from)),
        Request::Vote(request) => to_vec(&raft.vote(request).await?),
        Request::Snapshot(vote, meta, snapshot) => {
            to_vec(&raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await?)
        }
        Request::Write(value) => to_vec(&raft.client_write(value).await?.data),
        Request::List => to_vec(&machine.state.lock().1),
    };
    Ok(stream.write_all(&response?).await?)
}

/// An [`AppendError`] on the wire, for which openraft defines no format.
#[derive(Serialize, Deserialize)]
enum Refusal {
    Conflict(LogIdOf<Types>),
    HigherVote(VoteOf<Types>),
}

impl From<AppendError<Types>> for Refusal {
    fn from(error: AppendError<Types>) -> Self {
        match error {
            AppendError::Conflict { log_id, .. } => Refusal::Conflict(log_id),
            AppendError::HigherVote(vote) => Refusal::HigherVote(vote),
        }
    }
}

impl From<Refusal> for AppendError<Types> {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Conflict(log_id) => AppendError::Conflict { log_id, hint: None },
            Refusal::HigherVote(vote) => AppendError::HigherVote(vote),
        }
    }
}

#[derive(Clone)]
struct Peer {
    directory: PathBuf,
    id: u64,
}

impl Peer {
    async fn call<T: DeserializeOwned + Send + 'static>(
        &self,
        request: Request,
    ) -> Reply<T, Unreachable<Types>> {
        let Peer { directory, id } = self.clone();
        let response = tokio::task::spawn_blocking(move || ask(&directory, id, &request)).await.unwrap();
        response.map_err(|error| Unreachable::new(&error))
    }
}

type Reply<T, E = RPCError<Types>> = std::result::Result<T, E>;

impl RaftNetworkFactory<Types> for Peer {
    type Network = Peer;

    async fn new_client(&mut self, id: u64, _: &BasicNode) -> Peer {
        Peer { id, ..self.clone() }
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Vec<String>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Reply<AppendResult<Types>> {
        let result: Reply<_, Refusal> = self.call(Request::Append(request)).await?;
        Ok(result.map_err(AppendError::from))
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> Reply<VoteResponse<Types>> {
        Ok(self.call(Request::Vote(request)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: ListSnapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Reply<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.call(Request::Snapshot(vote, snapshot.meta, snapshot.snapshot)).await?)
    }
}

type ListSnapshot = SnapshotOf<Types, Vec<String>>;

/// A list in memory. Only its snapshots are stored, so later entries must be recovered from the log.
#[derive(Clone)]
pub(crate) struct StateMachine {
    path: PathBuf,
    state: Arc<Mutex<(SnapshotMetaOf<Types>, Vec<String>)>>,
}

impl StateMachine {
    pub(crate) fn new(directory: &Path) -> Self {
        StateMachine { path: directory.join("snapshot"), state: Arc::default() }
    }

    /// Stores a snapshot of the current state. Only processes crash in this test, so it needs no sync.
    fn save(&self) -> io::Result<ListSnapshot> {
        let state = self.state.lock();
        let temporary = self.path.with_extension("tmp");
        fs::write(&temporary, to_vec(&*state)?)?;
        fs::rename(&temporary, &self.path)?;
        Ok(Snapshot { meta: state.0.clone(), snapshot: state.1.clone() })
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = Vec<String>;

    async fn build_snapshot(&mut self) -> io::Result<ListSnapshot> {
        self.save()
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Vec<String>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let meta = self.state.lock().0.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let (meta, list) = &mut *self.state.lock();
            let position = list.len();
            meta.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(value) => list.push(value),
                EntryPayload::Membership(nodes) => {
                    meta.last_membership = StoredMembership::new(meta.last_log_id, nodes)
                }
            }
            if let Some(responder) = responder {
                responder.send(position);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, list: Vec<String>) -> io::Result<()> {
        *self.state.lock() = (meta.clone(), list);
        self.save().map(drop)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<ListSnapshot>> {
        if !self.path.exists() {
            return Ok(None);
        }
        let (meta, snapshot) = serde_json::from_slice(&fs::read(&self.path)?)?;
        Ok(Some(Snapshot { meta, snapshot }))
    }
}
