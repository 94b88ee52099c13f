//! Statistics about a log, and the reports of recovery, compaction and snapshots.

use std::collections::BTreeMap;

use crate::error::{Error, Result};
use crate::format::checkpoint::{Checkpoint, StreamState};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::maintenance::checkpoint;
use crate::log::read::skip_unreadable;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::{Scan, ScanStart};
use crate::segment::{Segment, names};
use crate::storage::{Access, Space, Storage, file_ops};
use crate::sync::atomic::Ordering;

pub use crate::log::maintenance::compaction::{CompactReport, CompactionStats};
pub use crate::log::maintenance::retention::{OverrunCursor, RetentionStats};
pub use crate::log::recovery::apply::{RecoveryReport, TornTail};
pub use crate::log::snapshot::{SnapshotOrigin, SnapshotReport};

/// A snapshot of a log's in-memory statistics, returned by [`Log::stats`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LogStats {
    /// The last appended, committed and durable SeqIds.
    pub watermarks: Watermarks,
    /// The size of the batches waiting to be committed, in bytes.
    pub queued_bytes: u64,
    /// Commit counters since the log was opened.
    pub commits: CommitStats,
    /// The number of non-empty segments.
    pub segments: usize,
    /// The number of segments whose file is open or mapped: at most 1,024, plus those in use by readers.
    pub open_segments: usize,
    /// The generation of the last checkpoint, or 0 if there is none.
    pub checkpoint_generation: u64,
    /// The number of bytes committed since the last checkpoint, which recovery would have to scan.
    pub bytes_since_checkpoint: u64,
    /// Statistics about the records purged by retention.
    pub retention: RetentionStats,
    /// Statistics about background compaction.
    pub compaction: CompactionStats,
    /// The number of tracked producers, which is limited by
    /// [`Options::max_producers`](crate::Options::max_producers).
    pub producers: u64,
    /// The latest timestamp assigned, in microseconds since the Unix epoch. New records never get an earlier
    /// timestamp, even if the clock steps back. See [`Log::reset_time`].
    pub newest_unix_micros: i64,
    /// The last error of a background task that will be retried.
    pub background_error: Option<String>,
}

/// The progress of a log's writes. Neither `committed` nor `durable` exceeds `appended`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Watermarks {
    /// The last committed SeqId.
    pub committed: SeqId,
    /// The SeqId up to which all records would survive a power loss. In a read-only log, this is a lower
    /// bound.
    pub durable: SeqId,
    /// The last assigned SeqId. Records after `committed` are still in flight.
    pub appended: SeqId,
}

/// Commit counters, accumulated since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct CommitStats {
    /// The number of groups written. A group consists of the batches that were committed together.
    pub groups: u64,
    /// The number of records written.
    pub records: u64,
    /// The number of bytes written, including frame headers.
    pub bytes: u64,
    /// The number of segment and directory syncs, including those that prepare space between commits.
    pub syncs: u64,
}

/// Implements [`Log::stats`].
pub(crate) fn log_stats(log: &Log) -> LogStats {
    let inner = log.inner();
    let (appended, queued_bytes, producers, newest_unix_micros) = {
        let state = inner.appender.lock();
        let sequencer = &state.sequencer;
        let appended = SeqId(sequencer.next_seq).previous();
        (appended, state.queued_bytes, sequencer.producers.count(), sequencer.last_micros)
    };
    let (counters, segments) = (&inner.appender.counters(), inner.segments());
    let background_error = inner.background_error.lock().clone();
    let background_error = background_error.or_else(|| inner.compactor.schedule.error());
    LogStats {
        watermarks: Watermarks { committed: log.committed(), durable: log.durable(), appended },
        queued_bytes,
        commits: CommitStats {
            groups: counters.groups.load(Ordering::Relaxed),
            records: counters.records.load(Ordering::Relaxed),
            bytes: counters.bytes.load(Ordering::Relaxed),
            syncs: counters.syncs.load(Ordering::Relaxed),
        },
        segments: segments.iter().filter(|segment| !segment.is_empty()).count(),
        open_segments: segments.iter().filter(|segment| segment.is_open()).count(),
        checkpoint_generation: inner.checkpointer.generation(),
        bytes_since_checkpoint: inner.signals.checkpoint.bytes(),
        retention: inner.retention.stats(),
        compaction: inner.compactor.schedule.stats(),
        producers,
        newest_unix_micros,
        background_error: background_error.as_ref().map(ToString::to_string),
    }
}

