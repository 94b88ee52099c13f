//! Copies a consistent state of a log while it is being written.
//!
//! The builder holds no locks, so it also works when the writer is another process. An attempt has four
//! steps:
//!
//! 1. Transfer the durable sealed segments. This is most of the work, and the writer may replace any of them.
//! 2. Load the newest checkpoint, and open the segments that the target still lacks. An open file stays
//!    readable after the writer has freed or replaced it.
//! 3. Find the end of the log, and open the segments that were added since step 2. Any record that
//!    compaction removed from an open file was purged before this end, so the snapshot includes its purge.
//! 4. Transfer the open files, and replay them from the checkpoint.
//!
//! The attempt fails if the writer compacts or frees a segment after the checkpoint before it has been
//! opened. Steps 2 and 3 normally write nothing, so this is rare. The next attempt reuses the transferred
//! files.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::sync::{Arc, OnceLock};

use crate::error::{Error, Result};
use crate::format::checkpoint::{self, Checkpoint, CheckpointHeader};
use crate::format::control::Point;
use crate::format::origin::{ORIGIN_BYTES, OriginFile};
use crate::format::{DATA_START, SEGMENT_HEADER_BYTES, index};
use crate::ids::{LogId, SeqId};
use crate::log::recovery::checkpoints;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::{RecoveredState, random_log_id, recover_state, retry_conflicts, scan_tail};
use crate::log::snapshot::{self, SnapshotReport, SnapshotSource, target};
use crate::log::write::flush;
use crate::segment::scan::read_header;
use crate::segment::{LogFiles, names};
use crate::storage::atomic_file::{self, AtomicFile};
use crate::storage::{Storage, StorageFile, file_ops};

/// The maximum number of segments that are held open. Any others are transferred as soon as they are found.
const MAX_OPEN_SEGMENTS: usize = 16;

/// Bytes copied between syncs. This limits how long a sync can delay appends to the same disk.
const CHUNK_BYTES: u64 = 4 << 20;

/// The chunk size for the active segment. Its copy always competes with appends, so each sync should take
/// about as long as an append's sync.
const ACTIVE_CHUNK_BYTES: u64 = 256 << 10;

/// Writes a snapshot of a log to a target storage.
pub(crate) struct SnapshotBuilder<'a> {
    log: SnapshotSource<'a>,
    /// The result of [`last_seq`] when the snapshot was requested.
    last_seq: u64,
    transfer: Transfer<'a>,
    /// The base of the last segment, if only a prefix of it was copied.
    partial_segment: Option<u64>,
}

/// The point up to which the log is copied.
struct SnapshotEnd {
    /// The base of the last segment and the file position within it.
    location: (u64, u64),
    /// The salt of that segment, unless it is empty. It detects whether the file has been replaced.
    salt: Option<u32>,
    /// The highest durable SeqId. Only files that are entirely durable can be hard-linked.
    durable: u64,
    /// The last SeqId before `location`, or `None` if it is unconfirmed.
    last_seq: Option<u64>,
}

/// The segments that an attempt has found.
#[derive(Default)]
struct SourceSegments {
    /// The files by base. A file that is already in the target is `None`.
    files: BTreeMap<u64, Option<Arc<dyn StorageFile>>>,
    open_files: usize,
    /// The highest SeqId at which one of the compacted segments ends.
    compacted_end: u64,
}

/// The metadata as of the end of the snapshot.
struct SnapshotState {
    recovered: RecoveredState,
    /// The bases of the snapshot's segments, in ascending order.
    segments: Vec<u64>,
}

impl<'a> SnapshotBuilder<'a> {
    pub(crate) fn new(log: SnapshotSource<'a>, last_seq: u64, target: &'a dyn Storage) -> Self {
        let transfer = Transfer::new(log.store.storage(), target);
        SnapshotBuilder { log, last_seq, transfer, partial_segment: None }
    }

