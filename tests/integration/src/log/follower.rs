//! Tests that a follower can open or refresh between any two writes to storage without missing records.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use fastrand::Rng;
use parking_lot::Mutex;
use stratalog::internal::AppendOptions;
use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Durability, Log, LogOffset, ProducerId, Reader, Result, SeqId};
use testkit::clock::ClockedStorage;
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{abandon, batch, idempotent, manual_options, open, open_follower, sized, stream, with_options};

const STREAMS: u64 = 3;
const CHANGES: [&str; 5] = ["create", "rename", "remove", "write", "set_len"];

/// A read-only log, with the SeqIds that each of its readers has returned.
struct Follower {
    storage: MemoryStorage,
    log: Log,
    readers: Vec<Reader>,
    seen: Vec<Vec<SeqId>>,
}

/// Returns a reader for the whole log and one for each stream.
fn readers(log: &Log) -> Vec<Reader> {
    let stream_readers = (0..STREAMS).map(|n| log.stream(stream(n.into())).read(..));
    std::iter::once(log.read(..)).chain(stream_readers).map(|reader| reader.unwrap()).collect()
}

fn drain(readers: &mut [Reader], seen: &mut [Vec<SeqId>]) {
    for (reader, seen) in readers.iter_mut().zip(seen) {
        seen.extend(reader.map(|record| record.unwrap().seq_id));
    }
}

fn read_seq_ids(log: &Log) -> Vec<Vec<SeqId>> {
    let mut seen = vec![Vec::new(); STREAMS as usize + 1];
    drain(&mut readers(log), &mut seen);
    seen
}

/// Describes everything that a log answers from its stream and producer tables.
fn tables(log: &Log) -> String {
    let sequences = [1, 2, 3].map(|n| log.last_sequence(ProducerId::from_u128(n)).unwrap());
    let streams = log.streams();
    let backlogs = log.backlogs("index", 1).unwrap();
    format!("{streams:?} {backlogs:?} {sequences:?} {}", log.stats().producers)
}

impl Follower {
    fn new(storage: &MemoryStorage) -> Self {
        let log = open_follower(&manual_options(), storage);
        let mut readers = readers(&log);
        let mut seen = vec![Vec::new(); STREAMS as usize + 1];
        drain(&mut readers, &mut seen);
        Follower { storage: storage.clone(), log, readers, seen }
    }

    fn poll(&mut self, context: &str) {
        let reopened = manual_options().open_storage_read_only(Arc::new(self.storage.clone()));
        let reopened = reopened.unwrap_or_else(|error| panic!("after {context}: {error}"));
        let before = self.log.committed();
        self.log.refresh().unwrap_or_else(|error| panic!("a follower after {context}: {error}"));
        let committed = (reopened.committed(), self.log.committed());
        assert!(
            committed.0 >= before && committed.1 >= before,
            "after {context}: regressed from {before} to {committed:?}"
        );
        drain(&mut self.readers, &mut self.seen);
        for (n, seen) in (0..).zip(&self.seen[1..]) {
            let stats = self.log.stream(stream(n)).stats();
            assert_eq!(stats.map(|stats| stats.last_seq_id), seen.last().copied(), "after {context}");
            assert_eq!(
                self.log.stream(stream(n)).cursor("none").backlog(),
                seen.len() as u64,
                "after {context}"
            );
        }
        if committed.0 == committed.1 {
            assert_eq!(tables(&self.log), tables(&reopened), "after {context}");
        }
    }

    /// Asserts that the readers saw the same records as a new follower. The writer must have stopped.
    fn assert_caught_up(&mut self, context: &str) {
        self.poll(context);
        let reopened = manual_options().open_storage_read_only(Arc::new(self.storage.clone())).unwrap();
        let log = self.log.committed();
        let end = reopened.committed();
        assert!(
            self.seen == read_seq_ids(&reopened),
            "{context}: a reader missed records, up to {log} of {end}"
        );
    }
}

