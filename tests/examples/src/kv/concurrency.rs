//! The store beside other writers, other consumers and backups.

use std::io;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::storage::{DiskStorage, MemoryStorage, Storage};
use stratalog::{Error, Log, Start, Stream, SubscribeOptions};
use testkit::wrapped::{Gate, Hook, HookedStorage, no_hook};

use super::control::Control;
use super::{Changes, Database, Entries, apply};
use crate::crashes;
use crate::examples::kv_store::Store;

const WRITERS: u64 = 32;

#[test]
fn writers_may_wake_in_any_order() {
    assert_eq!(wake_in_reverse::<Store>(), model(0..WRITERS));
    assert_eq!(wake_in_reverse::<Control>(), model([WRITERS - 1]));
}

/// Saves when only the last writer has woken. Returns what is recovered after all of them have been acknowledged.
fn wake_in_reverse<D: Database>() -> Entries {
    let fixture = Fixture::new();
    let database: D = fixture.open().unwrap();
    fixture.syncs.close();
    let mut writes: Vec<_> = (0..WRITERS).map(|n| database.start_write(changes(n))).collect();
    fixture.syncs.open();

    pollster::block_on(writes.pop().unwrap()).unwrap();
    database.save().unwrap();
    for write in writes.into_iter().rev() {
        pollster::block_on(write).unwrap();
    }
    fixture.recover::<D>().unwrap()
}

#[test]
fn cancelled_write_reaches_memory_and_the_saved_state() {
    assert_eq!(cancel_a_write::<Store>(), [model([0]), model([0, 1])]);
    assert_eq!(cancel_a_write::<Control>(), [model([]), model([1])]);
}

/// Returns the entries once a cancelled write has been committed, and those that are recovered after another write.
fn cancel_a_write<D: Database>() -> [Entries; 2] {
    let fixture = Fixture::new();
    let database: D = fixture.open().unwrap();
    fixture.syncs.close();
    drop(database.start_write(changes(0)));
    fixture.syncs.open();
    fixture.writes.log().sync().unwrap();
    let in_memory = database.entries().unwrap();

    database.write_blocking(changes(1)).unwrap();
    database.save().unwrap();
    [in_memory, fixture.recover::<D>().unwrap()]
}

#[test]
fn purging_consumer_spares_unsaved_records() {
    assert_eq!(consume_and_purge::<Store>().unwrap(), model(0..3));
    assert!(matches!(cause(consume_and_purge::<Control>()), Error::Purged { .. }));
}

/// Returns what is recovered after another consumer has purged all that it can, before any save.
fn consume_and_purge<D: Database>() -> io::Result<Entries> {
    let fixture = Fixture::new();
    let database: D = fixture.open().unwrap();
    let consumer = fixture.writes.subscribe(purging_consumer(), |_| Ok(())).unwrap();
    for n in 0..3 {
        database.write_blocking(changes(n)).unwrap();
    }
    consumer.wait_for(fixture.writes.log().committed(), None).unwrap();
    drop(consumer);
    fixture.recover::<D>()
}

#[test]
fn slow_consumer_only_delays_the_purge() {
    assert_eq!(save_before_a_consumer::<Store>().unwrap(), model(0..3));
    assert!(matches!(cause(save_before_a_consumer::<Control>()), Error::BlockedByCursor { .. }));
}

/// Saves before and after a consumer has caught up, and returns what is recovered.
fn save_before_a_consumer<D: Database>() -> io::Result<Entries> {
    let fixture = Fixture::new();
    let database: D = fixture.open().unwrap();
    let consumer = fixture.writes.cursor("slow");
    consumer.open().unwrap();
    for n in 0..3 {
        database.write_blocking(changes(n)).unwrap();
    }
    database.save()?;

    let records = consumer.read().unwrap().collect::<Result<Vec<_>, _>>().unwrap();
    assert_eq!(records.len(), 3 * changes(0).len());
    consumer.advance(records.last().unwrap().seq_id).unwrap();
    database.save()?;
    assert_eq!(fixture.writes.read(..).unwrap().count(), 0);
    fixture.recover::<D>()
}

#[test]
fn backup_is_consistent_despite_a_save() {
    // The example makes the save wait, so any pause gives the same result.
    assert_eq!(save_during_a_backup::<Store>(Duration::from_millis(200)).unwrap(), model(0..3));
    assert!(matches!(cause(save_during_a_backup::<Control>(testkit::TIMEOUT)), Error::Purged { .. }));
}

#[test]
fn backup_that_copies_the_log_first_diverges() {
    let mut fixture = Fixture::new();
    let interruption = Interruption::default();
    fixture.files = Arc::new(HookedStorage::around(fixture.files, interruption.hook(), no_hook()));
    let restored = restore_interrupted::<Control<true>>(&fixture, &interruption, testkit::TIMEOUT);
    assert!(matches!(cause(restored), Error::Diverged { .. }));
}

/// Interrupts a backup once it has opened the saved state.
fn save_during_a_backup<D: Database>(pause: Duration) -> io::Result<Entries> {
    let mut fixture = Fixture::new();
    let interruption = Interruption::default();
    fixture.files = Arc::new(HookedStorage::around(fixture.files, no_hook(), interruption.hook()));
    restore_interrupted::<D>(&fixture, &interruption, pause)
}

