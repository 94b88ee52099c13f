//! A log store for [openraft](https://docs.rs/openraft) 0.10.
//!
//! A Raft follower must sometimes discard the end of its log, but a stream only grows. So the stream holds
//! the *changes* to the Raft log, and a truncation is just another record. Replaying the changes yields a map
//! from Raft indexes to log offsets. The vote is an attribute of the stream.
//!
//! Pass a [`LogStore`] and [`config`] to `openraft::Raft::new`, as `tests/examples/src/cluster.rs` does for a
//! cluster of three processes. Many Raft groups can share one log, and its syncs, by using a stream each.
//!
//! ```sh
//! cargo run -p stratalog-examples --features raft --bin raft_log
//! ```

use std::collections::BTreeMap;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft::testing::{blank_ent, log_id};
use openraft::type_config::alias::{LogIdOf, VoteOf};
use openraft::{Config, LogIdOptionExt, RaftTypeConfig};
use serde::{Deserialize, Serialize};
use stratalog::{Batch, Bytes, Condition, Log, LogOffset, Stream};
use tokio::sync::RwLock;
use tokio::task::spawn_blocking;

openraft::declare_raft_types!(Types);

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    let log = Log::open(directory.path())?;
    let mut store = LogStore::<Types>::open(log.stream("raft"))?;

    // Node 1 sends five entries in term 1. Node 2 wins term 2, and replaces the last three.
    store.blocking_append((0..5).map(|index| blank_ent::<Types>(1, 1, index))).await?;
    store.truncate_after(Some(log_id::<Types>(1, 1, 1))).await?;
    store.blocking_append([blank_ent::<Types>(2, 2, 2)]).await?;
    log.close()?;

    let mut store = LogStore::<Types>::open(Log::open(directory.path())?.stream("raft"))?;
    for entry in store.try_get_log_entries(..).await? {
        println!("{entry}");
    }
    Ok(())
}

/// Returns the base of a node's configuration.
pub fn config() -> Config {
    // A leader replicates entries before it has synced them. If it crashed and resumed its term, it could
    // reuse their IDs for other entries. openraft 0.10.2 starts a new term, but prereleases need this.
    Config { enable_leader_restore: Some(false), ..Config::default() }
}

/// One record of the stream.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
enum Change<C: RaftTypeConfig> {
    Append(C::Entry),
    TruncateAfter(Option<LogIdOf<C>>),
    Purge(LogIdOf<C>),
    Commit(Option<LogIdOf<C>>),
}

/// The result of applying the changes in order.
#[derive(Default)]
struct State<C: RaftTypeConfig> {
    /// The ID and log offset of each entry, by Raft index.
    entries: BTreeMap<u64, (LogIdOf<C>, LogOffset)>,
    purged: Option<LogIdOf<C>>,
    committed: Option<LogIdOf<C>>,
    /// The offset of the last change, which may still be in flight.
    last: LogOffset,
    /// The records in flight. openraft reads entries before they are synced, which the log does not allow.
    unsynced: BTreeMap<LogOffset, Bytes>,
}

impl<C: RaftTypeConfig> State<C> {
    fn apply(&mut self, offset: LogOffset, change: Change<C>) {
        match change {
            Change::Append(entry) => drop(self.entries.insert(entry.index(), (entry.log_id(), offset))),
            Change::TruncateAfter(last) => drop(self.entries.split_off(&last.next_index())),
            Change::Purge(last) => {
                self.entries = self.entries.split_off(&(last.index() + 1));
                self.purged = Some(last);
            }
            Change::Commit(last) => self.committed = last,
        }
        self.last = offset;
    }
}

/// The log and vote of one Raft node. Clones share the same state, and serve as openraft's readers.
#[derive(Clone)]
pub struct LogStore<C: RaftTypeConfig> {
    stream: Stream,
    state: Arc<RwLock<State<C>>>,
}

impl<C: RaftTypeConfig> LogStore<C> {
    /// Recovers the store by replaying the stream. This blocks, like opening the log.
    pub fn open(stream: Stream) -> io::Result<Self> {
        let mut state = State::<C>::default();
        for record in stream.read(..)? {
            let record = record?;
            state.apply(record.log_offset, serde_json::from_slice(&record.payload)?);
        }
        Ok(LogStore { stream, state: Arc::new(RwLock::new(state)) })
    }

