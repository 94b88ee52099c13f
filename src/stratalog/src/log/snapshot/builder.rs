//! Fills a storage with what a log is at one moment, while the log goes on.
//!
//! No lock of the log is held, so the same works beside a writer in another process. Segments come first and the state
//! of the log last: a segment that is freed after it was taken is one that the state calls freed, or still has. Only a
//! rewritten one would lack what an earlier state has. So every segment is looked at again after the state was taken,
//! and if one is another by then, all begins again, with the files that are there.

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

/// How often a log may change under a look at it.
const MAX_ATTEMPTS: u32 = 10;

/// Bytes that are written before a sync. An append to the same disk waits for one piece, and not for all of them.
const CHUNK_BYTES: u64 = 4 << 20;

/// Of the active segment, which always goes with appends: each piece takes about as long as their own syncs.
const ACTIVE_CHUNK_BYTES: u64 = 256 << 10;

pub(crate) struct SnapshotBuilder<'a> {
    log: &'a LogInner,
    log_id: Option<LogId>,
    /// The result of [`last_seq`] when the snapshot was requested.
    last_seq: u64,
    transfer: Transfer<'a>,
    /// What the copy has, by their bases.
    segments: BTreeSet<u64>,
    /// The last one, if the log may have more of it.
    cut: Option<u64>,
}

/// Up to where the log is copied.
struct SnapshotEnd {
    /// The last segment, and the position in it.
    place: (u64, u64),
    /// The salt of that segment, if it holds anything: another file may get its name.
    salt: Option<u32>,
    /// Everything up to this SeqId is on the disk: the files that hold no more can be shared.
    durable: u64,
    /// So is everything up to the place.
    is_durable: bool,
}