    /// Copies the log. The snapshot is marked complete only if `verify` passes.
    pub(crate) fn run(mut self, verify: fn(&dyn Storage) -> Result<()>) -> Result<SnapshotReport> {
        let target = self.transfer.target;
        let target_error = |error| with_target_path(target, error);
        snapshot::mark_incomplete(target).map_err(target_error)?;
        let required_seq = self.log.store.last_visible_seq();
        let mut state = retry_conflicts(self.transfer.source, || self.try_capture())?;
        let (next_seq, _) = state.recovered.next_seq_and_time();
        snapshot::check_reaches(next_seq, required_seq)?;
        // The source's index of a partly copied segment may cover frames that the snapshot lacks.
        for base in state.segments.iter().filter(|base| Some(**base) != self.partial_segment) {
            match self.transfer.link_or_copy_index(*base) {
                // The index can be rebuilt.
                Err(Error::Corrupt(_)) => {}
                result => result?,
            }
        }
        self.write_checkpoints(&mut state).map_err(target_error)?;
        if let Some(ages) = self.log.ages.encode()? {
            atomic_file::write(target, names::AGES, &ages).map_err(target_error)?;
            self.transfer.written_bytes += ages.len() as u64;
        }
        target::remove_unlisted(target, &state.segments).map_err(target_error)?;
        verify(target).map_err(target_error)?;
        let bytes = target::size(target).map_err(target_error)?;
        let origin = OriginFile {
            // A follower that was opened on an empty log only learns the ID during the copy.
            source: self.log.id().unwrap_or_default(),
            copy_id: LogId::default(),
            last_seq: next_seq - 1,
            unix_micros: self.transfer.source.unix_micros(),
        };
        snapshot::mark_complete(target, &origin).map_err(target_error)?;
        Ok(SnapshotReport {
            seq_id: SeqId(next_seq - 1),
            segments: state.segments.len() as u64,
            bytes,
            written_bytes: self.transfer.written_bytes + ORIGIN_BYTES as u64,
        })
    }

    /// Transfers the segments and captures the metadata. Returns `None` if the writer interfered.
    fn try_capture(&mut self) -> Result<Option<SnapshotState>> {
        let source = self.transfer.source;
        let read_mode = self.log.store.context.read_mode;
        self.log.records.check_open()?;
        self.log.records.refresh()?;
        let durable = self.sync_writer()?;
        let bases = DirectoryListing::read(source)?.segments;
        for (base, _) in bases.iter().zip(bases.iter().skip(1)).filter(|(_, next)| **next - 1 <= durable) {
            self.transfer.link_or_copy_named(&names::segment(*base))?;
        }

        let load_newest = || checkpoints::load_newest(source, read_mode, &DirectoryListing::read(source)?);
        let newest = load_newest()?;
        let scan_base = newest.as_ref().map_or(0, |newest| newest.header.scan_base);
        let mut segments = SourceSegments::default();
        self.open_segments(&mut segments, 0, durable)?;
        let visible_end = self.find_end(newest.as_ref())?;
        let first_unsynced = visible_end.location.0;
        let mut end = self.include_unconfirmed(visible_end)?;
        self.open_segments(&mut segments, scan_base, durable)?;
        // Compaction drops control records. Their effects are then only in a newer checkpoint.
        let generation = |checkpoint: &Checkpoint| checkpoint.header.generation;
        if segments.compacted_end > scan_base
            && load_newest()?.as_ref().map(generation) != newest.as_ref().map(generation)
        {
            return Ok(None);
        }

        let mut files = segments.files;
        files.retain(|base, _| *base <= end.location.0);
        end.durable = end.durable.max(self.sync_writer()?);
        if end.last_seq.is_none() {
            // Sync the unconfirmed records, or the source could lose them in a power loss and reuse their
            // SeqIds.
            files.range(first_unsynced..).try_for_each(|(base, _)| sync_segment(source, *base))?;
        }
        let bases: Vec<u64> = files.keys().copied().collect();
        let last = files.remove(&end.location.0).flatten();
        if !bases.is_empty() && !self.transfer_last(last, &end)? {
            return Ok(None);
        }
        for ((base, file), next) in files.into_iter().zip(bases.iter().skip(1)) {
            if let Some(file) = file {
                self.transfer.link_or_copy(file.as_ref(), &names::segment(base), next - 1 <= end.durable)?;
            }
        }
        self.replay_snapshot(bases, newest.as_ref(), &end).map(Some)
    }

    /// Syncs the log if it is writable. Returns the highest durable SeqId.
    fn sync_writer(&self) -> Result<u64> {
        if !self.log.records.is_read_only() {
            self.log.appender.check_running()?;
            flush::sync_all(self.log.appender)?;
            // Write the indexes now so that the snapshot includes them. Errors are ignored, because a missing
            // index only slows reads.
            let _ = self.log.store.segments.store_indexes();
        }
        Ok(self.log.store.watermarks.durable())
    }

