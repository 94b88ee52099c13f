//! okaywal: one entry per append and one chunk per record.

#![allow(unsafe_code)]

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use okaywal::{
    Configuration, Entry, EntryId, LogManager, LogPosition, ReadChunkResult, SegmentReader, WriteAheadLog,
};
use parking_lot::Mutex;
use stratalog_bench::engine::{Config, Engine, EngineInfo, Lookup, Producer, Visitor};
use stratalog_bench::log::supports_recycling;

/// Keeps every record. okaywal can only do that by never checkpointing, so it appends to one growing file.
pub(super) const INFO: EngineInfo = EngineInfo {
    supports: super::allows_blocking_sync,
    ..EngineInfo::new("okaywal", |dir, config| open(dir, config, false))
};

/// Discards the log every 60 MiB and recycles its 64 MiB files, which is how okaywal is meant to be used.
pub(super) const RECYCLING: EngineInfo = EngineInfo {
    recycles: true,
    supports: supports_recycling,
    ..EngineInfo::new("okaywal-recycling", |dir, config| open(dir, config, true))
};

struct OkayWal {
    /// `None` while a scan reopens the log.
    wal: Option<WriteAheadLog>,
    dir: PathBuf,
    recycle: bool,
    /// The position of every record, which only random reads need.
    positions: Option<Mutex<Vec<LogPosition>>>,
}

fn open(dir: &Path, config: Config, recycle: bool) -> Result<Box<dyn Engine>> {
    let wal = Some(open_wal(dir, recycle, Manager::default())?);
    let positions = config.random_reads.then(Mutex::default);
    Ok(Box::new(OkayWal { wal, dir: dir.to_owned(), recycle, positions }))
}

fn open_wal(dir: &Path, recycle: bool, manager: Manager) -> io::Result<WriteAheadLog> {
    let configuration = Configuration::default_for(dir).buffer_bytes(1 << 20);
    if recycle {
        configuration.preallocate_bytes(64 << 20).checkpoint_after_bytes(60 << 20).open(manager)
    } else {
        configuration.checkpoint_after_bytes(u64::MAX).open(manager)
    }
}

impl Engine for OkayWal {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        let wal = self.wal.as_ref().context("the log is closed")?;
        Ok(Box::new(|records| {
            let mut entry = wal.begin_entry()?;
            for record in records {
                let chunk = entry.write_chunk(record)?;
                if let Some(positions) = &self.positions {
                    positions.lock().push(chunk.position);
                }
            }
            entry.commit()?;
            Ok(())
        }))
    }

    fn scan(&mut self, visit: Visitor<'_>) -> Result<()> {
        // okaywal reads sequentially only during recovery, so a scan has to reopen the log.
        self.wal.take().context("the log is closed")?.shutdown()?;
        let visit: *mut (dyn FnMut(&[u8]) + '_) = visit;
        // SAFETY: Only the lifetime changes, and the pointer is cleared before the borrow ends.
        let visit: *mut (dyn FnMut(&[u8]) + 'static) = unsafe { std::mem::transmute(visit) };
        let visitor = Arc::new(Mutex::new(Some(VisitorPtr(visit))));
        let manager = Manager { visitor: Arc::clone(&visitor), buffer: Vec::new() };
        let result = open_wal(&self.dir, self.recycle, manager);
        *visitor.lock() = None;
        self.wal = Some(result?);
        Ok(())
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        let wal = self.wal.as_ref().context("the log is closed")?;
        let positions = self.positions.as_ref().context("record positions were not tracked")?.lock();
        let mut buffer = Vec::new();
        Ok(Box::new(move |index, visit| {
            let mut chunk = wal.read_at(*positions.get(index as usize).context("record not found")?)?;
            buffer.resize(chunk.chunk_length() as usize, 0);
            chunk.read_exact(&mut buffer)?;
            ensure!(chunk.crc_is_valid()?, "record {index} is corrupt");
            visit(&buffer);
            Ok(())
        }))
    }

    fn discards_records(&self) -> bool {
        self.recycle
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.wal.context("the log is closed")?.shutdown()?)
    }
}

/// A borrowed [`Visitor`] with its lifetime erased, because a [`LogManager`] must be `'static`.
#[derive(Debug)]
struct VisitorPtr(*mut (dyn FnMut(&[u8]) + 'static));

// SAFETY: The pointer is only dereferenced during recovery, on the thread that opens the log.
unsafe impl Send for VisitorPtr {}

/// Forwards recovered records to a visitor and discards checkpointed ones.
#[derive(Debug, Default)]
struct Manager {
    visitor: Arc<Mutex<Option<VisitorPtr>>>,
    buffer: Vec<u8>,
}

impl LogManager for Manager {
    fn recover(&mut self, entry: &mut Entry<'_>) -> io::Result<()> {
        let mut visitor = self.visitor.lock();
        // Read every chunk even without a visitor. When okaywal skips a chunk itself, it loses its
        // position and treats that as the end of the log.
        while let ReadChunkResult::Chunk(mut chunk) = entry.read_chunk()? {
            self.buffer.resize(chunk.bytes_remaining() as usize, 0);
            chunk.read_exact(&mut self.buffer)?;
            if !chunk.check_crc()? {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
            }
            if let Some(VisitorPtr(visit)) = &mut *visitor {
                // SAFETY: The pointer is set only while `scan`, which borrows the visitor, is running.
                unsafe { (**visit)(&self.buffer) };
            }
        }
        Ok(())
    }

    fn checkpoint_to(&mut self, _: EntryId, _: &mut SegmentReader, _: &WriteAheadLog) -> io::Result<()> {
        Ok(())
    }
}
