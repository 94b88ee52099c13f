//! The committer zero-fills ahead of the next group while producers pause.

use std::io;
use std::sync::{Arc, Mutex};

use stratalog::storage::{Access, SimulatedStorage, Storage, Survives};
use stratalog::{Appended, Error, Log, Result};
use testkit::wrapped::{Hooks, WrappedStorage};
use testkit::{assert_clean, batch, open, payload, quiet_options, read_stream, stream, wait_until};

/// Too large for a zero-fill within the commit, so that each batch needs one fill during the pause before it.
const RECORD_BYTES: usize = 70_001;
/// The number of batches after which the log expects pauses.
const TRAINING_BATCHES: u64 = 4;
const HOUR_MICROS: i64 = 3_600_000_000;

/// Fails the next call of the given operation that the committer makes.
struct CommitterFault(Arc<Mutex<Option<&'static str>>>);

impl Hooks for CommitterFault {
    fn before(&self, operation: &str, file: &str) -> io::Result<()> {
        // A wrapped segment keeps the name under which it was created.
        let is_committer = std::thread::current().name() == Some("stratalog") && file == "spare.tmp";
        let fault = self.0.lock().unwrap().take_if(|failing| is_committer && *failing == operation);
        fault.map_or(Ok(()), |_| Err(io::Error::other("injected")))
    }

    /// Only the system clock shows the pauses. If the uptime did too, maintenance would find the log idle and truncate
    /// its segment, and its thread would commit any batch that arrived meanwhile.
    fn uptime_micros(&self) -> Option<i64> {
        Some(0)
    }
}

/// A producer on a simulated clock.
struct Producer {
    disk: SimulatedStorage,
    log: Log,
    batches: u64,
    initial_syncs: u64,
}

impl Producer {
    fn new(fault: Option<&'static str>) -> Producer {
        let disk = SimulatedStorage::new(1);
        let armed = Arc::default();
        let storage = WrappedStorage::new(Arc::new(disk.clone()), CommitterFault(Arc::clone(&armed)));
        let log = quiet_options()
            .segment_bytes(1 << 20)
            .checkpoint_bytes(1 << 30)
            .open_storage(Arc::new(storage))
            .unwrap();
        // Start a segment of the full size, and let maintenance finish with the next one.
        log.stream(stream(2)).append(batch(0, 1, 1 << 20)).unwrap();
        log.stream(stream(2)).append(batch(1, 1, 1)).unwrap();
        wait_until("the spare exists", || disk.open("spare", Access::Read).is_ok());
        *armed.lock().unwrap() = fault;
        Producer { disk, initial_syncs: log.stats().commits.syncs, log, batches: 0 }
    }

    fn append(&mut self) -> Result<Appended> {
        let appended = self.log.stream(stream(1)).append(batch(self.batches, 1, RECORD_BYTES))?;
        self.batches += 1;
        Ok(appended)
    }

    fn append_after_pause(&mut self) -> Result<Appended> {
        self.disk.set_clock((self.batches as i64 + 1_000_000) * HOUR_MICROS);
        self.append()
    }

    /// Appends with pauses until the log has started its first fill.
    fn train(&mut self) {
        (0..TRAINING_BATCHES).for_each(|_| _ = self.append_after_pause().unwrap());
        wait_until("the log fills", || self.fills() == 1);
    }

    fn fills(&self) -> u64 {
        self.log.stats().commits.syncs - self.batches - self.initial_syncs
    }

    fn assert_survives_power_cut(&self) {
        for survives in [Survives::Nothing, Survives::Chance(128), Survives::Everything] {
            let disk = self.disk.after_power_cut(survives, self.batches);
            let log = open(&quiet_options(), &disk);
            let payloads = read_stream(&log, stream(1)).into_iter().map(|record| record.payload);
            assert!(payloads.eq((0..self.batches).map(|n| payload(n, RECORD_BYTES))));
            log.close().unwrap();
            assert_clean(&disk);
        }
    }
}

#[test]
fn fills_in_pauses_without_overwriting_records() {
    let mut producer = Producer::new(None);
    producer.train();
    for fills in 2..8 {
        producer.append_after_pause().unwrap();
        wait_until("the log fills", || producer.fills() == fills);
        producer.assert_survives_power_cut();
    }
}

#[test]
fn stops_filling_when_producers_stop_pausing() {
    let mut producer = Producer::new(None);
    producer.train();
    for _ in 0..8 {
        producer.append().unwrap();
    }
    assert_eq!(producer.fills(), 1);
}

#[test]
fn failed_sync_of_a_fill_poisons_the_log() {
    let mut producer = Producer::new(Some("sync"));
    producer.train();
    // The append either finds the log poisoned or is queued behind the fill.
    assert!(producer.append().unwrap_err().to_string().contains("injected"));
    assert!(matches!(producer.append(), Err(Error::Poisoned(_))));
    producer.assert_survives_power_cut();
}

#[test]
fn failed_write_of_a_fill_only_stops_filling() {
    let mut producer = Producer::new(Some("write"));
    producer.train();
    (0..3).for_each(|_| _ = producer.append_after_pause().unwrap());
    assert_eq!(producer.fills(), 1);
    producer.assert_survives_power_cut();
}
