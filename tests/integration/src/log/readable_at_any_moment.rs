//! A log can be opened for reading between any two changes that its writer makes to the disk, and a follower goes on
//! and misses nothing.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{
    AppendOptions, CompactOptions, Durability, Log, Maintenance, Options, ProducerId, Reader, Result, SeqId,
};
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{abandon, batch, small, stream};

const STREAMS: u64 = 3;
const CHANGES: [&str; 5] = ["create", "rename", "remove", "write", "set_len"];

fn options() -> Options {
    small().maintenance(Maintenance::Caller)
}

/// A log that is followed from its first record on, as a whole and by stream.
struct Followed {
    storage: MemoryStorage,
    log: Log,
    readers: Vec<Reader>,
    seen: Vec<Vec<SeqId>>,
}

/// All that there is, as a whole and by stream.
fn readers(log: &Log) -> Vec<Reader> {
    let of_streams = (0..STREAMS).map(|n| log.stream_reader(stream(n.into()), ..));
    std::iter::once(log.reader(..)).chain(of_streams).map(|reader| reader.unwrap()).collect()
}

fn read_on(readers: &mut [Reader], seen: &mut [Vec<SeqId>]) {
    for (reader, seen) in readers.iter_mut().zip(seen) {
        seen.extend(reader.map(|record| record.unwrap().seq_id));
    }
}

fn all(log: &Log) -> Vec<Vec<SeqId>> {
    let mut seen = vec![Vec::new(); STREAMS as usize + 1];
    read_on(&mut readers(log), &mut seen);
    seen
}

impl Followed {
    fn new(storage: &MemoryStorage) -> Self {
        let log = options().open_storage_read_only(Arc::new(storage.clone())).unwrap();
        let (mut readers, mut seen) = (readers(&log), vec![Vec::new(); STREAMS as usize + 1]);
        read_on(&mut readers, &mut seen);
        Followed { storage: storage.clone(), log, readers, seen }
    }

    fn look(&mut self, at: &str) {
        let found = options().open_storage_read_only(Arc::new(self.storage.clone()));
        let found = found.unwrap_or_else(|error| panic!("after {at}: {error}"));
        let before = self.log.committed();
        self.log.refresh().unwrap_or_else(|error| panic!("a follower after {at}: {error}"));
        let shown = (found.committed(), self.log.committed());
        assert!(shown.0 >= before && shown.1 >= before, "after {at}: up to {shown:?}, not {before}");
        read_on(&mut self.readers, &mut self.seen);
    }

    /// The writer is gone: all is there that another one finds.
    fn check_end(&mut self, at: &str) {
        self.look(at);
        let found = options().open_storage_read_only(Arc::new(self.storage.clone())).unwrap();
        let (log, end) = (self.log.committed(), found.committed());
        assert!(self.seen == all(&found), "{at}: a reader missed some, up to {log} of {end}");
    }
}

/// Looks at the log after each change, until the writer is killed at one of them.
struct Looks {
    followed: Arc<Mutex<Followed>>,
    /// One of so many changes is looked at.
    every: u64,
    left: AtomicU64,
}

impl Hooks for Looks {
    fn before(&self, operation: &str, _file: &str) -> io::Result<()> {
        let is_killed = self.left.load(Ordering::SeqCst) == 0 && CHANGES.contains(&operation);
        if is_killed { Err(io::Error::other("killed")) } else { Ok(()) }
    }

    fn after(&self, operation: &str, file: &str) -> io::Result<()> {
        if CHANGES.contains(&operation) {
            if !self.left.fetch_sub(1, Ordering::SeqCst).is_multiple_of(self.every) {
                return Ok(());
            }
            // Another process holds none of the locks of this thread.
            let look = || self.followed.lock().look(&format!("{operation} {file}"));
            let looked = std::thread::scope(|scope| scope.spawn(look).join());
            looked.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked));
        }
        Ok(())
    }

    fn lockless(&self) -> bool {
        true
    }
}

/// A number below `below`, and a step of the generator.
fn next(random: &mut u64, below: u64) -> u64 {
    *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*random >> 33) % below
}

/// What a writer does, now this and now that.
fn act(log: &Log, random: &mut u64) -> Result<()> {
    let of = stream(next(random, STREAMS).into());
    match next(random, 24) {
        0 => log.checkpoint(),
        1 => log.name_stream(&format!("collection {}", next(random, 3))).map(drop),
        2 => log.advance_cursor(of, "index", log.committed()).map(drop),
        3 => log.compact(&CompactOptions::new()).map(drop),
        4 | 5 => log.run_maintenance(),
        n => {
            let (records, len) = (next(random, 20) + 1, next(random, 1_500) as usize);
            let by = ProducerId::from_u128(u128::from(n % 3) + 1);
            let options = match n % 3 {
                0 => AppendOptions::new(),
                _ => AppendOptions::new().producer(by, log.last_sequence(by).unwrap_or_default() + 1),
            };
            log.append_with(of, &batch(0, records, len), &options).map(drop)
        }
    }
}

fn session(storage: &MemoryStorage, followed: &Arc<Mutex<Followed>>, random: &mut u64) {
    let is_killed = next(random, 3) == 0;
    let left = AtomicU64::new(if is_killed { next(random, 150) } else { u64::MAX });
    let looks =
        Looks { followed: Arc::clone(followed), every: [1, 7, 40, 300][next(random, 4) as usize], left };
    let storage = WrappedStorage::new(Arc::new(storage.clone()) as Arc<dyn Storage>, looks);
    let durability = [Durability::Sync, Durability::Buffered][next(random, 2) as usize];
    let Ok(log) = options().durability(durability).open_storage(Arc::new(storage)) else {
        assert!(is_killed);
        return;
    };
    let (mut own, mut seen) = (readers(&log), vec![Vec::new(); STREAMS as usize + 1]);
    for _ in 0..next(random, 12) {
        let done = act(&log, random);
        assert!(done.is_ok() || is_killed, "{done:?}");
        if next(random, 3) == 0 {
            read_on(&mut own, &mut seen);
        }
    }
    read_on(&mut own, &mut seen);
    assert!(seen == all(&log), "a reader of the writer missed some, up to {}", log.committed());
    if log.close().is_err() {
        assert!(is_killed);
        abandon(log);
    }
}

#[test]
fn between_any_two_changes_of_sessions_that_end_or_are_killed() {
    for seed in 10..15 {
        let storage = MemoryStorage::new();
        options().open_storage(Arc::new(storage.clone())).unwrap().close().unwrap();
        let followed = Arc::new(Mutex::new(Followed::new(&storage)));
        let mut random = seed;
        for n in 0..30 {
            session(&storage, &followed, &mut random);
            if next(&mut random, 4) == 0 {
                followed.lock().check_end(&format!("seed {seed}, session {n}"));
            }
        }
        assert!(followed.lock().seen[0].len() > 100);
    }
}

/// The segment in which it stands becomes a part of another one, together with later ones.
#[test]
fn after_any_number_of_short_sessions() {
    let storage = MemoryStorage::new();
    let mut waiting = Vec::new();
    for n in 0..60 {
        let log = options().open_storage(Arc::new(storage.clone())).unwrap();
        log.append(stream(u128::from(n % STREAMS)), &batch(n, 2, 300)).unwrap();
        log.close().unwrap();
        waiting.push(Followed::new(&storage));
    }
    for (n, mut followed) in waiting.into_iter().enumerate() {
        followed.check_end(&format!("since session {n}"));
    }
}
