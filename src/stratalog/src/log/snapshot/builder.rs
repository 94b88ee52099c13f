//! Copies a consistent state of a log while it is being written.
//!
//! The builder holds no locks, so it also works when the writer is another process. It transfers the sealed
//! segments first and captures the metadata afterwards. A segment that is freed in between is harmless,
//! because the snapshot already has its file. A segment that is rewritten, however, could lack records that
//! the metadata considers live. The builder therefore checks every segment again after capturing the
//! metadata, and retries if one has changed, reusing the files that it has already transferred.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::{Arc, OnceLock};

use crate::error::{Error, Result};
use crate::format::checkpoint::{self, Checkpoint, CheckpointHeader};
use crate::format::control::Point;
use crate::format::origin::OriginFile;
use crate::format::{DATA_START, SEGMENT_HEADER_BYTES};
use crate::ids::{LogId, SeqId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::maintenance::checkpoint::load;
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::rule::ScanMode;
use crate::log::recovery::{RecoveredState, random_log_id, recover_state};
use crate::log::snapshot::{self, SnapshotReport, target};
use crate::segment::scan::read_header;
use crate::segment::{LogFiles, names};
use crate::storage::atomic_file::{self, AtomicFile};
use crate::storage::{Storage, StorageFile, file_ops};

/// Maximum number of attempts when a concurrent writer keeps replacing segments.
const MAX_ATTEMPTS: u32 = 10;

/// Bytes copied between syncs. This limits how long a sync can delay appends to the same disk.
const CHUNK_BYTES: u64 = 4 << 20;

/// The chunk size for the active segment. Its copy always competes with appends, so each sync should take
/// about as long as an append's sync.
const ACTIVE_CHUNK_BYTES: u64 = 256 << 10;

/// Writes a snapshot of a log to a target storage.
pub(crate) struct SnapshotBuilder<'a> {
    log: &'a LogInner,
    log_id: Option<LogId>,
    /// The result of [`last_seq`] when the snapshot was requested.
    last_seq: u64,
    transfer: Transfer<'a>,
    /// The bases of the segments transferred so far.
    segments: BTreeSet<u64>,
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
    /// Whether everything up to `location` is durable.
    is_durable: bool,
}

/// The metadata as of the end of the snapshot.
struct SnapshotState {
    recovered: RecoveredState,
    /// The bases of the snapshot's segments, in ascending order.
    segments: Vec<u64>,
}

impl<'a> SnapshotBuilder<'a> {
    pub(crate) fn new(
        log: &'a Log,
        last_seq: u64,
        target: &'a dyn Storage,
        previous: Option<&'a dyn Storage>,
    ) -> Self {
        let (log_id, log) = (log.id(), log.inner().as_ref());
        let transfer = Transfer { source: log.storage(), target, previous, written_bytes: 0 };
        SnapshotBuilder { log, log_id, last_seq, transfer, segments: BTreeSet::new(), partial_segment: None }
    }

    /// Copies the log and the application's `files`. The snapshot is marked complete only if `verify` passes.
    pub(crate) fn run(
        mut self,
        files: &[String],
        verify: fn(&dyn Storage) -> Result<()>,
    ) -> Result<SnapshotReport> {
        let target = self.transfer.target;
        let target_error = |error| with_target_path(target, error);
        snapshot::mark_incomplete(target).map_err(target_error)?;
        // A log that lost its last segments and its checkpoints still looks valid, so check its length too.
        let snapshot = self.log.origin.filter(|origin| !origin.was_opened_for_writing());
        let required_seq = self.log.last_visible_seq().max(snapshot.map_or(0, |origin| origin.last_seq));
        let mut state = retry(self.transfer.source, || self.try_capture())?;
        let (next_seq, _) = state.recovered.next_seq_and_time();
        if next_seq <= required_seq {
            let found =
                format!("a log that ends at SeqId {}; a segment is missing or truncated", next_seq - 1);
            return Err(Error::corrupt(
                names::segment(next_seq),
                0,
                format!("records up to SeqId {required_seq}"),
                found,
            ));
        }
        for name in state.segments.iter().map(|base| names::index(*base)) {
            // The source's index of a partly copied segment may cover frames that the snapshot lacks.
            let is_partial = self.partial_segment.is_some_and(|base| name == names::index(base));
            if is_partial || self.transfer.link_or_copy(&name, true)? == TransferOutcome::Missing {
                file_ops::remove(target, &name).map_err(target_error)?;
            }
        }
        for name in files {
            match file_ops::find(self.transfer.source, name)? {
                Some(file) => {
                    self.transfer.copy(file.as_ref(), name, file_ops::size(file.as_ref(), name)?)?
                }
                None => file_ops::remove(target, name).map_err(target_error)?,
            }
        }
        self.write_checkpoints(&mut state).map_err(target_error)?;
        target::remove_unlisted(target, &state.segments).map_err(target_error)?;
        verify(target).map_err(target_error)?;
        let bytes = target::size(target).map_err(target_error)?;
        let origin = OriginFile {
            source: self.log_id.unwrap_or_default(),
            copy_id: LogId::default(),
            last_seq: next_seq - 1,
            unix_micros: self.transfer.source.unix_micros(),
        };
        snapshot::mark_complete(target, &origin).map_err(target_error)?;
        Ok(SnapshotReport {
            seq_id: SeqId(next_seq - 1),
            segments: state.segments.len() as u64,
            bytes,
            written_bytes: self.transfer.written_bytes,
        })
    }

