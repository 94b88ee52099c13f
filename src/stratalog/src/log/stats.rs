//! Statistics about a log, and the reports of recovery, compaction and snapshots.

use crate::error::{Error, Result};
use crate::format::checkpoint::{Checkpoint, StreamState};
use crate::format::control::Point;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::maintenance::checkpoint;
use crate::log::metadata::cursors;
use crate::log::metadata::streams::{self, StreamStates, inherit};
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::scan::{Scan, ScanStart};
use crate::segment::{Segment, names};
use crate::storage::{Access, Storage, file_ops};
use crate::sync::atomic::Ordering;

pub use crate::log::maintenance::compaction::{CompactReport, CompactionStats};
pub use crate::log::maintenance::retention::{OverrunCursor, RetentionStats};
pub use crate::log::recovery::apply::{RecoveryReport, TornTail};
pub use crate::log::snapshot::{SnapshotOrigin, SnapshotReport};

/// Figures of a log at one moment, all from memory. See [`Log::stats`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LogStats {
    /// How far the log has come.
    pub watermarks: Watermarks,
    /// Bytes of batches that wait for their commit.
    pub queued_bytes: u64,
    /// The work of all commits since the log was opened.
    pub commits: CommitStats,
    /// Segments that hold records.
    pub segments: usize,
    /// Segments whose file is open or mapped: at most 1,024, and those in which a reader stands.
    pub open_segments: usize,
    /// Generation of the newest checkpoint; 0 before the first.
    pub checkpoint_generation: u64,
    /// Bytes committed since the newest checkpoint: what recovery would scan.
    pub bytes_since_checkpoint: u64,
    /// What retention dropped.
    pub retention: RetentionStats,
    /// What it compacted by itself.
    pub compaction: CompactionStats,
    /// Producers of which the last batch is remembered: at most
    /// [`Options::max_producers`](crate::Options::max_producers).
    pub producers: u64,
    /// The time of the newest frame, in microseconds since 1970: no later one gets an earlier time, wherever the
    /// clock is. See [`Log::reset_time`].
    pub newest_unix_micros: i64,
    /// The last failure of background work that will be tried again.
    pub background_error: Option<String>,
}

/// How far a log has come: `committed <= appended`, and `durable <= appended`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Watermarks {
    /// The newest committed SeqId.
    pub committed: SeqId,
    /// Every SeqId up to here survives a power cut. In a log opened for reading only, as far as the files
    /// witness it.
    pub durable: SeqId,
    /// The newest SeqId that a batch has. The commit of those after `committed` is under way.
    pub appended: SeqId,
}

/// The work of all commits since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct CommitStats {
    /// Groups written.
    pub groups: u64,
    /// Records in them.
    pub records: u64,
    /// Bytes of frames in them.
    pub bytes: u64,
    /// Syncs of segments and of the directory.
    pub syncs: u64,
}

/// Implements [`Log::stats`].
pub(crate) fn log_stats(log: &Log) -> LogStats {
    let inner = log.inner();
    let (appended, queued_bytes, producers, newest_unix_micros) = {
        let state = inner.appender.lock();
        let numbers = &state.sequencer;
        let appended = SeqId(numbers.next_seq).previous();
        (appended, state.queued_bytes, numbers.producers.count(), numbers.last_micros)
    };
    let (counters, segments) = (&inner.counters, inner.segments());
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
        bytes_since_checkpoint: inner.checkpoint_trigger.bytes(),
        retention: inner.retention.stats(),
        compaction: inner.compactor.schedule.stats(),
        producers,
        newest_unix_micros,
        background_error: background_error.as_ref().map(ToString::to_string),
    }
}

/// The files of a log, and what they say. See [`Log::directory_stats`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct DirectoryStats {
    /// As [`LogStats::watermarks`](crate::stats::LogStats::watermarks); in a log opened for reading only,
    /// `appended` is the newest SeqId that is whole in the files: see [`Log::unconfirmed_records`].
    pub watermarks: Watermarks,
    /// Segments that hold records, oldest first.
    pub segments: Vec<SegmentStats>,
    /// The newest checkpoint; `None` before the first.
    pub checkpoint: Option<CheckpointStats>,
    /// Bytes after the newest checkpoint: what recovery would scan.
    pub bytes_since_checkpoint: u64,
    /// Checkpoints that could not be used, and why.
    pub corrupt_checkpoints: Vec<String>,
    /// The segment that was made ready for the next roll.
    pub spare: Option<FileStats>,
    /// The file that holds space for purges and recovery on a full volume.
    pub reserve: Option<FileStats>,
    /// The recycled files pool: freed segments that become the next ones.
    pub recycled: Vec<FileStats>,
    /// Index files, oldest first.
    pub indexes: Vec<FileStats>,
    /// Files with what a recovery or a repair cut out or copied aside.
    pub quarantined: Vec<FileStats>,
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
    pub pinned_by: Option<SegmentPin>,
}