/// Interrupts a backup with a write, and for up to `pause` with a save. Returns the entries of the restored backup.
fn restore_interrupted<D: Database>(
    fixture: &Fixture,
    interruption: &Interruption,
    pause: Duration,
) -> io::Result<Entries> {
    let database = Arc::new(fixture.open::<D>().unwrap());
    database.write_blocking(changes(0)).unwrap();
    database.save().unwrap();
    database.write_blocking(changes(1)).unwrap();

    let (savers, saver) = mpsc::channel();
    let writer = Arc::clone(&database);
    interruption.set(move || {
        writer.write_blocking(changes(2)).unwrap();
        let (saved, has_saved) = mpsc::channel();
        let save = move || {
            writer.save().unwrap();
            _ = saved.send(());
        };
        savers.send(thread::spawn(save)).unwrap();
        _ = has_saved.recv_timeout(pause);
    });
    let backup = tempfile::tempdir().unwrap();
    database.back_up(backup.path()).unwrap();
    saver.try_recv().unwrap().join().unwrap();

    let restored = tempfile::tempdir().unwrap();
    Log::restore(backup.path().join("log"), restored.path()).unwrap();
    let files = Arc::new(DiskStorage::create(backup.path().join("data")).unwrap());
    D::open(Log::open(restored.path()).unwrap().stream("writes"), files)?.entries()
}

/// Work that runs once, when the next file is opened.
#[derive(Clone, Default)]
struct Interruption(Arc<Mutex<Option<Work>>>);

type Work = Box<dyn FnOnce() + Send>;

impl Interruption {
    fn set(&self, work: impl FnOnce() + Send + 'static) {
        *self.0.lock() = Some(Box::new(work));
    }

    fn hook(&self) -> Hook {
        let this = self.clone();
        Arc::new(move |operation, _| {
            let work = this.0.lock().take_if(|_| operation == "open");
            if let Some(work) = work {
                work();
            }
            Ok(())
        })
    }
}

/// Everything at once, on threads. The model is what a second consumer has received.
#[test]
fn many_tasks_agree_with_a_consumer() {
    let fixture = Fixture::new();
    let store = Arc::new(fixture.open::<Store>().unwrap());
    let consumed = Arc::new(Mutex::new(Entries::new()));
    let consume = {
        let consumed = Arc::clone(&consumed);
        move |records: &[stratalog::Record]| {
            let changes = records.iter().map(|record| serde_json::from_slice(&record.payload).unwrap());
            apply(&mut consumed.lock(), &changes.collect());
            Ok(())
        }
    };
    let consumer = fixture.writes.subscribe(purging_consumer(), consume).unwrap();

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(4).build().unwrap();
    let mut rng = crashes::seeded_rng();
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| runtime.spawn(write_many(Arc::clone(&store), writer, rng.fork())))
        .collect();
    while !writers.iter().all(|writer| writer.is_finished()) {
        store.save().unwrap();
        // This fails if the log has purged a record that the saved state lacks.
        fixture.recover::<Store>().unwrap();
    }
    for writer in writers {
        runtime.block_on(writer).unwrap();
    }

    fixture.writes.log().sync().unwrap();
    consumer.wait_for(fixture.writes.log().committed(), None).unwrap();
    let consumed = consumed.lock().clone();
    assert_eq!(consumed.len() as u64, WRITERS * WRITES_PER_TASK + 1);
    assert!(store.entries().unwrap() == consumed, "wrong contents in memory");
    assert!(fixture.recover::<Store>().unwrap() == consumed, "wrong contents after recovery");
}

const WRITES_PER_TASK: u64 = 40;

/// Cancels some of its writes, and reads the others back.
async fn write_many(store: Arc<Store>, writer: u64, mut rng: fastrand::Rng) {
    for n in writer * WRITES_PER_TASK..(writer + 1) * WRITES_PER_TASK {
        if rng.u8(..4) == 0 {
            drop(store.start_write(changes(n)));
        } else {
            Database::write(&*store, changes(n)).await.unwrap();
            assert!(store.read(|entries| entries.contains_key(&format!("key {n}"))).unwrap());
        }
    }
}

/// A log and the directory of a saved state, both in memory.
struct Fixture {
    writes: Stream,
    files: Arc<dyn Storage>,
    /// While this is closed, no write is acknowledged.
    syncs: Gate,
}

impl Fixture {
    fn new() -> Fixture {
        let syncs = Gate::default();
        let log = testkit::small_options().open_storage(syncs.before("sync", &MemoryStorage::new())).unwrap();
        Fixture { writes: log.stream("writes"), files: Arc::new(MemoryStorage::new()), syncs }
    }

    fn open<D: Database>(&self) -> io::Result<D> {
        D::open(self.writes.clone(), Arc::clone(&self.files))
    }

    /// Returns the entries that a restart would find.
    fn recover<D: Database>(&self) -> io::Result<Entries> {
        self.open::<D>()?.entries()
    }
}

fn purging_consumer() -> SubscribeOptions {
    SubscribeOptions::from(Start::cursor("export")).purge(true)
}

/// Returns a write that has a key of its own, and one that reveals the order of the writes.
fn changes(n: u64) -> Changes {
    [format!("key {n}"), "last".to_owned()].map(|key| (key, Some(n.to_string()))).into()
}

fn model(writes: impl IntoIterator<Item = u64>) -> Entries {
    let mut model = Entries::new();
    writes.into_iter().for_each(|n| apply(&mut model, &changes(n)));
    model
}

/// Returns the log's error within a store's.
fn cause(result: io::Result<Entries>) -> Error {
    result.unwrap_err().downcast().unwrap()
}
