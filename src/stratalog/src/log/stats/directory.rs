//! What lies in the directory of a log.

use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::ids::{SeqId, StreamId};
use crate::log::Log;
use crate::log::core::LogCore;
use crate::log::maintenance::checkpoint;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::scan::{Scan, ScanMode, Start};
use crate::log::state::LogState;
use crate::log::stats::Watermarks;
use crate::segment::{Segment, names};
use crate::storage::{Access, Storage, named};

/// The files of a log, and what they say. See [`Log::directory_stats`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct DirectoryStats {
    /// As [`LogStats::watermarks`](crate::LogStats::watermarks); in a log opened for reading only,
    /// `appended` is the newest SeqId that is whole in the files: see [`Log::unwitnessed`].
    pub watermarks: Watermarks,
    /// Segments that hold records, oldest first.
    pub segments: Vec<SegmentStats>,
    /// The newest checkpoint; `None` before the first.
    pub checkpoint: Option<CheckpointStats>,
    /// Bytes after the newest checkpoint: what recovery would scan.
    pub bytes_since_checkpoint: u64,
    /// Checkpoints that could not be used, and why.
    pub damaged_checkpoints: Vec<String>,
    /// The segment that was made ready for the next roll.
    pub spare: Option<FileStats>,
    /// The file that holds space for purges and recovery on a full volume.
    pub reserve: Option<FileStats>,
    /// The recycled files pool: freed segments that become the next ones.
    pub free: Vec<FileStats>,
    /// Index files, oldest first.
    pub indexes: Vec<FileStats>,
    /// Files with what a recovery or a repair cut out or copied aside.
    pub aside: Vec<FileStats>,
    /// Names that are not the log's.
    pub foreign: Vec<String>,
}

/// Figures of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentStats {
    /// The file.
    pub name: String,
    /// The first SeqId it may hold.
    pub first_seq_id: SeqId,
    /// The SeqId after its last one.
    pub end_seq_id: SeqId,
    /// Bytes of the file.
    pub file_bytes: u64,
    /// Bytes up to the end of its last committed frame; those after it are preallocated.
    pub used_bytes: u64,
    /// Bytes of batches with at least one record that is not purged, and of the control records after
    /// them. Damaged bytes count as live.
    pub live_bytes: u64,
    /// Bytes of all other frames.
    pub dead_bytes: u64,
    /// A compaction would free something of it: some of its records are purged.
    pub any_purged: bool,
    /// It was written again without its dead records, or holds what were several segments.
    pub compacted: bool,
    /// Streams that have a record in it which is not purged.
    pub live_streams: u64,
    /// One of those streams: the segment stays at least as long as its record. `None` if nothing is live:
    /// then the next purge removes the segment, or the next roll if it is the last one.
    pub holder: Option<Holder>,
}

/// What keeps a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// A stream with live records in it.
    pub stream: StreamId,
    /// The cursor of the stream with the smallest SeqId. `None` if the stream has no cursor: then only
    /// [`Log::purge`] and [`Log::delete_stream`] drop its records.
    pub cursor: Option<String>,
}

/// A checkpoint, as its file says.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointStats {
    /// The file.
    pub file: FileStats,
    /// Counts checkpoints, from 1.
    pub generation: u64,
    /// Everything up to this SeqId was durable when it was written.
    pub last_seq_id: SeqId,
    /// It was written when the log was closed.
    pub clean: bool,
}

/// A file of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FileStats {
    /// Its name in the directory.
    pub name: String,
    /// Its size.
    pub bytes: u64,
}