/// Polls a follower as the writer modifies storage, and eventually kills the writer.
struct FollowerHooks {
    follower: Arc<Mutex<Follower>>,
    /// The number of changes between polls.
    poll_interval: u64,
    changes_until_kill: AtomicU64,
}

impl Hooks for FollowerHooks {
    fn before(&self, operation: &str, _file: &str) -> io::Result<()> {
        let is_killed = self.changes_until_kill.load(Ordering::SeqCst) == 0 && CHANGES.contains(&operation);
        if is_killed { Err(io::Error::other("killed")) } else { Ok(()) }
    }

    fn after(&self, operation: &str, file: &str) -> io::Result<()> {
        if CHANGES.contains(&operation) {
            if !self.changes_until_kill.fetch_sub(1, Ordering::SeqCst).is_multiple_of(self.poll_interval) {
                return Ok(());
            }
            // Poll on another thread, which, like another process, holds none of the writer's locks.
            let poll = || self.follower.lock().poll(&format!("{operation} {file}"));
            let result = thread::scope(|scope| scope.spawn(poll).join());
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
        Ok(())
    }

    fn lockless(&self) -> bool {
        true
    }
}

fn random_operation(log: &Log, rng: &mut Rng) -> Result<()> {
    let id = stream(rng.u64(..STREAMS).into());
    match rng.u64(..24) {
        0 => log.checkpoint(),
        1 => log.admin().name_stream(&format!("collection {}", rng.u64(..3))).map(drop),
        2 => log.stream(id).cursor("index").advance(log.committed()).map(drop),
        3 => log.compact(&CompactOptions::new()).map(drop),
        4 | 5 => log.run_maintenance(),
        n => {
            let records = rng.u64(..20) + 1;
            let len = rng.u64(..1_500) as usize;
            let producer = ProducerId::from_u128(u128::from(n % 3) + 1);
            let options = match n % 3 {
                0 => AppendOptions::default(),
                _ => idempotent(producer, log.last_sequence(producer).unwrap().unwrap_or_default() + 1),
            };
            log.stream(id).append(with_options(batch(0, records, len), &options)).map(drop)
        }
    }
}

fn run_session(storage: &MemoryStorage, follower: &Arc<Mutex<Follower>>, rng: &mut Rng) {
    let is_killed = rng.u64(..3) == 0;
    let changes_until_kill = AtomicU64::new(if is_killed { rng.u64(..150) } else { u64::MAX });
    let hooks = FollowerHooks {
        follower: Arc::clone(follower),
        poll_interval: [1, 7, 40, 300][rng.usize(..4)],
        changes_until_kill,
    };
    let storage = WrappedStorage::new(Arc::new(storage.clone()) as Arc<dyn Storage>, hooks);
    let durability = [Durability::Sync, Durability::Buffered(None)][rng.usize(..2)];
    let Ok(log) = manual_options().durability(durability).open_storage(Arc::new(storage)) else {
        assert!(is_killed);
        return;
    };
    let mut writer_readers = readers(&log);
    let mut seen = vec![Vec::new(); STREAMS as usize + 1];
    for _ in 0..rng.u64(..12) {
        let result = random_operation(&log, rng);
        assert!(result.is_ok() || is_killed, "{result:?}");
        if rng.u64(..3) == 0 {
            drain(&mut writer_readers, &mut seen);
        }
    }
    drain(&mut writer_readers, &mut seen);
    assert!(seen == read_seq_ids(&log), "a reader of the writer missed records, up to {}", log.committed());
    if log.close().is_err() {
        assert!(is_killed);
        abandon(log);
    }
}

#[test]
fn follows_closed_and_killed_sessions() {
    for seed in 0..sized(1, 5) {
        let storage = MemoryStorage::new();
        manual_options().open_storage(Arc::new(storage.clone())).unwrap().close().unwrap();
        let follower = Arc::new(Mutex::new(Follower::new(&storage)));
        let mut rng = Rng::with_seed(seed);
        for n in 0..30 {
            run_session(&storage, &follower, &mut rng);
            if rng.u64(..4) == 0 {
                follower.lock().assert_caught_up(&format!("seed {seed}, session {n}"));
            }
        }
        assert!(follower.lock().seen[0].len() > 100);
    }
}

/// Each follower's current segment is merged with later ones.
#[test]
fn catches_up_after_many_short_sessions() {
    let storage = MemoryStorage::new();
    let mut followers = Vec::new();
    for n in 0..60 {
        let log = open(&manual_options(), &storage);
        log.stream(stream(u128::from(n % STREAMS))).append(batch(n, 2, 300)).unwrap();
        log.close().unwrap();
        followers.push(Follower::new(&storage));
    }
    for (n, mut follower) in followers.into_iter().enumerate() {
        follower.assert_caught_up(&format!("since session {n}"));
    }
}

#[test]
fn answers_from_the_same_state_as_the_writer() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options().durability(Durability::Buffered(None)), &storage);
    let follower = open_follower(&manual_options(), &storage);
    let append = |id, producer, sequence| {
        let options = idempotent(ProducerId::from_u128(producer), sequence);
        log.stream(stream(id)).append(with_options(batch(0, 3, 10), &options)).map(drop)
    };
    let steps: [&dyn Fn() -> Result<()>; 11] = [
        &|| append(0, 1, 1),
        &|| log.stream(stream(0)).cursor("index").advance(log.committed()).map(drop),
        &|| log.stream(stream(0)).cursor("index").rollback(SeqId(1)).map(drop),
        &|| log.stream(stream(0)).fork(stream(1), LogOffset(2)).map(drop),
        &|| append(1, 2, 1),
        &|| log.checkpoint(),
        &|| append(0, 1, 2),
        &|| log.admin().forget_producers(log.committed()).map(drop),
        &|| log.stream(stream(2)).continue_at(LogOffset(500)),
        &|| append(2, 3, 1),
        &|| log.stream(stream(0)).delete(),
    ];
    for (n, step) in steps.into_iter().enumerate() {
        step().unwrap();
        follower.refresh().unwrap();
        assert_eq!(tables(&follower), tables(&log), "step {n}");
        assert_eq!(tables(&open_follower(&manual_options(), &storage)), tables(&log), "step {n}");
    }
}