/// The disk space that a log uses and has left, returned by [`Log::disk_usage`].
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct DiskUsage {
    /// The size in bytes of the files in the log's directory, including preallocated space.
    pub log_bytes: u64,
    /// The size and free space of the volume, if the storage reports them.
    pub volume: Option<Space>,
}

/// Implements [`Log::disk_usage`].
pub(crate) fn disk_usage(log: &LogInner) -> Result<DiskUsage> {
    log.check_open()?;
    let storage = log.storage();
    let files =
        file_ops::list(storage)?.into_iter().filter(|entry| entry.is_file && entry.name != names::LOCK);
    // A file may have been removed since the listing, or belong to another user.
    let log_bytes = files.filter_map(|file| file_ops::size_by_name(storage, &file.name).ok()).sum();
    Ok(DiskUsage { log_bytes, volume: storage.space() })
}

/// Implements [`Log::record_metrics`].
#[cfg(feature = "metrics")]
pub(crate) fn record_metrics(log: &Log) -> Result<()> {
    let set = |name: &'static str, help: &'static str, value: u64| {
        metrics::gauge!(description: help, name).set(value as f64);
    };
    let is_full = log.check_writable().is_err_and(|error| error.is_volume_full());
    let (stats, usage) = (log.stats(), log.disk_usage()?);
    set("stratalog_log_bytes", "Size of the log", usage.log_bytes);
    set("stratalog_segments", "Segments that contain records", stats.segments as u64);
    set("stratalog_producers", "Producers tracked for deduplication", stats.producers);
    set("stratalog_queued_bytes", "Size of the batches waiting to be committed", stats.queued_bytes);
    set("stratalog_volume_full", "Whether the volume has no space for another segment", is_full.into());
    if let Some(volume) = usage.volume {
        set("stratalog_volume_bytes", "Size of the volume", volume.total_bytes);
        set("stratalog_volume_available_bytes", "Free space on the volume", volume.available_bytes);
    }
    Ok(())
}

/// Implements [`Log::record_cursor_metrics`].
#[cfg(feature = "metrics")]
pub(crate) fn record_cursor_metrics(log: &Log) {
    let mut lags = BTreeMap::<String, u64>::new();
    for cursor in log.cursors() {
        let lag = log.backlog(cursor.stream, &cursor.name);
        *lags.entry(cursor.name).or_default() += lag;
    }
    metrics::describe_gauge!("stratalog_cursor_lag_records", "Unconsumed records, by cursor name");
    for (name, lag) in lags {
        metrics::gauge!("stratalog_cursor_lag_records", "name" => name).set(lag as f64);
    }
}

/// Statistics about the files of a log, returned by [`Log::directory_stats`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct DirectoryStats {
    /// The last appended, committed and durable SeqIds. In a read-only log, `appended` is the last complete
    /// record in the files. See [`Log::unconfirmed_records`].
    pub watermarks: Watermarks,
    /// The non-empty segments, oldest first.
    pub segments: Vec<SegmentStats>,
    /// The last checkpoint, if there is one.
    pub checkpoint: Option<CheckpointStats>,
    /// The number of bytes after the last checkpoint, which recovery would have to scan.
    pub bytes_since_checkpoint: u64,
    /// An error message for each unusable checkpoint.
    pub corrupt_checkpoints: Vec<String>,
    /// The file preallocated for the next segment.
    pub spare: Option<FileStats>,
    /// The file that holds space for purges and recovery on a full volume.
    pub reserve: Option<FileStats>,
    /// The files of freed segments that are kept for reuse.
    pub recycled: Vec<FileStats>,
    /// The index files, oldest first.
    pub indexes: Vec<FileStats>,
    /// The files that preserve data removed or replaced by recovery or repair.
    pub quarantined: Vec<FileStats>,
    /// The names of files that do not belong to the log.
    pub foreign: Vec<String>,
}

