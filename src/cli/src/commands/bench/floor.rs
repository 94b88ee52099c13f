//! The floor of each workload: a loop that does only what the work needs of the disk, the kernel
//! and the processor.

use std::fs::File;
use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use stratalog::storage::{Access, DiskStorage, Storage, StorageFile};

use super::random::Random;
use super::timed_run::{CallTimes, Measurement, TimedRun};
use super::workload::{BATCH, IN_FLIGHT, PASS_BYTES, Workload};
use crate::error::{CliError, Exit};
use crate::stop_signal::StopSignal;

const NAME: &str = "floor";
/// The memory that replaces the map where only the processor is measured. Its caches are smaller.
const MEMORY_BYTES: usize = 16 << 20;
/// The file is filled with zeros in pieces of this size.
const PIECE: usize = 1 << 20;
/// Records between two reads of the clock, where each takes a fraction of a microsecond.
pub(super) const READ_STEP: usize = 1024;

pub(super) struct Floor<'a> {
    storage: DiskStorage,
    record: Vec<u8>,
    /// Every record of the log that is read, as a part of its map.
    mapped: Vec<Bytes>,
    memory: Vec<u8>,
    random: Random,
    stop: &'a StopSignal,
}

/// A file of zeros, written from start to end and then again from the start.
struct ZeroFile {
    file: Arc<dyn StorageFile>,
    position: u64,
}

impl<'a> Floor<'a> {
    pub(super) fn prepare(
        dir: &Path,
        record_bytes: u32,
        mapped: Vec<Bytes>,
        stop: &'a StopSignal,
    ) -> Result<Self, CliError> {
        let storage = DiskStorage::existing(dir)?;
        let file = storage.create(NAME, PASS_BYTES).map_err(failed("create"))?;
        // Blocks that were written before, and not only reserved.
        let zeros = vec![0; PIECE];
        for position in (0..PASS_BYTES).step_by(PIECE) {
            file.write_at(&zeros, position).map_err(failed("write"))?;
        }
        file.sync().map_err(failed("sync"))?;
        let (record, memory) = (vec![7; record_bytes as usize], vec![1; MEMORY_BYTES]);
        Ok(Floor { storage, record, mapped, memory, random: Random::new(), stop })
    }

    /// Runs the floor of a workload; `None` if it has none.
    pub(super) fn run(
        &mut self,
        workload: Workload,
        duration: Duration,
    ) -> Result<Option<Measurement>, CliError> {
        let timed_of = workload.timed_of();
        let run = TimedRun { duration, max_steps: u64::MAX, timed_of, stop: self.stop };
        let measured = match workload {
            Workload::Durable => self.gathered(run, 1, true),
            Workload::DurableBatches => self.gathered(run, BATCH, true),
            Workload::InFlight => self.gathered(run, IN_FLIGHT, true),
            Workload::Producers(producers) => self.grouped(run, producers),
            Workload::Unsynced => self.unsynced(run),
            Workload::UnsyncedBatches => self.gathered(run, BATCH, false),
            Workload::SequentialRead => self.sequential_read(run),
            Workload::PointRead => self.point_read(run),
            Workload::Open => return Ok(None),
        };
        measured.map(Some)
    }

    /// Opens the file with a new map: the pages of the last pass are clean and not mapped.
    fn zero_file(&self) -> Result<ZeroFile, CliError> {
        // As the log takes a file that has all its blocks: it is stored to through a map, where that can be.
        let file = match self.storage.reclaim(NAME, NAME).map_err(failed("open"))? {
            Some(file) => file,
            None => self.storage.open(NAME, Access::Write).map_err(failed("open"))?,
        };
        Ok(ZeroFile { file, position: 0 })
    }

    /// Each step gathers and writes `records` records, with a sync or with a checksum each.
    fn gathered(&self, run: TimedRun<'_>, records: u64, durable: bool) -> Result<Measurement, CliError> {
        let mut file = self.zero_file()?;
        let mut gathered = Vec::new();
        let mut calls = CallTimes::default();
        let header_bytes = if durable { 0 } else { 8 };
        let mut measured = run.step_bytes(records * (self.record.len() as u64 + header_bytes)).run(|| {
            gathered.clear();
            for _ in 0..records {
                if !durable {
                    gathered.extend_from_slice(&self.checksum());
                }
                gathered.extend_from_slice(&self.record);
            }
            match durable {
                true => calls.add(file.write_and_sync(&gathered)?),
                false => file.write(&gathered)?,
            }
            Ok(records)
        })?;
        file.sync()?;
        (measured.calls, measured.syncs) = (calls, calls.syncs);
        Ok(measured)
    }

    fn checksum(&self) -> [u8; 8] {
        u64::from(crc32fast::hash(&self.record)).to_le_bytes()
    }

    fn grouped(&self, run: TimedRun<'_>, producers: u32) -> Result<Measurement, CliError> {
        let group_commit = GroupCommit::new(self.zero_file()?);
        let producer = |_| || group_commit.append(&self.record).map(|()| 1);
        let run = run.step_bytes(self.record.len() as u64);
        let mut measured = run.run_threads((0..producers).map(producer).collect())?;
        measured.calls = group_commit.calls();
        measured.syncs = measured.calls.syncs;
        Ok(measured)
    }