#[test]
fn does_not_count_unconfirmed_batches() {
    let storage = MemoryStorage::new();
    let log = open(&manual_options().durability(Durability::Sync), &storage);
    let follower = open_follower(&manual_options(), &storage);
    let producer = ProducerId::from_u128(1);
    for sequence in 1..=3 {
        log.stream(stream(0)).append(with_options(batch(0, 2, 10), &idempotent(producer, sequence))).unwrap();
        assert_eq!(follower.admin().unconfirmed_records().unwrap(), 2);
        assert_eq!(follower.last_sequence(producer).unwrap().unwrap_or(0), sequence - 1);
        assert_eq!(follower.stream(stream(0)).cursor("index").backlog(), 2 * (sequence - 1));
    }
}

#[test]
fn sees_a_batch_that_determines_the_size_of_its_segment() {
    const SEGMENT_BYTES: usize = 64 << 10;
    let options = manual_options().segment_bytes(SEGMENT_BYTES as u64).checkpoint_bytes(1 << 30);
    // A segment's header takes 4 KiB, so the smaller batches just fit into the usual size, or just fail to.
    let free = SEGMENT_BYTES - 4096;
    for len in (free - 256..free).step_by(8).chain([5 * SEGMENT_BYTES]) {
        // The clock stands still, so the witness file is never due.
        let storage = ClockedStorage::at(0);
        let log = open(&options.clone().durability(Durability::Sync), &storage);
        let follower = open_follower(&options, &storage);
        // Only the first segment of a session can start with a skip frame.
        for segment in 0..2 {
            log.stream(stream(0)).append([vec![7; len]]).unwrap();
            log.run_maintenance().unwrap();
            follower.refresh().unwrap();
            assert_eq!(follower.committed(), log.committed(), "{len} bytes in segment {segment}");
        }
    }
}
