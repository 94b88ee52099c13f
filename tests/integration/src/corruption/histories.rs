//! Random histories that part, in which every position that a consumer could have saved is checked.

use fastrand::Rng;
use stratalog::storage::{MemoryStorage, SimulatedStorage, Storage, Survives};
use stratalog::{Durability, Error, Log, Options, PullOptions, Record, Result, SeqId, Start};
use testkit::{batch, manual_options};

use super::support::{Sweep, frames, image, repair, seed_count, write, zero_range};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// A log on a machine whose clock may be wrong, and what its consumers have received.
struct World {
    rng: Rng,
    disk: SimulatedStorage,
    now: i64,
    /// The time at which a machine without a real-time clock starts.
    boot_time: Option<i64>,
    /// Whether the last writer has crashed, which a follower cannot tell from one that is about to write more.
    has_crashed: bool,
    /// Whether a backup of an abandoned history was restored. It knows nothing of the histories that parted from it,
    /// so their consumers may need several steps to find their last shared record.
    has_switched: bool,
    /// The records that the log has had in this history, including those that a repair could not keep.
    received: Vec<Record>,
    backups: Vec<(MemoryStorage, Vec<Record>)>,
    /// The records of consumers that stopped before the log went back, and have not resumed.
    stopped: Vec<Vec<Record>>,
}

fn options() -> Options {
    manual_options().durability(Durability::Buffered(None)).checkpoint_bytes(1 << 30)
}

fn read(log: &Log, name: &str) -> Vec<Record> {
    log.stream(name).read(..).unwrap().flatten().collect()
}

/// Returns the SeqId after which the histories part, if the result is an error.
#[track_caller]
fn shared<T>(result: Result<T>) -> Option<SeqId> {
    match result {
        Ok(_) => None,
        Err(Error::Diverged { shared, .. }) => Some(shared),
        Err(error) => panic!("{error}"),
    }
}

impl World {
    fn new(seed: u64) -> World {
        let (mut rng, now) = (Rng::with_seed(seed), 1 << 51);
        let boot_time = (rng.u8(..4) == 0).then_some(now);
        let disk = SimulatedStorage::new(seed);
        World {
            rng,
            disk,
            now,
            boot_time,
            has_crashed: true,
            has_switched: false,
            received: Vec::new(),
            backups: Vec::new(),
            stopped: Vec::new(),
        }
    }

    fn pass_time(&mut self) {
        let limit = self.rng.choice([20_000, 20_000, 1_000_000, 600_000_000]).unwrap();
        self.now += self.rng.i64(1_000..limit);
        self.disk.set_clock(self.now);
    }

    /// Replaces the disk with one that has these files.
    fn install(&mut self, files: &MemoryStorage) {
        self.disk = SimulatedStorage::new(self.rng.u64(..));
        for (name, bytes) in image(files) {
            let file = self.disk.create(&name, bytes.len() as u64).unwrap();
            file.write_at(&bytes, 0).and_then(|()| file.sync()).unwrap();
        }
        self.disk.sync_directory().unwrap();
        self.has_crashed = false;
    }

    fn run_session(&mut self) {
        self.pass_time();
        if let Some(time) = self.boot_time.or((self.rng.u8(..10) == 0).then_some(self.now - 60_000_000)) {
            self.now = time;
            self.disk.set_clock(time);
        }
        if !self.has_crashed {
            self.check(&testkit::open_follower(&options(), &self.disk));
        }
        let log = testkit::open(&options(), &self.disk);
        self.check(&log);
        for _ in 0..self.rng.u8(..6) {
            self.pass_time();
            let stream = log.stream(self.rng.choice(NAMES).unwrap());
            let appended = stream.append(batch(0, self.rng.u64(1..4), 20)).unwrap();
            self.received.extend(stream.read(appended.first_seq_id..).unwrap().map(Result::unwrap));
            match self.rng.u8(..8) {
                0 => log.sync().unwrap(),
                1 | 2 => {
                    let backup = MemoryStorage::new();
                    log.snapshot_to(&backup).unwrap();
                    self.backups.push((backup, self.received.clone()));
                }
                _ => {}
            }
        }
        self.check(&log);
        self.end_session(&log);
    }

