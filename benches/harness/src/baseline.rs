//! Baselines: the minimum I/O and checksum work that each workload requires.
//!
//! A baseline has no file format, index or recovery, so it shows what the disk, kernel and CPU allow.

use std::fs::File;
use std::io::{IoSlice, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use memmap2::MmapMut;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};

use crate::Workload;
use crate::engine::{Config, Engine, EngineInfo, Lookup, OpenFn, Producer, Visitor};
use crate::group_commit::GroupCommit;

const CHECKSUM_BYTES: usize = size_of::<u32>();
/// Durable overwrites wrap around at this size, which bounds the time spent zero-filling.
const MAX_RING_BYTES: u64 = 256 << 20;
/// Large writes give the page cache large folios, which makes later overwrites cheaper.
const ZERO_FILL_BYTES: usize = 1 << 20;
/// Larger reads are slower, because they overlap less with the kernel's readahead.
const READ_BYTES: usize = 128 << 10;

/// Overwrites a zero-filled file, which is the best case for the file system.
pub const OVERWRITE: EngineInfo = baseline(
    "baseline",
    |workload| {
        is_sustained_append(workload) || matches!(workload, Workload::SequentialRead | Workload::RandomRead)
    },
    |dir, config| open(dir, config, true),
);

/// Writes to preallocated blocks that were never written before, as a growing log does.
pub const NEW_BLOCKS: EngineInfo = baseline(
    "baseline-new-blocks",
    |workload| is_sustained_append(workload) || matches!(workload, Workload::OpenLoop { .. }),
    |dir, config| open(dir, config, false),
);

/// Appends records to one file without checksums, and syncs it only at the end of a measurement.
pub const PLAIN_FILE: EngineInfo = EngineInfo {
    supports: |workload| matches!(workload, Workload::BulkLoad | Workload::ColdReplay),
    ..EngineInfo::new("plain-file", |dir, config| {
        let file = File::options().read(true).append(true).create(true).open(dir.join("data"))?;
        Ok(Box::new(PlainFile { file, record_bytes: config.record_bytes }))
    })
};

fn is_sustained_append(workload: Workload) -> bool {
    workload.is_append()
        && !matches!(workload, Workload::OpenLoop { .. } | Workload::BulkLoad | Workload::Queue { .. })
}

const fn baseline(name: &'static str, supports: fn(Workload) -> bool, open: OpenFn) -> EngineInfo {
    EngineInfo { can_reopen: false, supports, ..EngineInfo::new(name, open) }
}

fn buffered_capacity(config: Config) -> u64 {
    config.capacity_bytes.div_ceil(config.record_bytes as u64) * (CHECKSUM_BYTES + config.record_bytes) as u64
}

fn open(dir: &Path, config: Config, zero_fill: bool) -> Result<Box<dyn Engine>> {
    let capacity = match (config.durable, zero_fill) {
        (true, true) => config.capacity_bytes.min(MAX_RING_BYTES),
        (true, false) => config.capacity_bytes,
        (false, _) => buffered_capacity(config),
    };
    let file = File::create_new(dir.join("data"))?;
    if zero_fill {
        let zeros = vec![0; ZERO_FILL_BYTES];
        for position in (0..capacity).step_by(ZERO_FILL_BYTES) {
            file.write_all_at(&zeros, position)?;
        }
    } else {
        fallocate(&file, FallocateFlags::empty(), 0, capacity)?;
    }
    file.sync_all()?;
    if config.durable {
        let ring = RingFile { file, capacity, position: 0 };
        return Ok(Box::new(Durable(GroupCommit::new(ring, |ring, group| ring.commit(&group.bytes)))));
    }
    #[allow(unsafe_code)]
    // SAFETY: The file is private to this run and is never truncated. It is only written under the
    // mutex that guards the mapping, while no slice of the mapping is borrowed.
    let map = unsafe { MmapMut::map_mut(&file)? };
    Ok(Box::new(Buffered {
        file,
        entry_bytes: CHECKSUM_BYTES + config.record_bytes,
        data: Mutex::new((map, 0)),
    }))
}