    fn unsynced(&self, run: TimedRun<'_>) -> Result<Measurement, CliError> {
        let mut file = self.zero_file()?;
        let measured = run.step_bytes(self.record.len() as u64 + 8).run(|| {
            file.store(&self.checksum())?;
            file.store(&self.record)?;
            Ok(1)
        })?;
        file.sync()?;
        Ok(measured)
    }

    /// The processor's part of an unsynced append: CRC and a copy, into memory with resident pages.
    pub(super) fn in_memory(&mut self, duration: Duration) -> Result<Measurement, CliError> {
        let run = TimedRun { duration, max_steps: u64::MAX, timed_of: Some(16), stop: self.stop };
        let (memory, record) = (&mut self.memory, &self.record);
        let mut position = 0;
        run.run(|| {
            if position + record.len() > memory.len() {
                position = 0;
            }
            black_box(crc32fast::hash(black_box(record)));
            if let Some(target) = memory.get_mut(position..position + record.len()) {
                target.copy_from_slice(record);
            }
            position += record.len();
            Ok(1)
        })
    }

    fn sequential_read(&self, run: TimedRun<'_>) -> Result<Measurement, CliError> {
        let mut records = self.mapped.iter();
        run.run(|| {
            let mut read = 0;
            for record in records.by_ref().take(READ_STEP) {
                black_box(crc32fast::hash(record));
                read += 1;
            }
            if read == 0 {
                records = self.mapped.iter();
            }
            Ok(read)
        })
    }

    fn point_read(&mut self, run: TimedRun<'_>) -> Result<Measurement, CliError> {
        let (mapped, random) = (&self.mapped, &mut self.random);
        run.run(|| {
            let record = mapped.get(random.below(mapped.len() as u64) as usize);
            black_box(crc32fast::hash(record.map_or(&[], |record| record)));
            Ok(1)
        })
    }
}

fn failed(operation: &str) -> impl Fn(std::io::Error) -> CliError {
    CliError::io(operation, Path::new(NAME))
}

impl ZeroFile {
    fn next_position(&mut self, bytes: usize) -> u64 {
        if self.position + bytes as u64 > PASS_BYTES {
            self.position = 0;
        }
        let position = self.position;
        self.position += bytes as u64;
        position
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        let position = self.next_position(bytes.len());
        self.file.write_at(bytes, position).map_err(failed("write"))
    }

    /// Through the map, if the file system keeps its blocks in place, as the log does.
    fn store(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        let position = self.next_position(bytes.len());
        self.file.store_at(bytes, position).map_err(failed("write"))
    }

    /// The system call alone: what the log asks after it is no part of the floor.
    fn sync(&self) -> Result<(), CliError> {
        let synced = self.file.os_file().map_or_else(|| self.file.sync(), File::sync_data);
        synced.map_err(failed("sync"))
    }

    fn write_and_sync(&mut self, bytes: &[u8]) -> Result<CallTimes, CliError> {
        let started = Instant::now();
        self.write(bytes)?;
        let written = Instant::now();
        self.sync()?;
        Ok(CallTimes { write: written - started, sync: written.elapsed(), syncs: 1 })
    }
}

/// A plain group commit: the first waiter becomes the leader. It writes and syncs all staged records
/// while the others wait.
struct GroupCommit {
    state: Mutex<Staged>,
    committed: Condvar,
    file: Mutex<(ZeroFile, CallTimes)>,
}

#[derive(Default)]
struct Staged {
    bytes: Vec<u8>,
    /// The memory of the last group, to be reused.
    spare: Vec<u8>,
    /// The group that is being staged; all groups before `committed` are done.
    group: u64,
    committed: u64,
    has_leader: bool,
    failed: bool,
}

impl GroupCommit {
    fn new(file: ZeroFile) -> GroupCommit {
        let file = Mutex::new((file, CallTimes::default()));
        GroupCommit { state: Mutex::default(), committed: Condvar::new(), file }
    }

    fn calls(&self) -> CallTimes {
        self.file.lock().1
    }

    fn append(&self, record: &[u8]) -> Result<(), CliError> {
        let mut state = self.state.lock();
        state.bytes.extend_from_slice(record);
        let mine = state.group;
        while state.committed <= mine {
            if state.failed {
                return Err(CliError::new(Exit::Failed, "a write of another producer failed"));
            }
            if state.has_leader {
                self.committed.wait(&mut state);
                continue;
            }
            state.has_leader = true;
            state.group += 1;
            let spare = std::mem::take(&mut state.spare);
            let mut bytes = std::mem::replace(&mut state.bytes, spare);
            drop(state);
            let written = self.write(&bytes);
            bytes.clear();
            state = self.state.lock();
            state.spare = bytes;
            state.has_leader = false;
            state.failed |= written.is_err();
            state.committed = state.group;
            self.committed.notify_all();
            written?;
        }
        Ok(())
    }

    fn write(&self, bytes: &[u8]) -> Result<(), CliError> {
        let (file, calls) = &mut *self.file.lock();
        calls.add(file.write_and_sync(bytes)?);
        Ok(())
    }
}