/// Statistics about a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentStats {
    /// The file name.
    pub name: String,
    /// The start of the segment's SeqId range (inclusive).
    pub first_seq_id: SeqId,
    /// The end of the segment's SeqId range (exclusive).
    pub end_seq_id: SeqId,
    /// The file size in bytes.
    pub file_bytes: u64,
    /// The number of bytes up to the end of the last committed frame. The rest of the file is preallocated.
    pub used_bytes: u64,
    /// The size in bytes of the batches that contain an unpurged record, and of the control records after
    /// them. Corrupt bytes count as live.
    pub live_bytes: u64,
    /// The size in bytes of all other frames.
    pub dead_bytes: u64,
    /// Whether the segment contains purged records that compaction would remove.
    pub any_purged: bool,
    /// Whether the segment was produced by compaction or by merging segments.
    pub compacted: bool,
    /// The number of streams with unpurged records in the segment.
    pub live_streams: u64,
    /// A stream that prevents the segment from being freed. If there is none, the next purge frees the
    /// segment, or the next segment roll does if this is the last segment.
    pub pinned_by: Option<SegmentPin>,
}

/// The stream and cursor that prevent a segment from being freed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentPin {
    /// A stream with live records in the segment.
    pub stream: StreamId,
    /// The name of the stream's slowest cursor. If the stream has no cursors, use [`Log::purge`] or
    /// [`Log::delete_stream`] to remove its records.
    pub cursor: Option<String>,
}

/// Information about a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointStats {
    /// The checkpoint file.
    pub file: FileStats,
    /// The checkpoint's sequence number, starting at 1.
    pub generation: u64,
    /// The SeqId up to which the log was durable when the checkpoint was written.
    pub last_seq_id: SeqId,
    /// Whether the checkpoint was written during a clean shutdown.
    pub clean: bool,
}

/// The name and size of a file in the log's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FileStats {
    /// The file name.
    pub name: String,
    /// The file size in bytes.
    pub bytes: u64,
}

/// Makes one attempt at [`Log::directory_stats`]. Returns `None` if a segment was replaced meanwhile.
pub(crate) fn directory_stats(log: &Log) -> Result<Option<DirectoryStats>> {
    let inner = log.inner();
    let storage = inner.storage();
    let listing = DirectoryListing::read(storage)?;
    let checkpoints = checkpoint::load(storage, inner.context.read_mode, &listing)?;
    let (watermarks, bytes_since_checkpoint) = if log.is_read_only() {
        scan_tail(log, checkpoints.newest.as_ref(), &listing)?
    } else {
        (log.stats().watermarks, inner.signals.checkpoint.bytes())
    };
    let Some(segments) = all_segment_stats(inner)? else { return Ok(None) };
    let mut stats = DirectoryStats {
        watermarks,
        segments,
        bytes_since_checkpoint,
        corrupt_checkpoints: checkpoints.corrupt.iter().map(ToString::to_string).collect(),
        reserve: file_stats(storage, names::RESERVE)?,
        foreign: listing.foreign,
        ..DirectoryStats::default()
    };
    if let Some(header) = checkpoints.newest.map(|newest| newest.header) {
        let name = names::checkpoint(header.generation);
        stats.checkpoint = file_stats(storage, name)?.map(|file| CheckpointStats {
            file,
            generation: header.generation,
            last_seq_id: SeqId(header.next_seq).previous(),
            clean: header.clean,
        });
    }
    if listing.spare {
        stats.spare = file_stats(storage, names::SPARE)?;
    }
    for name in listing.recycled {
        stats.recycled.extend(file_stats(storage, &name)?);
    }
    for base in listing.indexes {
        stats.indexes.extend(file_stats(storage, &names::index(base))?);
    }
    for name in listing.quarantined {
        stats.quarantined.extend(file_stats(storage, &name)?);
    }
    stats.quarantined.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(Some(stats))
}

/// Scans a read-only log from its checkpoint. Returns the writer's watermarks and the number of bytes
/// scanned.
fn scan_tail(
    log: &Log,
    checkpoint: Option<&Checkpoint>,
    listing: &DirectoryListing,
) -> Result<(Watermarks, u64)> {
    let inner = log.inner();
    let start = checkpoint.map_or(ScanStart::FIRST, ScanStart::from_checkpoint);
    let scan = Scan::run(inner.context.files(), &listing.segments, None, ScanMode::Poll, start)?;
    let committed = log.committed();
    let watermarks = Watermarks {
        committed,
        durable: SeqId(scan.end.durable).min(committed),
        appended: SeqId(scan.end.next_seq).previous().max(committed),
    };
    Ok((watermarks, scan.bytes))
}