    /// Adds the missing segments whose base is at least `first_base` to `segments`.
    ///
    /// Segments are opened newest first. A merge replaces its oldest input before it deletes the others, so
    /// the records of a segment that has disappeared are in a file that is opened later.
    fn open_segments(&mut self, segments: &mut SourceSegments, first_base: u64, durable: u64) -> Result<()> {
        let source = self.transfer.source;
        let bases = DirectoryListing::read(source)?.segments;
        for (index, base) in bases.iter().enumerate().rev().take_while(|(_, base)| **base >= first_base) {
            if segments.files.contains_key(base) {
                continue;
            }
            let name = names::segment(*base);
            let Some(file) = file_ops::find(source, &name)? else { continue };
            let header = read_header(file.as_ref(), &name)?;
            if header.compacted {
                segments.compacted_end = segments.compacted_end.max(header.end);
            }
            let identity = FileIdentity::read(file.as_ref(), &name)?;
            let file = match bases.get(index + 1) {
                Some(_) if self.transfer.done.get(&name) == Some(&identity) => None,
                Some(next) if segments.open_files >= MAX_OPEN_SEGMENTS => {
                    self.transfer.link_or_copy(file.as_ref(), &name, next - 1 <= durable)?;
                    None
                }
                _ => Some(file),
            };
            segments.open_files += usize::from(file.is_some());
            segments.files.insert(*base, file);
        }
        Ok(())
    }

    /// Returns the end of the committed records. A follower is refreshed.
    fn find_end(&self, newest: Option<&Checkpoint>) -> Result<SnapshotEnd> {
        let log = self.log;
        log.records.refresh()?;
        let location = log.store.segments.end();
        let last_seq = Some(log.store.last_visible_seq());
        // Ignore the salt of an empty segment, whose file may be replaced by one with the same base.
        let last =
            log.store.segments().last().filter(|last| last.base() == location.0 && !last.is_empty()).cloned();
        let salt = last.and_then(|last| last.open_uncached().ok()).map(|open| open.salt());
        // In a follower, the checkpoint can be ahead of the visible frames.
        let checkpoint_end =
            newest.map(|newest| (newest, (newest.header.scan_base, newest.header.scan_position)));
        Ok(match checkpoint_end.filter(|(_, end)| *end > location) {
            Some((newest, location)) => {
                let durable = newest.header.next_seq - 1;
                SnapshotEnd { location, salt: None, durable, last_seq: Some(durable) }
            }
            None => SnapshotEnd { location, salt, durable: log.store.watermarks.durable(), last_seq },
        })
    }

    /// Extends `end` over the frames that recovery would keep but that readers do not see yet.
    fn include_unconfirmed(&self, end: SnapshotEnd) -> Result<SnapshotEnd> {
        if self.log.store.last_visible_seq() >= self.last_seq {
            return Ok(end);
        }
        let scanned =
            scan_tail(self.log.store.context.files(), self.log.store.context.read_mode)?.replay.segments;
        Ok(match scanned.last().map(|last| ((last.base, last.end_position), Some(last.salt))) {
            Some((location, salt)) if location > end.location => {
                SnapshotEnd { location, salt, last_seq: None, ..end }
            }
            _ => end,
        })
    }

    /// Transfers the last segment without its preallocated space. Returns `false` if it has been replaced.
    fn transfer_last(&mut self, file: Option<Arc<dyn StorageFile>>, end: &SnapshotEnd) -> Result<bool> {
        let (base, position) = end.location;
        let name = names::segment(base);
        let file = match file {
            Some(file) => Some(file),
            None => file_ops::find(self.transfer.source, &name)?,
        };
        let Some(file) = file else {
            // The caller retries, in case the segment was only freed concurrently.
            return Err(Error::corrupt(name, 0, "the last segment of the log", "no such file"));
        };
        let header = read_header(file.as_ref(), &name)?;
        if end.salt.is_some_and(|salt| salt != header.salt) {
            return Ok(false);
        }
        // A file with no space after its last frame is immutable, because the next frame starts a new
        // segment.
        self.partial_segment = (file_ops::size(file.as_ref(), &name)? != position).then_some(base);
        if self.partial_segment.is_some() {
            self.transfer.copy(file.as_ref(), &name, position, ACTIVE_CHUNK_BYTES)?;
        } else {
            // Unconfirmed frames are never linked: after an earlier failed sync, only the page cache has
            // them.
            let is_durable = end.last_seq.is_some_and(|last_seq| last_seq <= end.durable);
            self.transfer.link_or_copy(file.as_ref(), &name, is_durable)?;
        }
        Ok(true)
    }

