//! Fills a storage with what a log is at one moment, while the log goes on.
//!
//! No lock of the log is held, so the same works beside a writer in another process. Segments come first and the state
//! of the log last: a segment that is freed after it was taken is one that the state calls freed, or still has. Only a
//! rewritten one would lack what an earlier state has. So every segment is looked at again after the state was taken,
//! and if one is another by then, all begins again, with the files that are there.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::OnceLock;

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::checkpoint::{self, Checkpoint, CheckpointHead};
use crate::format::control::Point;
use crate::format::origin::OriginFile;
use crate::ids::{LogId, SeqId};
use crate::log::Log;
use crate::log::maintenance::checkpoint::load;
use crate::log::recovery::learn::{Learned, learn};
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::open::random_id;
use crate::log::recovery::scan::ScanMode;
use crate::log::snapshot::report::SnapshotReport;
use crate::log::snapshot::transfer::{Taken, Transfer, in_copy};
use crate::log::snapshot::{origin, target};
use crate::log::state::LogState;
use crate::segment::scan::read_header;
use crate::segment::{LogFiles, names};
use crate::storage::{Storage, atomic_file, named};

/// How often a log may change under a look at it.
const LOOKS: u32 = 10;

pub(crate) struct Build<'a> {
    log: &'a LogState,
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
struct End {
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
    learned: Learned,
    /// Ascending; the last one is that of the end.
    segments: Vec<u64>,
}

impl<'a> Build<'a> {
    pub(crate) fn new(
        log: &'a Log,
        last_seq: u64,
        target: &'a dyn Storage,
        previous: Option<&'a dyn Storage>,
    ) -> Self {
        let (log_id, log) = (log.id(), log.state().as_ref());
        let transfer = Transfer { source: log.core.storage(), target, previous, written_bytes: 0 };
        Build { log, log_id, last_seq, transfer, segments: BTreeSet::new(), cut: None }
    }

    /// `files` are the caller's, and are copied too. The copy is only marked as complete if `verify` accepts it.
    pub(crate) fn run(
        mut self,
        files: &[String],
        verify: fn(&dyn Storage) -> Result<()>,
    ) -> Result<SnapshotReport> {
        let target = self.transfer.target;
        let failed = |error| in_copy(target, error);
        origin::begin(target).map_err(failed)?;
        // A log that lost its last segments and its checkpoints still looks valid, so check its length too.
        let snapshot = self.log.origin.filter(|origin| !origin.is_written_to());
        let required = self.log.core.newest().max(snapshot.map_or(0, |origin| origin.last_seq));
        let mut state = retry(self.transfer.source, || self.look())?;
        let (next_seq, _) = state.learned.next();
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
            if is_cut || self.transfer.take(&name, true)? == Taken::Gone {
                named::remove(target, &name).map_err(failed)?;
            }
        }
        for name in files {
            match named::find(self.transfer.source, name)? {
                Some(file) => self.transfer.copy(file.as_ref(), name, named::size(file.as_ref(), name)?)?,
                None => named::remove(target, name).map_err(failed)?,
            }
        }
        self.checkpoints(&mut state).map_err(failed)?;
        target::keep_only(target, &state.segments).map_err(failed)?;
        verify(target).map_err(failed)?;
        let bytes = target::size(target).map_err(failed)?;
        let origin = OriginFile {
            source: self.log_id.unwrap_or_default(),
            own: LogId::default(),
            last_seq: next_seq - 1,
            unix_micros: self.transfer.source.unix_micros(),
        };
        origin::finish(target, &origin).map_err(failed)?;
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
        let listing = DirectoryListing::of(source)?;
        self.segments.clear();
        self.take_sealed(&listing.segments, |next| next - 1 <= durable, |_| true)?;

