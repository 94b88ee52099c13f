//! The Raft log store must pass openraft's test suite, and keep whatever it has reported as flushed.

use std::collections::VecDeque;
use std::process::Command;
use std::sync::Arc;

use fastrand::Rng;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::{blank_ent, log_id};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::{EntryPayload, LogIdOptionExt, StorageError, Vote};
use stratalog::storage::MemoryStorage;
use stratalog::{Log, Options};
use tempfile::TempDir;
use testkit::faults::FaultyStorage;

use crate::cluster::{StateMachine, Types};
use crate::crashes::{self, Result, Session};
use crate::examples::raft_log::LogStore;

struct Builder;

impl StoreBuilder<Types, LogStore<Types>, StateMachine, TempDir> for Builder {
    async fn build(
        &self,
    ) -> std::result::Result<(TempDir, LogStore<Types>, StateMachine), StorageError<Types>> {
        let directory = tempfile::tempdir().unwrap();
        let log = Log::open(directory.path().join("log")).unwrap();
        let machine = StateMachine::new(directory.path());
        Ok((directory, LogStore::open(log.stream("raft")).unwrap(), machine))
    }
}

#[tokio::test]
async fn passes_the_openraft_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[test]
fn survives_power_cuts() {
    crashes::power_cuts(workload);
}

#[test]
fn survives_kills() {
    crashes::kills("raft::survives_kills", workload);
}

#[test]
fn program_recovers_the_truncated_log() {
    let output = Command::new(env!("CARGO_BIN_EXE_raft_log")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "T1-N1.0:blank\nT1-N1.1:blank\nT2-N2.2:blank\n");
}

#[tokio::test]
async fn failed_append_leaves_no_hole() {
    let storage = FaultyStorage::default();
    let log = testkit::open(&testkit::quiet_options(), &storage);
    let mut store = LogStore::<Types>::open(log.stream("raft")).unwrap();
    store.blocking_append([blank_ent::<Types>(1, 1, 0)]).await.unwrap();
    storage.hooks.fail("write", std::io::ErrorKind::StorageFull);
    store.blocking_append([blank_ent::<Types>(1, 1, 1)]).await.unwrap_err();
    storage.hooks.heal();
    store.blocking_append([blank_ent::<Types>(1, 1, 2)]).await.unwrap_err();
    assert_eq!(log.stream("raft").read(..).unwrap().count(), 1);
}

#[tokio::test]
async fn purge_removes_records() {
    let stream = Options::new().open_storage(Arc::new(MemoryStorage::new())).unwrap().stream("raft");
    let mut store = LogStore::<Types>::open(stream.clone()).unwrap();
    store.blocking_append((0..10).map(|index| blank_ent::<Types>(1, 1, index))).await.unwrap();
    store.purge(log_id::<Types>(1, 1, 7)).await.unwrap();
    assert_eq!(stream.read(..).unwrap().count(), 3, "two entries and the purge must remain");
}

/// Everything that openraft can read from a store.
#[derive(Debug, Default, PartialEq)]
struct Model {
    vote: Option<VoteOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    /// At least `purged`, because only committed entries are purged.
    committed: Option<LogIdOf<Types>>,
    entries: Vec<EntryOf<Types>>,
}

enum Step {
    Append(Vec<EntryOf<Types>>),
    TruncateAfter(Option<LogIdOf<Types>>),
    Purge(LogIdOf<Types>),
    Commit(Option<LogIdOf<Types>>),
    Vote(VoteOf<Types>),
}

impl Model {
    fn last(&self) -> Option<LogIdOf<Types>> {
        self.entries.last().map(RaftEntry::log_id).or(self.purged)
    }

    /// Applies a random step that Raft allows, and returns it. The step's number serves as the term.
    fn advance(&mut self, term: u64, mut rng: Rng) -> Step {
        let uncommitted = self.entries.iter().map(RaftEntry::log_id).filter(|id| Some(*id) > self.committed);
        let point = rng.choice(uncommitted.map(Some).chain([self.committed]).collect::<Vec<_>>()).unwrap();
        let next = self.last().next_index();
        match (rng.u8(..12), self.committed) {
            (0 | 1, _) => {
                self.entries.retain(|entry| Some(entry.log_id) <= point);
                Step::TruncateAfter(point)
            }
            (2 | 3, _) => {
                self.committed = point;
                Step::Commit(point)
            }
            (4 | 5, Some(committed)) => {
                // Installing a snapshot purges beyond the end of the log.
                let last = if rng.u8(..4) == 0 { log_id::<Types>(term, 1, next + 3) } else { committed };
                self.entries.retain(|entry| entry.log_id > last);
                (self.purged, self.committed) = (Some(last), Some(last));
                Step::Purge(last)
            }
            (6, _) => Step::Vote(*self.vote.insert(Vote::new(term, rng.u64(..3)))),
            _ => {
                let entries = (next..next + rng.u64(..5)).map(|index| {
                    let payload = EntryPayload::Normal(format!("{term} ").repeat(rng.usize(..300)));
                    EntryOf::<Types>::new(log_id::<Types>(term, 1, index), payload)
                });
                let entries: Vec<_> = entries.collect();
                self.entries.extend(entries.clone());
                Step::Append(entries)
            }
        }
    }

    async fn read(store: &mut LogStore<Types>) -> Result<Model> {
        let state = store.get_log_state().await?;
        let model = Model {
            vote: store.read_vote().await?,
            purged: state.last_purged_log_id,
            committed: store.read_committed().await?.max(state.last_purged_log_id),
            entries: store.try_get_log_entries(..).await?,
        };
        assert_eq!(state.last_log_id, model.last());
        Ok(model)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn workload(session: &mut Session<'_>) -> Result {
    let mut store = LogStore::open(session.log.stream("raft"))?;
    let found = Model::read(&mut store).await?;
    let mut model = Model::default();
    let mut recovered = 0;
    while recovered < session.floor || model != found {
        recovered += 1;
        assert!(recovered < session.floor + 1_000, "no prefix of at least {} steps matches", session.floor);
        model.advance(recovered, session.rng(recovered));
    }
    // openraft assumes that whatever it finds at startup is flushed.
    session.durable(recovered);

    let mut in_flight = VecDeque::new();
    for step in recovered + 1..=recovered + session.steps {
        match model.advance(step, session.rng(step)) {
            Step::Append(entries) => {
                let (sender, flushed) = Types::oneshot();
                // The callback of an empty append says nothing about earlier changes.
                in_flight.extend((!entries.is_empty()).then_some((step, flushed)));
                store.append(entries, IOFlushed::signal(sender)).await?;
            }
            Step::Commit(last) => store.save_committed(last).await?,
            Step::TruncateAfter(last) => store.truncate_after(last).await.map(|()| session.durable(step))?,
            Step::Purge(last) => store.purge(last).await.map(|()| session.durable(step))?,
            Step::Vote(vote) => store.save_vote(&vote).await.map(|()| session.durable(step))?,
        }
        assert!(Model::read(&mut store).await? == model, "wrong contents after step {step}");
        while in_flight.len() > session.rng(!step).usize(..4) {
            let (step, flushed) = in_flight.pop_front().unwrap();
            flushed.await??;
            session.durable(step);
        }
    }
    Ok(())
}