impl Log {
    /// What lies in the directory of the log. Costs a listing, a look at each file, and a look at each frame
    /// in the index of its segment; without an index, the headers of all frames are read. In a log opened
    /// for reading only, also a scan of everything after the newest checkpoint.
    ///
    /// # Errors
    /// [`Error::Closed`]; [`Error::Corrupt`] if a segment's header is damaged, or what is scanned;
    /// [`Error::Io`].
    pub fn directory_stats(&self) -> Result<DirectoryStats> {
        let core = &self.state().core;
        core.check_open()?;
        let storage = core.storage();
        let listing = DirectoryListing::of(storage)?;
        let loaded = checkpoint::load(storage, core.context.read_mode, &listing)?;
        let (watermarks, bytes_since_checkpoint) = if self.is_read_only() {
            self.scan_after(loaded.newest.as_ref(), &listing)?
        } else {
            (self.stats().watermarks, core.checkpoint_trigger.bytes())
        };
        let mut stats = DirectoryStats {
            watermarks,
            segments: segment_stats(self.state())?,
            bytes_since_checkpoint,
            damaged_checkpoints: loaded.damaged.iter().map(ToString::to_string).collect(),
            reserve: file_stats(storage, names::RESERVE)?,
            foreign: listing.foreign,
            ..DirectoryStats::default()
        };
        if let Some(head) = loaded.newest.map(|newest| newest.head) {
            let name = names::CHECKPOINTS[(head.generation % 2) as usize];
            stats.checkpoint = file_stats(storage, name)?.map(|file| CheckpointStats {
                file,
                generation: head.generation,
                last_seq_id: SeqId(head.next_seq).previous(),
                clean: head.clean,
            });
        }
        if listing.spare {
            stats.spare = file_stats(storage, names::SPARE)?;
        }
        for name in listing.free {
            stats.free.extend(file_stats(storage, &name)?);
        }
        for base in listing.indexes {
            stats.indexes.extend(file_stats(storage, &names::index(base))?);
        }
        for name in listing.aside {
            stats.aside.extend(file_stats(storage, &name)?);
        }
        stats.aside.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(stats)
    }

    /// How far the files of another writer have come, and their bytes after the checkpoint.
    fn scan_after(
        &self,
        checkpoint: Option<&Checkpoint>,
        listing: &DirectoryListing,
    ) -> Result<(Watermarks, u64)> {
        let core = &self.state().core;
        let start = checkpoint.map_or(Start::FIRST, Start::at);
        let scanned = Scan::new(&core.context, &listing.segments, None, ScanMode::Poll, start).run(start)?;
        let committed = self.committed();
        let watermarks = Watermarks {
            committed,
            durable: SeqId(scanned.end.durable).min(committed),
            appended: SeqId(scanned.end.next_seq).previous().max(committed),
        };
        Ok((watermarks, scanned.bytes))
    }
}

/// `None` if it is gone: names come and go while a writer is at work.
fn file_stats(storage: &dyn Storage, name: &str) -> Result<Option<FileStats>> {
    let file = match storage.open(name, Access::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("open", name, error)),
    };
    let bytes = file.size().map_err(|e| Error::io("stat", name, e))?;
    Ok(Some(FileStats { name: name.to_owned(), bytes }))
}

fn segment_stats(log: &LogState) -> Result<Vec<SegmentStats>> {
    let core = &log.core;
    let mut all = Vec::new();
    for segment in core.snapshot().iter().filter(|segment| !segment.is_empty()) {
        match one_segment(core, segment) {
            // A purge freed it meanwhile, and may have removed its file.
            _ if segment.is_freed() => {}
            Err(error) if error.is_not_found() => {
                // Beside a writer, the news may not have come here yet.
                log.refresh(ScanMode::Poll)?;
                // It has become a part of another.
                return if log.is_replaced(segment)? { segment_stats(log) } else { Err(error) };
            }
            stats => all.push(stats?),
        }
    }
    Ok(all)
}

fn one_segment(core: &LogCore, segment: &Segment) -> Result<SegmentStats> {
    let open = segment.look()?;
    let file = named::open(core.storage(), segment.name())?;
    let file_bytes = named::size(file.as_ref(), segment.name())?;
    let used_bytes = open.end().map_or_else(|| open.data_end(), |end| Ok(end.position))?.min(file_bytes);
    let usage = open.usage(|stream| core.metadata.read().wanted(stream))?;
    let controls = core.metadata.read();
    let holder = usage.holder.map(|stream| Holder {
        stream: StreamId::from_bytes(stream),
        cursor: controls.least_cursor(&stream).map(|(name, _)| name.to_owned()),
    });
    Ok(SegmentStats {
        name: segment.name().to_owned(),
        first_seq_id: SeqId(segment.base()),
        end_seq_id: SeqId(segment.end_seq()),
        file_bytes,
        used_bytes,
        live_bytes: usage.live_bytes,
        dead_bytes: usage.dead_bytes,
        compacted: open.header.compacted,
        live_streams: usage.live_streams,
        any_purged: usage.any_dead,
        holder,
    })
}