    fn end_session(&mut self, log: &Log) {
        self.pass_time();
        self.has_crashed = true;
        match self.rng.u8(..10) {
            0 | 1 => {
                log.close().unwrap();
                self.has_crashed = log.committed() == log.recovery().last_seq_id;
            }
            2 => {
                self.stopped.push(self.received.clone());
                self.disk = self.disk.after_power_cut(Survives::Nothing, self.rng.u64(..));
                let last = testkit::open(&options(), &self.disk.after_kill()).committed();
                self.received.retain(|record| record.seq_id <= last);
            }
            3 | 4 if !self.backups.is_empty() => {
                let (backup, records) = self.backups.remove(self.rng.usize(..self.backups.len()));
                self.has_switched |= !self.received.starts_with(&records);
                self.stopped.push(std::mem::replace(&mut self.received, records.clone()));
                self.install(&backup);
                self.backups.push((backup, records));
            }
            5 if !self.received.is_empty() => {
                log.sync().unwrap();
                self.damage_and_repair();
            }
            _ => self.disk = self.disk.after_kill(),
        }
    }

    fn damage_and_repair(&mut self) {
        let (killed, files) = (self.disk.after_kill(), MemoryStorage::new());
        testkit::read_files(&killed).iter().for_each(|(name, bytes)| write(&files, name, bytes));
        let has_records = |seq: &u64| self.received.iter().any(|record| record.seq_id.0 == *seq);
        let mut spans = frames(&files);
        spans.retain(|frame| !frame.seq_ids.is_empty() && has_records(&frame.seq_ids.start));
        for frame in spans.iter().rev().take(4).filter(|_| self.rng.u8(..3) == 0) {
            zero_range(&files, &frame.file, frame.start..frame.end);
        }
        let report = repair(&files).unwrap();
        self.install(&files);
        self.stopped.push(self.received.clone());
        // A record stays part of the history if its log offset is never assigned again.
        let log = testkit::open(&options(), &files);
        let last = |record: &Record| testkit::last_offset(&log, record.stream).unwrap_or(0);
        self.received.retain(|r| r.seq_id <= report.last_seq_id && r.log_offset.0 <= last(r));
    }

    /// Resumes every consumer after each of its records.
    fn check(&self, log: &Log) {
        for name in NAMES {
            let (stream, stored) = (log.stream(name), read(log, name));
            for records in self.stopped.iter().chain([&self.received]) {
                let mut first_lost = None;
                for record in records.iter().filter(|record| record.stream == stream.id()) {
                    let (position, context) = (record.seq_id, format!("{name} at {}", record.seq_id));
                    let as_start = shared(stream.read(position.next()..));
                    let as_end = shared(stream.read(..=position));
                    if self.received.contains(record) {
                        // A lost record whose log offset is never reused may be accepted or not.
                        let is_accepted = as_start.or(as_end).is_none();
                        assert!(is_accepted || !stored.contains(record), "{context} has survived");
                        assert!(stored.iter().all(|old| old.seq_id > position || records.contains(old)));
                        continue;
                    }
                    let first_lost =
                        if self.has_switched { position } else { *first_lost.get_or_insert(position) };
                    let at = as_start.unwrap_or_else(|| panic!("{context} was accepted"));
                    assert!(at < first_lost, "{context}: {at} is not before {first_lost}");
                    assert_eq!(shared(stream.read(at.next()..)), None, "{context}: cannot resume at {at}");
                    assert_eq!(as_end, as_start, "{context} as the end of a range");
                    assert_eq!(shared(stream.pull(Start::After(position))), as_start, "{context}");
                    let bounded = PullOptions::new().start(Start::Oldest).end(position);
                    assert_eq!(shared(stream.pull(bounded)), as_start, "{context} as the end of a consumer");
                    assert!(shared(log.check_position(position)).is_some(), "{context}");
                }
            }
        }
    }
}

fn lost_positions_diverge_and_others_are_accepted(sweep: &Sweep) {
    for seed in sweep.sample(0..seed_count(1_000)) {
        let run = || {
            let mut world = World::new(seed);
            (0..12).for_each(|_| world.run_session());
        };
        std::panic::catch_unwind(run).unwrap_or_else(|_| panic!("seed {seed}"));
    }
}
sweep_tests!(lost_positions_diverge_and_others_are_accepted, 23);