    /// Rebuilds the metadata by running the recovery scan on the transferred `segments`.
    fn replay_snapshot(
        &self,
        segments: Vec<u64>,
        newest: Option<&Checkpoint>,
        end: &SnapshotEnd,
    ) -> Result<SnapshotState> {
        let log_id = OnceLock::new();
        let files = LogFiles::new(self.transfer.target, &log_id);
        let mut listing = DirectoryListing { segments, ..DirectoryListing::default() };
        let recovered = recover_state(files, &mut listing, newest, 0, ScanMode::Recover)?;
        if let Some(actual) = recovered.end().filter(|actual| *actual != end.location) {
            let expected =
                format!("frames up to position {} of {}", end.location.1, names::segment(end.location.0));
            let found = format!("frames up to position {} of {}", actual.1, names::segment(actual.0));
            return Err(Error::corrupt(names::segment(actual.0), actual.1, expected, found));
        }
        Ok(SnapshotState { recovered, segments: listing.segments })
    }

    /// Writes both checkpoints as if the log had been closed cleanly, so that opening it needs no scan.
    fn write_checkpoints(&mut self, state: &mut SnapshotState) -> Result<()> {
        let target = self.transfer.target;
        let (next_seq, last_micros) = state.recovered.next_seq_and_time();
        let (scan_base, scan_position) = state.recovered.end().unwrap_or((1, DATA_START));
        let log_id = self.log.store.context.known_log_id();
        let header = CheckpointHeader {
            log_id: log_id.unwrap_or_else(|| random_log_id(target)),
            generation: 0,
            next_seq,
            scan_base,
            scan_position,
            last_micros,
            clean: true,
            spent_seqs: 0,
        };
        let contents = checkpoint_contents(&mut state.recovered, next_seq - 1);
        self.transfer.write_checkpoints(header, &state.segments, &contents)
    }
}

/// Returns the newest SeqId that may have been acknowledged.
///
/// A read-only log hides the writer's last commit until a later frame (a witness) proves it durable, which
/// never happens if the writer was killed. A snapshot must include that commit.
pub(crate) fn last_seq(log: SnapshotSource<'_>) -> Result<u64> {
    if !log.records.is_read_only() {
        flush::settle(log.appender)?;
        return Ok(log.store.last_visible_seq());
    }
    let context = &log.store.context;
    let (next_seq, _) =
        retry_conflicts(log.store.storage(), || scan_tail(context.files(), context.read_mode).map(Some))?
            .next_seq_and_time();
    Ok(next_seq - 1)
}

/// Syncs a segment of another process's log, unless the writer has freed or replaced it. The writer syncs the
/// log before it does either.
fn sync_segment(storage: &dyn Storage, base: u64) -> Result<()> {
    let name = names::segment(base);
    let Some(file) = file_ops::find(storage, &name)? else { return Ok(()) };
    let Err(error) = file.sync() else { return Ok(()) };
    // Read-only media have nothing to sync, and report EROFS or EINVAL.
    if matches!(error.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::InvalidInput) {
        return Ok(());
    }
    let Some(current) = file_ops::find(storage, &name)? else { return Ok(()) };
    if FileIdentity::read(current.as_ref(), &name)? != FileIdentity::read(file.as_ref(), &name)? {
        return Ok(());
    }
    Err(Error::io("sync", &name, error))
}

/// Returns the metadata for the checkpoints of a snapshot.
///
/// Positions are clamped to `last_seq`, because a concurrent writer's checkpoint can refer to later records.
fn checkpoint_contents(recovered: &mut RecoveredState, last_seq: u64) -> checkpoint::Contents {
    let streams = &recovered.streams;
    recovered.control_state.clamp_points(|stream, point| Point {
        seq: point.seq.min(last_seq),
        log_offset: point.log_offset.min(streams.next_log_offset(stream) - 1),
    });
    let mut contents = recovered.control_state.encode(streams.all());
    recovered.producers.encode_into(&mut contents.controls);
    contents
}

/// Hard-links or copies files from a log to a snapshot or a repaired log.
pub(crate) struct Transfer<'a> {
    source: &'a dyn Storage,
    target: &'a dyn Storage,
    /// The files that have been transferred whole, by name. The writer may have replaced any of them since.
    done: HashMap<String, FileIdentity>,
    written_bytes: u64,
}