    /// Transfers the segments and captures the metadata. Returns `None` if a segment was replaced.
    fn try_capture(&mut self) -> Result<Option<SnapshotState>> {
        let source = self.transfer.source;
        let durable = self.find_end(None)?.durable;
        let listing = DirectoryListing::read(source)?;
        self.segments.clear();
        self.transfer_sealed(&listing.segments, |next| next - 1 <= durable, |_| true)?;

        let listing = DirectoryListing::read(source)?;
        let newest = load(source, self.log.context.read_mode, &listing)?.newest;
        self.log.refresh(ScanMode::Poll)?;
        let has_unconfirmed = self.log.last_visible_seq() < self.last_seq;
        let mut end = self.find_end(newest.as_ref())?;
        if has_unconfirmed {
            self.include_unconfirmed(&mut end)?;
        }
        let segments = DirectoryListing::read(source)?.segments;
        let unchanged =
            self.transfer_sealed(&segments, |next| next <= end.location.0, |next| next - 1 <= end.durable)?;
        if !unchanged || !segments.is_empty() && !self.transfer_last(&end)? {
            return Ok(None);
        }
        self.replay_snapshot(newest.as_ref(), &end).map(Some)
    }

    /// Returns the end of the committed records. A writable log is synced, and a follower is refreshed.
    fn find_end(&self, newest: Option<&Checkpoint>) -> Result<SnapshotEnd> {
        let log = self.log;
        log.check_open()?;
        self.log.refresh(ScanMode::Poll)?;
        let (location, committed) = (log.segments.end(), log.last_visible_seq());
        // Ignore the salt of an empty segment, whose file may be replaced by one with the same base.
        let last =
            log.segments().last().filter(|last| last.base() == location.0 && !last.is_empty()).cloned();
        let salt = last.and_then(|last| last.open_uncached().ok()).map(|open| open.salt());
        if self.log.follower.is_none() {
            self.log.appender.check_running()?;
            self.log.sync_all()?;
            // A missing index would never be added to the snapshot. That only slows reads, so ignore errors.
            let _ = log.segments.store_indexes();
        }
        let durable = log.watermarks.durable();
        let visible_end = SnapshotEnd { location, salt, durable, is_durable: committed <= durable };
        // In a follower, the checkpoint can be ahead of the visible frames.
        let checkpoint_end =
            newest.map(|newest| (newest, (newest.header.scan_base, newest.header.scan_position)));
        Ok(match checkpoint_end.filter(|(_, end)| *end > location) {
            Some((newest, location)) => {
                SnapshotEnd { location, salt: None, durable: newest.header.next_seq - 1, is_durable: true }
            }
            None => visible_end,
        })
    }

    /// Extends `end` over the frames that recovery would keep but that readers do not see yet.
    fn include_unconfirmed(&self, end: &mut SnapshotEnd) -> Result<()> {
        let scanned = scan_tail(self.log)?.replay.segments;
        let Some(last) = scanned.last().filter(|last| (last.base, last.end_position) > end.location) else {
            return Ok(());
        };
        // Sync the source, or it could lose these records in a power loss and reuse their SeqIds.
        for segment in scanned.iter().filter(|segment| segment.base >= end.location.0) {
            let name = names::segment(segment.base);
            match file_ops::open(self.transfer.source, &name)?.sync() {
                // Read-only media have nothing to sync, and report EROFS or EINVAL.
                Err(e) if matches!(e.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::InvalidInput) => {}
                result => result.map_err(|e| Error::io("sync", &name, e))?,
            }
        }
        // These frames are copied rather than linked: after an earlier failed sync, only the page cache has
        // them.
        *end = SnapshotEnd {
            location: (last.base, last.end_position),
            salt: Some(last.salt),
            is_durable: false,
            ..*end
        };
        Ok(())
    }

