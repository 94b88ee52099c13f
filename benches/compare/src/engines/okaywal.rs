//! okaywal: one entry per append and one chunk per record.
//!
//! Append workloads discard the log every 60 MiB, which lets okaywal recycle its 64 MiB files.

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

pub(super) const INFO: EngineInfo = EngineInfo {
    // Enough to cycle through the files, so that the measurement runs on recycled ones.
    warm_up_bytes: 160 << 20,
    supports: super::allows_blocking_sync,
    ..EngineInfo::new("okaywal", open)
};

struct OkayWal {
    /// `None` while a scan reopens the log.
    wal: Option<WriteAheadLog>,
    dir: PathBuf,
    retain_all: bool,
    /// The position of every record, if `retain_all` is set.
    positions: Mutex<Vec<LogPosition>>,
}

fn open(dir: &Path, config: Config) -> Result<Box<dyn Engine>> {
    let retain_all = config.retain_all;
    let wal = Some(open_wal(dir, retain_all, Manager::default())?);
    Ok(Box::new(OkayWal { wal, dir: dir.to_owned(), retain_all, positions: Mutex::default() }))
}

fn open_wal(dir: &Path, retain_all: bool, manager: Manager) -> io::Result<WriteAheadLog> {
    Configuration::default_for(dir)
        .preallocate_bytes(64 << 20)
        .checkpoint_after_bytes(if retain_all { u64::MAX } else { 60 << 20 })
        .buffer_bytes(1 << 20)
        .open(manager)
}

impl Engine for OkayWal {
    fn producer(&self, _id: usize) -> Result<Producer<'_>> {
        let wal = self.wal.as_ref().context("the log is closed")?;
        Ok(Box::new(|records| {
            let mut entry = wal.begin_entry()?;
            for record in records {
                let chunk = entry.write_chunk(record)?;
                if self.retain_all {
                    self.positions.lock().push(chunk.position);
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
        let result = open_wal(&self.dir, self.retain_all, manager);
        *visitor.lock() = None;
        self.wal = Some(result?);
        Ok(())
    }

    fn lookup(&self) -> Result<Lookup<'_>> {
        let wal = self.wal.as_ref().context("the log is closed")?;
        let positions = self.positions.lock();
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
        !self.retain_all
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