/// What keeps a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentPin {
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

/// Implements [`Log::directory_stats`].
pub(crate) fn directory_stats(log: &Log) -> Result<DirectoryStats> {
    let inner = log.inner();
    inner.check_open()?;
    let storage = inner.storage();
    let listing = DirectoryListing::read(storage)?;
    let loaded = checkpoint::load(storage, inner.context.read_mode, &listing)?;
    let (watermarks, bytes_since_checkpoint) = if log.is_read_only() {
        scan_after(log, loaded.newest.as_ref(), &listing)?
    } else {
        (log.stats().watermarks, inner.checkpoint_trigger.bytes())
    };
    let mut stats = DirectoryStats {
        watermarks,
        segments: segment_stats(log.inner())?,
        bytes_since_checkpoint,
        corrupt_checkpoints: loaded.corrupt.iter().map(ToString::to_string).collect(),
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
    Ok(stats)
}

/// How far the files of another writer have come, and their bytes after the checkpoint.
fn scan_after(
    log: &Log,
    checkpoint: Option<&Checkpoint>,
    listing: &DirectoryListing,
) -> Result<(Watermarks, u64)> {
    let inner = log.inner();
    let start = checkpoint.map_or(ScanStart::FIRST, ScanStart::from_checkpoint);
    let scanned = Scan::new(&inner.context, &listing.segments, None, ScanMode::Poll, start).run(start)?;
    let committed = log.committed();
    let watermarks = Watermarks {
        committed,
        durable: SeqId(scanned.end.durable).min(committed),
        appended: SeqId(scanned.end.next_seq).previous().max(committed),
    };
    Ok((watermarks, scanned.bytes))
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

fn segment_stats(log: &LogInner) -> Result<Vec<SegmentStats>> {
    let mut all = Vec::new();
    for segment in log.segments().iter().filter(|segment| !segment.is_empty()) {
        match one_segment(log, segment) {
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

fn one_segment(log: &LogInner, segment: &Segment) -> Result<SegmentStats> {
    let open = segment.open_uncached()?;
    let file = file_ops::open(log.storage(), segment.name())?;
    let file_bytes = file_ops::size(file.as_ref(), segment.name())?;
    let used_bytes = open.end().map_or_else(|| open.data_end(), |end| Ok(end.position))?.min(file_bytes);
    let usage = open.usage(|stream| log.metadata.read().live_ranges(stream))?;
    let controls = log.metadata.read();
    let holder = usage.holder.map(|stream| SegmentPin {
        stream,
        cursor: controls.slowest_cursor(&stream).map(|(name, _)| name.to_owned()),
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
        pinned_by: holder,
    })
}

/// Figures of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamStats {
    /// The stream.
    pub stream: StreamId,
    /// log_offset of its newest record: the number of records it ever got.
    pub last_log_offset: LogOffset,
    /// SeqId of its first record, purged or not.
    pub first_seq_id: SeqId,
    /// SeqId of its newest record.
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

/// Implements [`Log::stream`].
pub(crate) fn stream_stats(log: &Log, stream: StreamId) -> Result<Option<StreamStats>> {
    if !log.is_read_only() {
        return Ok(log.cached_stream_stats(stream));
    }
    let metadata = &log.inner().metadata;
    let (known, next_seq) = metadata.hint(stream);
    let mut state = known.filter(|state| state.next_log_offset > 1);
    for record in log.stream_reader_by_seq_id(stream, SeqId(next_seq)..)? {
        let record = match record {
            Err(Error::Purged { .. }) => continue,
            other => other?,
        };
        take(&mut state, record.log_offset, record.seq_id);
    }
    pass_purged(&mut state, metadata.purge_point(stream));
    if let Some((first, last)) = metadata.inherited(stream) {
        let first = match metadata.hint(first).0 {
            Some(known) => known.first_seq,
            // What came since the checkpoint is read, as above.
            None => log.stream_reader(stream, ..)?.peek_position()?.map_or(last.seq, |(seq, _)| seq),
        };
        inherit(&mut state, first, last);
    }
    Ok(state.map(|state| StreamStats::from_state(stream, state)))
}

/// Implements [`Log::streams`].
pub(crate) fn all_stream_stats(log: &Log) -> Result<Vec<StreamStats>> {
    if !log.is_read_only() {
        return Ok(all_cached_stream_stats(log));
    }
    let metadata = &log.inner().metadata;
    let (table, next_seq) = metadata.hints();
    let mut newer = StreamStates::default();
    for record in log.reader(SeqId(next_seq)..)? {
        let record = record?;
        let id = record.stream;
        let mut state = newer.get(&id).copied().or_else(|| table.find(&id));
        state = state.filter(|state| state.next_log_offset > 1);
        take(&mut state, record.log_offset, record.seq_id);
        newer.extend(state.map(|state| (id, state)));
    }
    for (id, purged) in metadata.read().purge_points() {
        let mut state = newer.get(&id).copied().or_else(|| table.find(&id));
        pass_purged(&mut state, purged);
        newer.extend(state.map(|state| (id, state)));
    }
    let forks: Vec<_> = metadata.read().forks().fork_points().collect();
    for (id, last) in forks {
        let known = |id: &StreamId| newer.get(id).copied().or_else(|| table.find(id));
        let first = metadata.inherited(id).and_then(|(first, _)| known(&first));
        let mut state = known(&id);
        inherit(&mut state, first.map_or(last.seq, |known| known.first_seq), last);
        newer.extend(state.map(|state| (id, state)));
    }
    let all = streams::merge(&newer, &table);
    Ok(all.into_iter().map(|(id, state)| StreamStats::from_state(id, state)).collect())
}

/// Implements [`Log::unconfirmed_records`].
pub(crate) fn unconfirmed_records(log: &Log) -> Result<u64> {
    let inner = log.inner();
    inner.check_open()?;
    let Some(place) = &inner.follower else { return Ok(0) };
    let start = *place.lock();
    let listing = DirectoryListing::read(inner.storage())?;
    let scanned = Scan::new(&inner.context, &listing.segments, None, ScanMode::Poll, start).run(start)?;
    let visible = scanned.end.durable.max(scanned.end.committed);
    Ok((scanned.end.next_seq - 1).saturating_sub(visible))
}

/// Implements [`Log::log_offset_at`].
pub(crate) fn committed_offset_at(log: &Log, stream: StreamId, seq_id: SeqId) -> Result<LogOffset> {
    let committed = log.committed();
    if seq_id > committed {
        return Err(Error::NotCommitted { seq_id, committed });
    }
    if !log.is_read_only() {
        return cursors::log_offset_at(log.inner(), stream, seq_id).map(LogOffset);
    }
    let next = log.stream_reader_by_seq_id(stream, seq_id.next()..)?.peek_position()?;
    match next {
        Some((_, log_offset)) => Ok(LogOffset(log_offset).previous()),
        None => Ok(log.stream(stream)?.map_or(LogOffset(0), |known| known.last_log_offset)),
    }
}

/// Implements [`Log::all_cached_stream_stats`].
pub(crate) fn all_cached_stream_stats(log: &Log) -> Vec<StreamStats> {
    let inner = log.inner();
    let mut all = inner.appender.lock().sequencer.committed_streams(inner.last_visible_seq());
    let forks: Vec<_> = inner.metadata.read().forks().fork_points().map(|(id, _)| id).collect();
    for id in forks {
        let held = all.binary_search_by_key(&id, |(id, _)| *id).ok().and_then(|k| all.get_mut(k));
        if let Some(((_, held), state)) = held.zip(inner.committed_stream(id)) {
            *held = state;
        }
    }
    all.into_iter().map(|(id, state)| StreamStats::from_state(id, state)).collect()
}

/// Implements [`Log::seq_id_at`].
pub(crate) fn seq_id_at(log: &Log, stream: StreamId, log_offset: LogOffset) -> Option<SeqId> {
    let purged = log.inner().metadata.purge_point(stream);
    if log_offset.0 <= purged.log_offset {
        return Some(SeqId(purged.seq));
    }
    let numbers = log.stream_reader(stream, log_offset..=log_offset).and_then(|mut one| one.peek_position());
    match numbers {
        Ok(numbers) => numbers.map(|(seq, _)| SeqId(seq)),
        // Damaged or gone is committed as well, and its SeqId is no later than this.
        Err(_) => Some(log.committed()),
    }
}

/// A record of a stream was read.
fn take(state: &mut Option<StreamState>, log_offset: LogOffset, seq_id: SeqId) {
    let first_seq = state.map_or(seq_id.0, |state| state.first_seq);
    *state = Some(StreamState { next_log_offset: log_offset.next().0, first_seq, last_seq: seq_id.0 });
}

/// What was purged since the checkpoint was not read.
fn pass_purged(state: &mut Option<StreamState>, purged: Point) {
    if purged.log_offset > 0 && state.is_none_or(|state| state.next_log_offset <= purged.log_offset) {
        take(state, LogOffset(purged.log_offset), SeqId(purged.seq));
    }
}