    /// Transfers the sealed segments selected by `include`, hard-linking them if `can_link` allows. Both
    /// predicates receive the base of the following segment.
    ///
    /// Returns `false` if a segment has disappeared or may have been rewritten since the previous pass.
    fn transfer_sealed(
        &mut self,
        bases: &[u64],
        include: impl Fn(u64) -> bool,
        can_link: impl Fn(u64) -> bool,
    ) -> Result<bool> {
        let mut unchanged = true;
        for (base, next) in bases.iter().zip(bases.iter().skip(1)).filter(|(_, next)| include(**next)) {
            let name = names::segment(*base);
            let outcome = self.transfer.link_or_copy(&name, can_link(*next))?;
            let is_new = outcome != TransferOutcome::Missing && self.segments.insert(*base);
            unchanged &= match outcome {
                TransferOutcome::Missing => false,
                TransferOutcome::Unchanged => true,
                TransferOutcome::Transferred if is_new => {
                    let file = file_ops::open(self.transfer.target, &name)?;
                    !read_header(file.as_ref(), &name)?.rewritten
                }
                TransferOutcome::Transferred => false,
            };
        }
        Ok(unchanged)
    }

    /// Transfers the last segment without its preallocated space. Returns `false` if it has been replaced.
    fn transfer_last(&mut self, end: &SnapshotEnd) -> Result<bool> {
        let (base, position) = end.location;
        let name = names::segment(base);
        let Some(file) = file_ops::find(self.transfer.source, &name)? else {
            // The caller retries, in case the segment was only freed concurrently.
            return Err(Error::corrupt(name, 0, "the last segment of the log", "no such file"));
        };
        if end
            .salt
            .is_some_and(|salt| read_header(file.as_ref(), &name).is_ok_and(|header| header.salt != salt))
        {
            return Ok(false);
        }
        self.segments.retain(|other| *other < base);
        self.segments.insert(base);
        // A file with no space after its last frame is immutable, because the next frame starts a new
        // segment.
        self.partial_segment = None;
        if file_ops::size(file.as_ref(), &name)? == position {
            return Ok(self.transfer.link_or_copy(&name, end.is_durable)? != TransferOutcome::Missing);
        }
        self.transfer.copy_prefix(file.as_ref(), &name, position)?;
        self.partial_segment = Some(base);
        Ok(true)
    }

    /// Rebuilds the metadata by running the recovery scan on the transferred segments.
    fn replay_snapshot(&self, newest: Option<&Checkpoint>, end: &SnapshotEnd) -> Result<SnapshotState> {
        let log_id = OnceLock::new();
        let files = LogFiles::new(self.transfer.target, &log_id);
        let segments = self.segments.iter().copied().collect();
        let mut listing = DirectoryListing { segments, ..DirectoryListing::default() };
        let recovered = recover_state(files, &mut listing, newest, ScanMode::Recover)?;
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
        let log_id = self.log.context.known_log_id();
        let header = CheckpointHeader {
            log_id: log_id.unwrap_or_else(|| random_log_id(target)),
            generation: 0,
            next_seq,
            scan_base,
            scan_position,
            last_micros,
            clean: true,
        };
        let controls = encode_controls(&mut state.recovered, next_seq - 1);
        for generation in [1, 2] {
            let header = CheckpointHeader { generation, ..header };
            let streams = state.recovered.streams.all().into_iter();
            let bytes = checkpoint::encode(&header, &state.segments, streams, &controls);
            let name = names::checkpoint(generation);
            atomic_file::write(target, name, &bytes)?;
            self.transfer.written_bytes += bytes.len() as u64;
        }
        Ok(())
    }
}

/// Returns the newest SeqId that may have been acknowledged.
///
/// A read-only log hides the writer's last commit until a later frame (a witness) proves it durable, which
/// never happens if the writer was killed. A snapshot must include that commit.
pub(crate) fn last_seq(log: &Log) -> Result<u64> {
    let log = log.inner();
    if log.follower.is_none() {
        return Ok(log.last_visible_seq());
    }
    let (next_seq, _) = retry(log.storage(), || scan_tail(log).map(Some))?.next_seq_and_time();
    Ok(next_seq - 1)
}

/// Scans from the newest checkpoint to the last complete frame, as recovery does, without modifying the log.
fn scan_tail(log: &LogInner) -> Result<RecoveredState> {
    let (storage, context) = (log.storage(), &log.context);
    let newest = load(storage, context.read_mode, &DirectoryListing::read(storage)?)?.newest;
    // List again, because the checkpoint may be newer than the first listing.
    recover_state(context.files(), &mut DirectoryListing::read(storage)?, newest.as_ref(), ScanMode::Follow)
}