/// Identifies the contents of a segment or index without reading all of it. The header includes a checksum
/// and a random salt, and the file only ever changes in length.
#[derive(PartialEq, Eq)]
struct FileIdentity {
    header: [u8; SEGMENT_HEADER_BYTES],
    size: u64,
}

impl FileIdentity {
    fn read(file: &dyn StorageFile, name: &str) -> Result<Self> {
        let mut header = [0; SEGMENT_HEADER_BYTES];
        file_ops::read(file, name, &mut header, 0)?;
        Ok(FileIdentity { header, size: file_ops::size(file, name)? })
    }
}

impl<'a> Transfer<'a> {
    pub(crate) fn new(source: &'a dyn Storage, target: &'a dyn Storage) -> Self {
        Transfer { source, target, done: HashMap::new(), written_bytes: 0 }
    }

    /// Writes both checkpoints, so that either can be lost.
    pub(crate) fn write_checkpoints(
        &mut self,
        header: CheckpointHeader,
        segments: &[u64],
        contents: &checkpoint::Contents,
    ) -> Result<()> {
        for generation in [1, 2] {
            let bytes = checkpoint::encode(&CheckpointHeader { generation, ..header }, segments, contents);
            atomic_file::write(self.target, names::checkpoint(generation), &bytes)?;
            self.written_bytes += bytes.len() as u64;
        }
        Ok(())
    }

    /// Transfers a durable, immutable file, if it exists.
    pub(crate) fn link_or_copy_named(&mut self, name: &str) -> Result<()> {
        let Some(file) = file_ops::find(self.source, name)? else { return Ok(()) };
        self.link_or_copy(file.as_ref(), name, true)
    }

    /// Transfers the index of a segment that the target has, unless compaction has since replaced the segment.
    fn link_or_copy_index(&mut self, base: u64) -> Result<()> {
        let name = names::index(base);
        let Some(file) = file_ops::find(self.source, &name)? else { return Ok(()) };
        let mut index_header = [0; index::HEADER_BYTES];
        file_ops::read(file.as_ref(), &name, &mut index_header, 0)?;

        let segment_name = names::segment(base);
        let segment_header = file_ops::open(self.target, &segment_name)
            .and_then(|segment| read_header(segment.as_ref(), &segment_name))
            .map_err(|error| with_target_path(self.target, error))?;
        if index::salt(&index_header) == segment_header.salt {
            self.link_or_copy(file.as_ref(), &name, true)?;
        }
        Ok(())
    }

    /// Transfers an immutable file, unless the target already has it. Set `can_link` only if it is durable.
    fn link_or_copy(&mut self, file: &dyn StorageFile, name: &str, can_link: bool) -> Result<()> {
        let identity = FileIdentity::read(file, name)?;
        if self.done.remove(name).as_ref() != Some(&identity) {
            let link_error = |e| with_target_path(self.target, Error::io("link", name, e));
            if !(can_link && self.target.share(self.source, file, name).map_err(link_error)?) {
                self.copy(file, name, identity.size, CHUNK_BYTES)?;
            }
        }
        self.done.insert(name.to_owned(), identity);
        Ok(())
    }

    /// Copies the first `len` bytes of `file` to `name` in the target, and syncs after every `chunk_bytes`.
    fn copy(&mut self, file: &dyn StorageFile, name: &str, len: u64, chunk_bytes: u64) -> Result<()> {
        self.done.remove(name);
        let target = self.target;
        let target_error = |error| with_target_path(target, error);
        let copy = AtomicFile::create(target, name, 0).map_err(target_error)?;
        copy.set_len(len).map_err(target_error)?;
        for start in (0..len).step_by(chunk_bytes as usize) {
            let end = len.min(start + chunk_bytes);
            file_ops::read_chunks(file, name, start, end, |bytes, position| {
                copy.write_at(bytes, position).map_err(target_error)
            })?;
            if end < len {
                copy.sync().map_err(target_error)?;
            }
        }
        self.written_bytes += len;
        copy.commit().map(drop).map_err(target_error)
    }
}

/// Adds the target directory to the path in an I/O error, which would otherwise seem to refer to the source.
pub(crate) fn with_target_path(target: &dyn Storage, error: Error) -> Error {
    match error {
        Error::Io { operation, file, source } if !file.starts_with(&target.name()) => {
            Error::Io { operation, file: format!("{}/{file}", target.name()), source }
        }
        other => other,
    }
}