    /// Queues the changes as one batch and shows them to readers. Returns a future that waits until they are
    /// durable. The log commits batches in order, so a crash can lose only the most recent ones.
    async fn submit(
        &self,
        changes: Vec<Change<C>>,
    ) -> io::Result<impl Future<Output = io::Result<()>> + use<C>> {
        let encode = |change| serde_json::to_vec(change).map(Bytes::from);
        let records = changes.iter().map(encode).collect::<Result<Vec<_>, _>>()?;

        let mut state = self.state.write().await;
        // If an earlier batch has failed, this condition rejects the later ones, which would leave a hole.
        let batch = Batch::from_iter(&records).condition(Condition::NextOffset(state.last.next()));
        // The call fixes the batch's place in the log, however late its future is awaited.
        let pending = self.stream.append_async(batch);
        for (change, record) in changes.into_iter().zip(records) {
            let offset = state.last.next();
            state.apply(offset, change);
            state.unsynced.insert(offset, record);
        }

        let LogStore { stream, state } = self.clone();
        Ok(async move {
            let appended = pending.await?;
            // In a buffered mode, a committed batch is not durable yet.
            if appended.last_seq_id() > Some(stream.log().durable()) {
                stream.log().sync_async().await?;
            }
            let mut state = state.write().await;
            appended.log_offsets().for_each(|offset| drop(state.unsynced.remove(&offset)));
            Ok(())
        })
    }
}

impl<C: RaftTypeConfig> RaftLogReader<C> for LogStore<C> {
    async fn try_get_log_entries<R: RangeBounds<u64>>(&mut self, range: R) -> io::Result<Vec<C::Entry>> {
        // The lock keeps a purge from removing the records while we read them.
        let stream = self.stream.clone();
        let state = Arc::clone(&self.state).read_owned().await;
        let entries = state.entries.range((range.start_bound(), Bound::Unbounded));
        let offsets: Vec<_> =
            entries.take_while(|(index, _)| range.contains(index)).map(|(_, e)| e.1).collect();
        let read = move |offset| {
            let payload = match state.unsynced.get(&offset) {
                Some(payload) => payload.clone(),
                None => stream.record(offset)?.ok_or(io::ErrorKind::NotFound)?.payload,
            };
            match serde_json::from_slice::<Change<C>>(&payload)? {
                Change::Append(entry) => Ok(entry),
                _ => Err(io::Error::other(format!("record {offset} is not a Raft entry"))),
            }
        };
        // Old entries may have to come from the disk.
        spawn_blocking(move || offsets.into_iter().map(read).collect()).await?
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        Ok(self.stream.attribute("vote").map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
    }
}

impl<C: RaftTypeConfig> RaftLogStorage<C> for LogStore<C> {
    type LogReader = Self;

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let state = self.state.read().await;
        let last = state.entries.last_key_value().map(|(_, (id, _))| id);
        let last_log_id = last.or(state.purged.as_ref()).cloned();
        Ok(LogState { last_purged_log_id: state.purged.clone(), last_log_id })
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        // An attribute is durable in every mode, and no purge removes it.
        Ok(self.stream.set_attribute_async("vote", serde_json::to_vec(vote)?).await?)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = C::Entry> + Send,
    {
        // Returning before the sync lets openraft replicate these entries, and append more, in the meantime.
        let durable = self.submit(entries.into_iter().map(Change::Append).collect()).await?;
        tokio::spawn(async move { callback.io_completed(durable.await) });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> io::Result<()> {
        self.submit(vec![Change::TruncateAfter(last)]).await?.await
    }

    async fn purge(&mut self, last: LogIdOf<C>) -> io::Result<()> {
        self.submit(vec![Change::Purge(last)]).await?.await?;
        // A replay needs the first remaining entry and all later changes, which include this purge.
        let state = self.state.read().await;
        let first_needed = state.entries.first_key_value().map_or(state.last, |(_, (_, offset))| *offset);
        drop(state);
        let stream = self.stream.clone();
        spawn_blocking(move || stream.purge(stream.seq_id_at(first_needed.previous())?.unwrap_or_default()))
            .await??;
        Ok(())
    }

    async fn save_committed(&mut self, last: Option<LogIdOf<C>>) -> io::Result<()> {
        // This only shortens recovery, so nobody waits for it. If it fails, so does the next change.
        tokio::spawn(self.submit(vec![Change::Commit(last)]).await?);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        Ok(self.state.read().await.committed.clone())
    }
}