/// Repeats `attempt` while it returns `None` or an error that a concurrent writer can cause by replacing
/// segments.
fn retry<T>(source: &dyn Storage, mut attempt: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let mut result = Ok(None);
    for _ in 0..MAX_ATTEMPTS {
        result = attempt();
        match &result {
            Ok(None) => {}
            Err(error) if error.is_corruption() || error.is_not_found() => {}
            _ => break,
        }
    }
    result?.ok_or_else(|| {
        let message = "segments were replaced during every attempt; take the snapshot again";
        Error::io("copy", source.name(), std::io::Error::new(ErrorKind::ResourceBusy, message))
    })
}

/// Encodes the cursors, purge points, freed ranges and producers.
///
/// Positions are clamped to `last_seq`, because a concurrent writer's checkpoint can refer to later records.
fn encode_controls(recovered: &mut RecoveredState, last_seq: u64) -> Vec<u8> {
    let streams = &recovered.streams;
    recovered.control_state.clamp_points(|stream, point| Point {
        seq: point.seq.min(last_seq),
        log_offset: point.log_offset.min(streams.next_log_offset(stream) - 1),
    });
    let mut controls = recovered.control_state.encode();
    recovered.producers.encode_into(&mut controls);
    controls
}

/// Hard-links or copies files from a log to a snapshot.
struct Transfer<'a> {
    source: &'a dyn Storage,
    target: &'a dyn Storage,
    /// The snapshot being replaced, whose unchanged files can be linked instead of copied.
    previous: Option<&'a dyn Storage>,
    written_bytes: u64,
}

/// The result of transferring a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransferOutcome {
    /// The source file no longer exists.
    Missing,
    /// The target already had the same file.
    Unchanged,
    /// The file was linked or copied.
    Transferred,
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

impl Transfer<'_> {
    /// Transfers an immutable segment or index. Set `can_link` only if the source file is durable.
    fn link_or_copy(&mut self, name: &str, can_link: bool) -> Result<TransferOutcome> {
        let Some(file) = file_ops::find(self.source, name)? else { return Ok(TransferOutcome::Missing) };
        let identity = FileIdentity::read(file.as_ref(), name)?;
        if find_identical(self.target, name, &identity)?.is_some() {
            return Ok(TransferOutcome::Unchanged);
        }
        let target = self.target;
        let share = |source: &dyn Storage, file: &dyn StorageFile| {
            target.share(source, file, name).map_err(|e| with_target_path(target, Error::io("link", name, e)))
        };
        if can_link && share(self.source, file.as_ref())? {
            return Ok(TransferOutcome::Transferred);
        }
        if let Some(previous) = self.previous
            && let Some(identical) = find_identical(previous, name, &identity)?
            && share(previous, identical.as_ref())?
        {
            return Ok(TransferOutcome::Transferred);
        }
        self.copy(file.as_ref(), name, identity.size)?;
        Ok(TransferOutcome::Transferred)
    }

    /// Copies the first `len` bytes of the active segment, unless the target already has them.
    fn copy_prefix(&mut self, file: &dyn StorageFile, name: &str, len: u64) -> Result<()> {
        let identity = FileIdentity { size: len, ..FileIdentity::read(file, name)? };
        match find_identical(self.target, name, &identity)? {
            Some(_) => Ok(()),
            None => self.copy_in_chunks(file, name, len, ACTIVE_CHUNK_BYTES),
        }
    }

    /// Copies the first `len` bytes of `file` to `name` in the target.
    fn copy(&mut self, file: &dyn StorageFile, name: &str, len: u64) -> Result<()> {
        self.copy_in_chunks(file, name, len, CHUNK_BYTES)
    }

    fn copy_in_chunks(
        &mut self,
        file: &dyn StorageFile,
        name: &str,
        len: u64,
        chunk_bytes: u64,
    ) -> Result<()> {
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
fn with_target_path(target: &dyn Storage, error: Error) -> Error {
    match error {
        Error::Io { operation, file, source } if !file.starts_with(&target.name()) => {
            Error::Io { operation, file: format!("{}/{file}", target.name()), source }
        }
        other => other,
    }
}

/// Opens the file `name` if it exists and matches `identity`.
fn find_identical(
    storage: &dyn Storage,
    name: &str,
    identity: &FileIdentity,
) -> Result<Option<Arc<dyn StorageFile>>> {
    let Some(file) = file_ops::find(storage, name)? else { return Ok(None) };
    Ok((FileIdentity::read(file.as_ref(), name)? == *identity).then_some(file))
}