/// What the log knew at its end in the copy.
struct State {
    learned: RecoveredState,
    /// Ascending; the last one is that of the end.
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
        SnapshotBuilder { log, log_id, last_seq, transfer, segments: BTreeSet::new(), cut: None }
    }

    /// `files` are the caller's, and are copied too. The copy is only marked as complete if `verify` accepts it.
    pub(crate) fn run(
        mut self,
        files: &[String],
        verify: fn(&dyn Storage) -> Result<()>,
    ) -> Result<SnapshotReport> {
        let target = self.transfer.target;
        let failed = |error| with_target_path(target, error);
        snapshot::mark_incomplete(target).map_err(failed)?;
        // A log that lost its last segments and its checkpoints still looks valid, so check its length too.
        let snapshot = self.log.origin.filter(|origin| !origin.is_written_to());
        let required = self.log.last_visible_seq().max(snapshot.map_or(0, |origin| origin.last_seq));
        let mut state = retry(self.transfer.source, || self.look())?;
        let (next_seq, _) = state.learned.next_seq_and_time();
        if next_seq <= required {
            let found =
                format!("a log that ends at SeqId {}; a segment is missing or truncated", next_seq - 1);
            return Err(Error::corrupt(
                names::segment(next_seq),
                0,
                format!("records up to SeqId {required}"),
                found,
            ));
        }
        for name in state.segments.iter().map(|base| names::index(*base)) {
            // The log may have an index of a later state of the last one.
            let is_cut = self.cut.is_some_and(|base| name == names::index(base));
            if is_cut || self.transfer.take(&name, true)? == TransferOutcome::Gone {
                file_ops::remove(target, &name).map_err(failed)?;
            }
        }
        for name in files {
            match file_ops::find(self.transfer.source, name)? {
                Some(file) => {
                    self.transfer.copy(file.as_ref(), name, file_ops::size(file.as_ref(), name)?)?
                }
                None => file_ops::remove(target, name).map_err(failed)?,
            }
        }
        self.checkpoints(&mut state).map_err(failed)?;
        target::remove_unlisted(target, &state.segments).map_err(failed)?;
        verify(target).map_err(failed)?;
        let bytes = target::size(target).map_err(failed)?;
        let origin = OriginFile {
            source: self.log_id.unwrap_or_default(),
            copy_id: LogId::default(),
            last_seq: next_seq - 1,
            unix_micros: self.transfer.source.unix_micros(),
        };
        snapshot::mark_complete(target, &origin).map_err(failed)?;
        Ok(SnapshotReport {
            seq_id: SeqId(next_seq - 1),
            segments: state.segments.len() as u64,
            bytes,
            written_bytes: self.transfer.written_bytes,
        })
    }

    /// `None` if segments were replaced meanwhile.
    fn look(&mut self) -> Result<Option<State>> {
        let source = self.transfer.source;
        let durable = self.end(None)?.durable;
        let listing = DirectoryListing::read(source)?;
        self.segments.clear();
        self.take_sealed(&listing.segments, |next| next - 1 <= durable, |_| true)?;

        let listing = DirectoryListing::read(source)?;
        let newest = load(source, self.log.context.read_mode, &listing)?.newest;
        self.log.refresh(ScanMode::Poll)?;
        let has_unwitnessed = self.log.last_visible_seq() < self.last_seq;
        let mut end = self.end(newest.as_ref())?;
        if has_unwitnessed {
            self.include_unwitnessed(&mut end)?;
        }
        let segments = DirectoryListing::read(source)?.segments;
        let unchanged =
            self.take_sealed(&segments, |next| next <= end.place.0, |next| next - 1 <= end.durable)?;
        if !unchanged || !segments.is_empty() && !self.take_last(&end)? {
            return Ok(None);
        }
        self.state(newest.as_ref(), &end).map(Some)
    }

    /// Makes what is committed durable, or looks for it beside another writer.
    fn end(&self, newest: Option<&Checkpoint>) -> Result<SnapshotEnd> {
        let log = self.log;
        log.check_open()?;
        self.log.refresh(ScanMode::Poll)?;
        let (place, committed) = (log.segments.end(), log.last_visible_seq());
        // The file of an empty one may have been replaced by the next that was begun there.
        let last = log.segments().last().filter(|last| last.base() == place.0 && !last.is_empty()).cloned();
        let salt = last.and_then(|last| last.open_uncached().ok()).map(|open| open.salt());
        if self.log.follower.is_none() {
            self.log.appender.check_running()?;
            self.log.sync_all()?;
            // What has no index yet would be read without one for ever. A failure costs that and nothing else.
            let _ = log.segments.store_indexes();
        }
        let durable = log.watermarks.durable();
        let seen = SnapshotEnd { place, salt, durable, is_durable: committed <= durable };
        // Beside a writer, a checkpoint can know of more than the frames have said so far.
        let known = newest.map(|newest| (newest, (newest.head.scan_base, newest.head.scan_position)));
        Ok(match known.filter(|(_, known)| *known > place) {
            Some((newest, place)) => {
                SnapshotEnd { place, salt: None, durable: newest.head.next_seq - 1, is_durable: true }
            }
            None => seen,
        })
    }

    /// Extends `end` over the frames that recovery would keep but that readers do not see yet.
    fn include_unwitnessed(&self, end: &mut SnapshotEnd) -> Result<()> {
        let scanned = scan_tail(self.log)?.replay.segments;
        let Some(last) = scanned.last().filter(|last| (last.base, last.end_position) > end.place) else {
            return Ok(());
        };
        // Otherwise a power cut could remove records from the source that the copy has, and their SeqIds be reused.
        for segment in scanned.iter().filter(|segment| segment.base >= end.place.0) {
            let name = names::segment(segment.base);
            match file_ops::open(self.transfer.source, &name)?.sync() {
                // Read-only media have nothing to sync, and report EROFS or EINVAL.
                Err(e) if matches!(e.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::InvalidInput) => {}
                synced => synced.map_err(|e| Error::io("sync", &name, e))?,
            }
        }
        // These frames are copied rather than linked: after an earlier failed sync, only the page cache has them.
        *end = SnapshotEnd {
            place: (last.base, last.end_position),
            salt: Some(last.salt),
            is_durable: false,
            ..*end
        };
        Ok(())
    }

    /// Takes segments that others follow, if they are `wanted` by where the next one begins; `shared` says whether all
    /// of one is durable. False if one is another than it was.
    fn take_sealed(
        &mut self,
        bases: &[u64],
        wanted: impl Fn(u64) -> bool,
        shared: impl Fn(u64) -> bool,
    ) -> Result<bool> {
        let mut unchanged = true;
        for (base, next) in bases.iter().zip(bases.iter().skip(1)).filter(|(_, next)| wanted(**next)) {
            let name = names::segment(*base);
            let taken = self.transfer.take(&name, shared(*next))?;
            let is_new = taken != TransferOutcome::Gone && self.segments.insert(*base);
            unchanged &= match taken {
                TransferOutcome::Gone => false,
                TransferOutcome::Held => true,
                TransferOutcome::New if is_new => {
                    let file = file_ops::open(self.transfer.target, &name)?;
                    !read_header(file.as_ref(), &name)?.rewritten
                }
                TransferOutcome::New => false,
            };
        }
        Ok(unchanged)
    }

    /// The segment in which the log ends. What was made ready for later frames is not copied. False if it was replaced.
    fn take_last(&mut self, end: &SnapshotEnd) -> Result<bool> {
        let (base, position) = end.place;
        let name = names::segment(base);
        let Some(file) = file_ops::find(self.transfer.source, &name)? else {
            // The caller retries, in case the segment was only freed concurrently.
            return Err(Error::corrupt(name, 0, "the last segment of the log", "no such file"));
        };
        if end
            .salt
            .is_some_and(|salt| read_header(file.as_ref(), &name).is_ok_and(|found| found.salt != salt))
        {
            return Ok(false);
        }
        self.segments.retain(|held| *held < base);
        self.segments.insert(base);
        // A file that ends with its last frame is never written to again: the next frame begins another one.
        self.cut = None;
        if file_ops::size(file.as_ref(), &name)? == position {
            return Ok(self.transfer.take(&name, end.is_durable)? != TransferOutcome::Gone);
        }
        self.transfer.copy_start(file.as_ref(), &name, position)?;
        self.cut = Some(base);
        Ok(true)
    }

    /// Reads in the copy what the log knew at its end, as an open does.
    fn state(&self, newest: Option<&Checkpoint>, end: &SnapshotEnd) -> Result<State> {
        let log_id = OnceLock::new();
        let files = LogFiles::new(self.transfer.target, &log_id);
        let segments = self.segments.iter().copied().collect();
        let mut listing = DirectoryListing { segments, ..DirectoryListing::default() };
        let learned = recover_state(files, &mut listing, newest, ScanMode::Recover)?;
        if let Some(reached) = learned.end().filter(|reached| *reached != end.place) {
            let expected =
                format!("frames up to position {} of {}", end.place.1, names::segment(end.place.0));
            let found = format!("frames up to position {} of {}", reached.1, names::segment(reached.0));
            return Err(Error::corrupt(names::segment(reached.0), reached.1, expected, found));
        }
        Ok(State { learned, segments: listing.segments })
    }

    /// Two, as each log has, and as of a log that was closed here: so the copy opens without a scan.
    fn checkpoints(&mut self, state: &mut State) -> Result<()> {
        let target = self.transfer.target;
        let (next_seq, last_micros) = state.learned.next_seq_and_time();
        let (scan_base, scan_position) = state.learned.end().unwrap_or((1, DATA_START));
        let known = self.log.context.known_log_id();
        let head = CheckpointHeader {
            log_id: known.unwrap_or_else(|| random_log_id(target)),
            generation: 0,
            next_seq,
            scan_base,
            scan_position,
            last_micros,
            clean: true,
        };
        let controls = controls(&mut state.learned, next_seq - 1);
        for generation in [1, 2] {
            let head = CheckpointHeader { generation, ..head };
            let streams = state.learned.streams.all().into_iter();
            let bytes = checkpoint::encode(&head, &state.segments, streams, &controls);
            let name = names::CHECKPOINTS.get((generation % 2) as usize).copied().unwrap_or_default();
            atomic_file::write(target, name, &bytes)?;
            self.transfer.written_bytes += bytes.len() as u64;
        }
        Ok(())
    }
}