        let listing = DirectoryListing::of(source)?;
        let newest = load(source, self.log.core.context.read_mode, &listing)?.newest;
        self.log.refresh(ScanMode::Poll)?;
        let has_unwitnessed = self.log.core.newest() < self.last_seq;
        let mut end = self.end(newest.as_ref())?;
        if has_unwitnessed {
            self.include_unwitnessed(&mut end)?;
        }
        let segments = DirectoryListing::of(source)?.segments;
        let unchanged =
            self.take_sealed(&segments, |next| next <= end.place.0, |next| next - 1 <= end.durable)?;
        if !unchanged || !segments.is_empty() && !self.take_last(&end)? {
            return Ok(None);
        }
        self.state(newest.as_ref(), &end).map(Some)
    }

    /// Makes what is committed durable, or looks for it beside another writer.
    fn end(&self, newest: Option<&Checkpoint>) -> Result<End> {
        let core = &self.log.core;
        core.check_open()?;
        self.log.refresh(ScanMode::Poll)?;
        let (place, committed) = (core.segments.end(), core.newest());
        // The file of an empty one may have been replaced by the next that was begun there.
        let last = core.snapshot().last().filter(|last| last.base() == place.0 && !last.is_empty()).cloned();
        let salt = last.and_then(|last| last.look().ok()).map(|open| open.salt());
        if self.log.follower.is_none() {
            self.log.appender.check_running()?;
            self.log.sync_all()?;
            // What has no index yet would be read without one for ever. A failure costs that and nothing else.
            let _ = core.segments.store_indexes();
        }
        let durable = core.watermarks.durable();
        let seen = End { place, salt, durable, is_durable: committed <= durable };
        // Beside a writer, a checkpoint can know of more than the frames have said so far.
        let known = newest.map(|newest| (newest, (newest.head.scan_base, newest.head.scan_position)));
        Ok(match known.filter(|(_, known)| *known > place) {
            Some((newest, place)) => {
                End { place, salt: None, durable: newest.head.next_seq - 1, is_durable: true }
            }
            None => seen,
        })
    }

    /// Extends `end` over the frames that recovery would keep but that readers do not see yet.
    fn include_unwitnessed(&self, end: &mut End) -> Result<()> {
        let scanned = scan_tail(self.log)?.replay.scanned;
        let Some(last) = scanned.last().filter(|last| (last.base, last.end_position) > end.place) else {
            return Ok(());
        };
        // Otherwise a power cut could remove records from the source that the copy has, and their SeqIds be reused.
        for segment in scanned.iter().filter(|segment| segment.base >= end.place.0) {
            let name = names::segment(segment.base);
            match named::open(self.transfer.source, &name)?.sync() {
                // Read-only media have nothing to sync, and report EROFS or EINVAL.
                Err(e) if matches!(e.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::InvalidInput) => {}
                synced => synced.map_err(|e| Error::io("sync", &name, e))?,
            }
        }
        // These frames are copied rather than linked: after an earlier failed sync, only the page cache has them.
        *end =
            End { place: (last.base, last.end_position), salt: Some(last.salt), is_durable: false, ..*end };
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
            let is_new = taken != Taken::Gone && self.segments.insert(*base);
            unchanged &= match taken {
                Taken::Gone => false,
                Taken::Held => true,
                Taken::New if is_new => {
                    let file = named::open(self.transfer.target, &name)?;
                    !read_header(file.as_ref(), &name)?.rewritten
                }
                Taken::New => false,
            };
        }
        Ok(unchanged)
    }

    /// The segment in which the log ends. What was made ready for later frames is not copied. False if it was replaced.
    fn take_last(&mut self, end: &End) -> Result<bool> {
        let (base, position) = end.place;
        let name = names::segment(base);
        let Some(file) = named::find(self.transfer.source, &name)? else {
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
        if named::size(file.as_ref(), &name)? == position {
            return Ok(self.transfer.take(&name, end.is_durable)? != Taken::Gone);
        }
        self.transfer.copy_start(file.as_ref(), &name, position)?;
        self.cut = Some(base);
        Ok(true)
    }

    /// Reads in the copy what the log knew at its end, as an open does.
    fn state(&self, newest: Option<&Checkpoint>, end: &End) -> Result<State> {
        let log_id = OnceLock::new();
        let files = LogFiles::new(self.transfer.target, &log_id);
        let segments = self.segments.iter().copied().collect();
        let mut listing = DirectoryListing { segments, ..DirectoryListing::default() };
        let learned = learn(files, &mut listing, newest, ScanMode::Recover)?;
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
        let (next_seq, last_micros) = state.learned.next();
        let (scan_base, scan_position) = state.learned.end().unwrap_or((1, DATA_START));
        let known = self.log.core.context.known_log_id();
        let head = CheckpointHead {
            log_id: known.unwrap_or_else(|| random_id(target)),
            generation: 0,
            next_seq,
            scan_base,
            scan_position,
            last_micros,
            clean: true,
        };
        let controls = controls(&mut state.learned, next_seq - 1);
        for generation in [1, 2] {
            let head = CheckpointHead { generation, ..head };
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
    let log = log.state();
    if log.follower.is_none() {
        return Ok(log.core.newest());
    }
    let (next_seq, _) = retry(log.core.storage(), || scan_tail(log).map(Some))?.next();
    Ok(next_seq - 1)
}

/// Scans from the newest checkpoint to the last complete frame, as recovery does, without modifying the log.
fn scan_tail(log: &LogState) -> Result<Learned> {
    let (storage, context) = (log.core.storage(), &log.core.context);
    let newest = load(storage, context.read_mode, &DirectoryListing::of(storage)?)?.newest;
    // List again, because the checkpoint may be newer than the first listing.
    learn(context.files(), &mut DirectoryListing::of(storage)?, newest.as_ref(), ScanMode::Follow)
}

/// Repeats `attempt` while it returns `None` or an error that a concurrent writer can cause by replacing segments.
fn retry<T>(source: &dyn Storage, mut attempt: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let mut result = Ok(None);
    for _ in 0..LOOKS {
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
fn controls(learned: &mut Learned, last_seq: u64) -> Vec<u8> {
    let streams = &learned.streams;
    learned.control_state.limit(|stream, point| Point {
        seq: point.seq.min(last_seq),
        log_offset: point.log_offset.min(streams.next_log_offset(stream) - 1),
    });
    let mut controls = learned.control_state.encode();
    learned.producers.encode_into(&mut controls);
    controls
}