/// Returns `None` if the file does not exist, since a running writer may remove it at any time.
fn file_stats(storage: &dyn Storage, name: &str) -> Result<Option<FileStats>> {
    let file = match storage.open(name, Access::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("open", name, error)),
    };
    let bytes = file.size().map_err(|e| Error::io("stat", name, e))?;
    Ok(Some(FileStats { name: name.to_owned(), bytes }))
}

fn all_segment_stats(log: &LogInner) -> Result<Option<Vec<SegmentStats>>> {
    let mut segments = Vec::new();
    for segment in log.segments().iter().filter(|segment| !segment.is_empty()) {
        match segment_stats(log, segment) {
            // A concurrent purge freed the segment and may have removed its file.
            _ if segment.is_freed() => {}
            Err(error) if error.is_not_found() && log.is_replaced(segment)? => return Ok(None),
            stats => segments.push(stats?),
        }
    }
    Ok(Some(segments))
}

fn segment_stats(log: &LogInner, segment: &Segment) -> Result<SegmentStats> {
    let open = segment.open_uncached()?;
    let file_bytes = file_ops::size_by_name(log.storage(), segment.name())?;
    let used_bytes = open.end().map_or_else(|| open.data_end(), |end| Ok(end.position))?.min(file_bytes);
    let usage = open.usage(|stream| log.metadata.read().live_ranges(stream))?;
    let control_state = log.metadata.read();
    let pinned_by = usage.pinned_by.map(|stream| SegmentPin {
        stream,
        cursor: control_state.slowest_cursor(&stream).map(|(name, _)| name.to_owned()),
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
        pinned_by,
    })
}

/// Returns the size of each stream's live batches, according to the indexes. Corrupt segments are left out.
pub(crate) fn stream_sizes(log: &Log) -> Result<BTreeMap<StreamId, u64>> {
    let log = log.inner();
    'restart: loop {
        log.check_open()?;
        let mut sizes = BTreeMap::new();
        for segment in log.segments().iter().filter(|segment| !segment.is_empty()) {
            let live_ranges = |stream: &StreamId| log.metadata.read().live_ranges(stream);
            let batches = segment.open_uncached().and_then(|open| open.live_batches(live_ranges));
            if batches.as_ref().is_err_and(Error::is_not_found) && log.is_replaced(segment)? {
                continue 'restart;
            }
            for batch in skip_unreadable(log, segment, batches.map(Some))?.unwrap_or_default() {
                *sizes.entry(batch.stream).or_default() += batch.bytes;
            }
        }
        return Ok(sizes);
    }
}

/// Statistics about a stream, returned by [`Log::stream`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamStats {
    /// The stream ID.
    pub stream: StreamId,
    /// The log offset of the last record. Unless offsets were skipped, this is the number of records ever
    /// added.
    pub last_log_offset: LogOffset,
    /// The SeqId of the first record, even if it has been purged.
    pub first_seq_id: SeqId,
    /// The SeqId of the last record.
    pub last_seq_id: SeqId,
}

impl StreamStats {
    pub(crate) fn from_state(id: StreamId, state: StreamState) -> StreamStats {
        StreamStats {
            stream: id,
            last_log_offset: LogOffset(state.next_log_offset).previous(),
            first_seq_id: SeqId(state.first_seq),
            last_seq_id: SeqId(state.last_seq),
        }
    }
}

/// Implements [`Log::streams`].
pub(crate) fn all_stream_stats(log: &Log) -> Vec<StreamStats> {
    let inner = log.inner();
    let mut states = inner.appender.lock().sequencer.committed_streams(inner.last_visible_seq());
    let forks: Vec<_> = inner.metadata.read().forks().fork_points().map(|(id, _)| id).collect();
    for id in forks {
        let entry = states.binary_search_by_key(&id, |(id, _)| *id).ok().and_then(|i| states.get_mut(i));
        if let Some(((_, entry), state)) = entry.zip(inner.committed_stream(id)) {
            *entry = state;
        }
    }
    states.into_iter().map(|(id, state)| StreamStats::from_state(id, state)).collect()
}