/// Returns the newest SeqId that may have been acknowledged.
///
/// A read-only log hides the writer's last commit until a later frame witnesses it, which never happens if the writer
/// was killed. A snapshot must include that commit.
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

/// Repeats `attempt` while it returns `None` or an error that a concurrent writer can cause by replacing segments.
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

/// Cursors, purge points, freed SeqIds and producers. A checkpoint beside another writer may have said more of them
/// than the frames that show up to `last_seq`.
fn controls(learned: &mut RecoveredState, last_seq: u64) -> Vec<u8> {
    let streams = &learned.streams;
    learned.control_state.clamp_points(|stream, point| Point {
        seq: point.seq.min(last_seq),
        log_offset: point.log_offset.min(streams.next_log_offset(stream) - 1),
    });
    let mut controls = learned.control_state.encode();
    learned.producers.encode_into(&mut controls);
    controls
}

/// The storages between which files go.
struct Transfer<'a> {
    source: &'a dyn Storage,
    target: &'a dyn Storage,
    /// A snapshot that was taken before, beside the target.
    previous: Option<&'a dyn Storage>,
    written_bytes: u64,
}

/// What became of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransferOutcome {
    /// There is none of that name any more.
    Gone,
    /// The copy had it.
    Held,
    /// The copy had none, or another one.
    New,
}