/// Commits the records of all waiting producers with one `pwrite` and one `fdatasync`.
struct Durable(GroupCommit<RingFile>);

impl Engine for Durable {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(|records| self.0.append(records)))
    }

    fn scan(&mut self, _visit: Visitor<'_>) -> Result<()> {
        bail!("the durable baseline is write-only")
    }
}

struct RingFile {
    file: File,
    capacity: u64,
    position: u64,
}

impl RingFile {
    fn commit(&mut self, bytes: &[u8]) -> Result<()> {
        if self.position + bytes.len() as u64 > self.capacity {
            self.position = 0;
        }
        self.file.write_all_at(bytes, self.position)?;
        self.file.sync_data()?;
        self.position += bytes.len() as u64;
        Ok(())
    }
}

struct PlainFile {
    file: File,
    record_bytes: usize,
}

impl Engine for PlainFile {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        Ok(Box::new(|records| {
            let mut slices: Vec<_> = records.iter().map(|record| IoSlice::new(record)).collect();
            let mut rest = &mut slices[..];
            while !rest.is_empty() {
                let written = (&self.file).write_vectored(rest)?;
                IoSlice::advance_slices(&mut rest, written);
            }
            Ok(())
        }))
    }

    fn finish_appends(&self) -> Result<()> {
        Ok(self.file.sync_data()?)
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        let len = self.file.metadata()?.len() as usize;
        let mut buffer = vec![0; READ_BYTES.next_multiple_of(self.record_bytes)];
        for position in (0..len).step_by(buffer.len()) {
            buffer.truncate(len - position);
            self.file.read_exact_at(&mut buffer, position as u64)?;
            buffer.chunks(self.record_bytes).for_each(&mut *visit);
        }
        Ok(())
    }
}

/// Stores fixed-size entries, each a CRC-32 followed by a record, without syncing.
///
/// Single records are copied into a memory map and batches are written with one `pwrite`, since that
/// is the faster method in each case. Supports one producer at a time.
struct Buffered {
    file: File,
    entry_bytes: usize,
    /// The mapping and the number of bytes in use.
    data: Mutex<(MmapMut, usize)>,
}

impl Engine for Buffered {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        let mut data = self.data.lock();
        let mut buffer = Vec::new();
        Ok(Box::new(move |records| {
            let (map, len) = &mut *data;
            let end = *len + records.len() * self.entry_bytes;
            ensure!(end <= map.len(), "the baseline's file is full");
            if records.len() > 1 {
                buffer.resize(end - *len, 0);
                encode(records, &mut buffer);
                self.file.write_all_at(&buffer, *len as u64)?;
            } else {
                encode(records, &mut map[*len..end]);
            }
            *len = end;
            Ok(())
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        let (map, len) = self.data.get_mut();
        map[..*len].chunks_exact(self.entry_bytes).try_for_each(|entry| decode(entry).map(&mut *visit))
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        let data = self.data.lock();
        Ok(Box::new(move |index, visit| {
            let start = index as usize * self.entry_bytes;
            decode(data.0.get(start..start + self.entry_bytes).context("record not found")?).map(visit)
        }))
    }
}

fn encode(records: &[&[u8]], mut output: &mut [u8]) {
    for record in records {
        let (entry, rest) = output.split_at_mut(CHECKSUM_BYTES + record.len());
        entry[..CHECKSUM_BYTES].copy_from_slice(&crc32fast::hash(record).to_ne_bytes());
        entry[CHECKSUM_BYTES..].copy_from_slice(record);
        output = rest;
    }
}

fn decode(entry: &[u8]) -> Result<&[u8]> {
    let (checksum, record) = entry.split_at(CHECKSUM_BYTES);
    ensure!(crc32fast::hash(record).to_ne_bytes() == checksum, "checksum mismatch");
    Ok(record)
}