/// What tells a segment or an index from all others: its header has its checksum and salt, and it does not change but
/// in length.
#[derive(PartialEq, Eq)]
struct Identity {
    head: [u8; SEGMENT_HEADER_BYTES],
    size: u64,
}

impl Identity {
    fn of(file: &dyn StorageFile, name: &str) -> Result<Self> {
        let mut head = [0; SEGMENT_HEADER_BYTES];
        file_ops::read(file, name, &mut head, 0)?;
        Ok(Identity { head, size: file_ops::size(file, name)? })
    }
}

impl Transfer<'_> {
    /// Takes a segment or an index that is never written to again. It may be `shared` if it is durable.
    fn take(&mut self, name: &str, shared: bool) -> Result<TransferOutcome> {
        let Some(file) = file_ops::find(self.source, name)? else { return Ok(TransferOutcome::Gone) };
        let identity = Identity::of(file.as_ref(), name)?;
        if find(self.target, name, &identity)?.is_some() {
            return Ok(TransferOutcome::Held);
        }
        let target = self.target;
        let share = |file: &dyn StorageFile| {
            target.share(file, name).map_err(|e| with_target_path(target, Error::io("link", name, e)))
        };
        if shared && share(file.as_ref())? {
            return Ok(TransferOutcome::New);
        }
        if let Some(previous) = self.previous
            && let Some(same) = find(previous, name, &identity)?
            && share(same.as_ref())?
        {
            return Ok(TransferOutcome::New);
        }
        self.copy(file.as_ref(), name, identity.size)?;
        Ok(TransferOutcome::New)
    }

    /// Takes the first `len` bytes of a segment, of which the rest may still be written to.
    fn copy_start(&mut self, file: &dyn StorageFile, name: &str, len: u64) -> Result<()> {
        let identity = Identity { size: len, ..Identity::of(file, name)? };
        match find(self.target, name, &identity)? {
            Some(_) => Ok(()),
            None => self.copy_in_pieces(file, name, len, ACTIVE_CHUNK_BYTES),
        }
    }

    /// Writes the first `len` bytes of a file to the one of that name.
    fn copy(&mut self, file: &dyn StorageFile, name: &str, len: u64) -> Result<()> {
        self.copy_in_pieces(file, name, len, CHUNK_BYTES)
    }

    fn copy_in_pieces(&mut self, file: &dyn StorageFile, name: &str, len: u64, piece: u64) -> Result<()> {
        let target = self.target;
        let failed = |error| with_target_path(target, error);
        let copy = AtomicFile::create(target, name, 0).map_err(failed)?;
        copy.set_len(len).map_err(failed)?;
        for start in (0..len).step_by(piece as usize) {
            let end = len.min(start + piece);
            file_ops::read_chunks(file, name, start, end, |bytes, at| {
                copy.write_at(bytes, at).map_err(failed)
            })?;
            if end < len {
                copy.sync().map_err(failed)?;
            }
        }
        self.written_bytes += len;
        copy.commit().map(drop).map_err(failed)
    }
}

/// An error of a file in the copy names its directory: without one, a file is the log's.
fn with_target_path(target: &dyn Storage, error: Error) -> Error {
    match error {
        Error::Io { operation, file, source } if !file.starts_with(&target.name()) => {
            Error::Io { operation, file: format!("{}/{file}", target.name()), source }
        }
        other => other,
    }
}

/// The file of that name, if it is this one.
fn find(storage: &dyn Storage, name: &str, identity: &Identity) -> Result<Option<Arc<dyn StorageFile>>> {
    let Some(file) = file_ops::find(storage, name)? else { return Ok(None) };
    Ok((Identity::of(file.as_ref(), name)? == *identity).then_some(file))
}
