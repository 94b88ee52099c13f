//! Scanning from a checkpoint to the end of what is there. What it means that a frame is missing, the
//! [rule](super::rule) decides.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::format::control::{Control, ProducerEntry};
use crate::format::frame::{FrameHeader, Kind};
use crate::format::segment_header::SegmentHeader;
use crate::format::{ALIGNMENT, DATA_START, FRAME_HEADER_BYTES, FormatError, Mismatch};
use crate::log::metadata::producers::LastBatches;
use crate::log::metadata::streams::Streams;
use crate::log::recovery::rule::{self, Decision, FrameProbe, Lookahead, ScanMode, ScanPoint, Witness};
use crate::segment::scan::{Scanner, raw_records, read_header};
use crate::segment::{FileEnd, LogContext, LogFiles, check_identity, names};
use crate::storage::{Storage, StorageFile, file_ops};

/// Where a scan begins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScanStart {
    pub(crate) base: u64,
    pub(crate) position: u64,
    pub(crate) next_seq: u64,
    pub(crate) last_micros: i64,
    /// Every SeqId up to here is known to be durable.
    pub(crate) durable: u64,
    /// Nothing was ever written after `position` in this segment.
    pub(crate) clean: bool,
}

impl ScanStart {
    /// The beginning of the log.
    pub(crate) const FIRST: ScanStart =
        ScanStart { base: 1, position: DATA_START, next_seq: 1, last_micros: 0, durable: 0, clean: false };

    /// Where a checkpoint says to begin.
    pub(crate) fn from_checkpoint(checkpoint: &Checkpoint) -> ScanStart {
        let head = &checkpoint.head;
        ScanStart {
            base: head.scan_base,
            position: head.scan_position,
            next_seq: head.next_seq,
            last_micros: head.last_micros,
            durable: checkpoint.durable(),
            clean: head.ends_scan(),
        }
    }
}

/// A segment as the scan found it. There may be thousands: none of them stays open.
#[derive(Debug)]
pub(crate) struct ScannedSegment {
    pub(crate) base: u64,
    pub(crate) salt: u32,
    pub(crate) end_seq: u64,
    pub(crate) end_position: u64,
}

impl ScannedSegment {
    pub(crate) fn end(&self) -> FileEnd {
        FileEnd { salt: self.salt, position: self.end_position }
    }
}

/// What a scan found.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) segments: Vec<ScannedSegment>,
    pub(crate) end: LogEnd,
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    /// Control records and their SeqIds, in order.
    pub(crate) controls: Vec<(u64, Control)>,
    pub(crate) last_batches: LastBatches,
}

pub(crate) struct Scan<'a> {
    files: LogFiles<'a>,
    segments: &'a [u64],
    streams: Option<&'a mut Streams>,
    mode: ScanMode,
    replay: Replay,
    /// SeqIds that rewritten segments no longer have, ascending.
    lost: Vec<Range<u64>>,
}

/// The segment at hand.
struct CurrentSegment<'s> {
    index: usize,
    name: &'s str,
    header: SegmentHeader,
    next_base: Option<u64>,
    scanner: Scanner<'s>,
    /// Where the next frame is due.
    position: u64,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(
        context: &'a LogContext,
        segments: &'a [u64],
        streams: Option<&'a mut Streams>,
        mode: ScanMode,
        start: ScanStart,
    ) -> Self {
        Scan::with_files(context.files(), segments, streams, mode, start)
    }

    pub(crate) fn with_files(
        files: LogFiles<'a>,
        segments: &'a [u64],
        streams: Option<&'a mut Streams>,
        mode: ScanMode,
        start: ScanStart,
    ) -> Self {
        let end = LogEnd {
            next_seq: start.next_seq,
            last_micros: start.last_micros,
            durable: start.durable,
            committed: start.next_seq.saturating_sub(1),
            ..LogEnd::default()
        };
        let (scanned, controls, produced) = (Vec::new(), Vec::new(), LastBatches::default());
        let replay =
            Replay { segments: scanned, end, records: 0, bytes: 0, controls, last_batches: produced };
        Scan { files, segments, streams, mode, replay, lost: Vec::new() }
    }

    /// Scans from `start` on. `segments` are the bases of all segments there are.
    pub(crate) fn run(mut self, start: ScanStart) -> Result<Replay> {
        let first = self.segments.partition_point(|base| *base < start.base);
        for (index, base) in self.segments.iter().copied().enumerate().skip(first) {
            let next_base =
                self.segments.get(index + 1).copied().map(|next| self.end_before(next)).transpose()?;
            let name = names::segment(base);
            // A checkpoint of an empty log names no segment, and so does not say that one is missing.
            let due = if index == first { start.base } else { self.replay.end.next_seq };
            if base != due {
                if self.end_before(base)? != due {
                    return Err(missing_segment(&name, due, base));
                }
                self.replay.end.next_seq = base;
            }
            let file = file_ops::open(self.files.storage, &name)?;
            // A segment's header is durable before the file gets its name, beside a writer too.
            let header = read_header(file.as_ref(), &name)?;
            check_identity(&header, self.files.log_id(header.log_id), base, &name)?;
            self.replay.end.durable = self.replay.end.durable.max(header.durable_upto);
            let scanner = Scanner::new(file.as_ref(), &name, header.salt)?;
            let position = if index == first { start.position } else { DATA_START };
            let mut current = CurrentSegment { index, name: &name, header, next_base, scanner, position };
            if index == first {
                self.check_start(&current)?;
            }
            let ends = if start.clean && index == first {
                // Whatever follows a clean end was never acknowledged: a segment too, if it does not begin there.
                let due = self.replay.end.next_seq;
                next_base.filter(|next| *next != due).map(|next| out_of_order(due, next))
            } else {
                self.frames(&mut current)?
            };
            self.replay.segments.push(ScannedSegment {
                base,
                salt: header.salt,
                end_seq: self.replay.end.next_seq,
                end_position: current.position,
            });
            if let Some(missing) = ends {
                self.end(file.as_ref(), &mut current, &missing)?;
                break;
            }
        }
        self.pass_over_lost();
        Ok(self.replay)
    }

    /// Only checkpoints know of which streams the lost records were, and a scan that comes past their place had none.
    /// So each stream without a later record passes over as many numbers: they may have been its own.
    fn pass_over_lost(&mut self) {
        let Some(streams) = self.streams.as_deref_mut().filter(|_| !self.lost.is_empty()) else { return };
        let (mut sum, end) = (0, self.lost.last().map_or(0, |last| last.end));
        let sums = self.lost.iter().rev().map(|lost| {
            sum += lost.end - lost.start;
            sum
        });
        let from_each: Vec<u64> = sums.collect();
        for (stream, state) in streams.all() {
            let earlier = self.lost.partition_point(|lost| lost.start <= state.last_seq);
            if let Some(count) = from_each.iter().rev().nth(earlier) {
                streams.advance(&stream, state.next_log_offset, end - count, *count);
            }
        }
    }

    /// Where the segment before `base` ends: there, or where SeqIds begin that the log passed over.
    fn end_before(&self, base: u64) -> Result<u64> {
        Ok(gap_before(self.files.storage, base)?.unwrap_or(base))
    }

    /// The first segment must reach the place where the scan begins.
    fn check_start(&self, current: &CurrentSegment<'_>) -> Result<()> {
        let within = current.position > DATA_START && self.replay.end.next_seq < current.header.end;
        if self.mode != ScanMode::Recover && current.header.compacted && within {
            // The place is one in the file that had this name before.
            let overtaken =
                io::Error::new(io::ErrorKind::NotFound, "compacted while a follower looked for it");
            return Err(Error::io("find", current.name, overtaken));
        }
        // Beside a writer that recovered, a follower's place may be gone: it goes on in the next segment.
        let here = self.mode == ScanMode::Recover
            || current.next_base.is_none_or(|next| next > self.replay.end.next_seq);
        let size = current.scanner.size();
        if here && current.position > size.max(DATA_START) {
            return Err(cut_short(current.name, current.position, size));
        }
        Ok(())
    }

    /// Takes the frames of one segment. Returns why the frame due next is not there, or `None` if the next
    /// segment takes over.
    fn frames(&mut self, current: &mut CurrentSegment<'_>) -> Result<Option<FormatError>> {
        loop {
            let due = self.replay.end.next_seq;
            if rule::segment_end(due, current.next_base).is_some() {
                return Ok(None);
            }
            let header = match current.scanner.frame_at(current.position)? {
                Ok(header) => header,
                Err(invalid) => return Ok(Some(invalid)),
            };
            if current.header.compacted && header.first_seq > due {
                return Err(left_out(current, due, header.first_seq));
            }
            // A rewritten segment ends with a witness of its end, so that a gap is never its last thing.
            let found = FrameProbe::Frame(header.first_seq, header.next_seq());
            if self.place(current, found).decide(None) != Decision::Accept {
                return Ok(Some(out_of_order(due, header.first_seq)));
            }
            if header.first_seq > due {
                self.lost.push(due..header.first_seq);
            }
            match header.kind {
                Kind::Batch => self.take(current, &header)?,
                Kind::Control => self.take_controls(current, &header)?,
                Kind::Witness => {}
            }
            self.replay.end.advance(current.header.base, current.position, &header);
            self.replay.bytes += header.frame_bytes();
            current.position += header.frame_bytes();
        }
    }

    fn place(&self, current: &CurrentSegment<'_>, found: FrameProbe) -> ScanPoint {
        ScanPoint {
            mode: self.mode,
            expected_seq: self.replay.end.next_seq,
            next_base: current.next_base,
            rewritten: current.header.rewritten_end(),
            compacted: current.header.compacted,
            probe: found,
            durable: self.replay.end.durable,
            checkpoint_after: false,
        }
    }

    /// A frame of control records is read as soon as it is whole; they count once it is committed.
    fn take_controls(&mut self, current: &mut CurrentSegment<'_>, header: &FrameHeader) -> Result<()> {
        let content = current.scanner.frame_content(current.position, header)?;
        let (name, position) = (current.name, current.position);
        let mut after_gap = false;
        for (seq, (at, _, bytes)) in (header.first_seq..).zip(raw_records(header, content)) {
            let wrong = |invalid| wrong_control(name, position + at, invalid);
            let control = Control::decode_at(bytes, seq).map_err(wrong)?;
            after_gap |= declared_gap(header, Some(&control)).is_some();
            if let Some(streams) = &mut self.streams {
                let (stream, point) = (control.stream(), control.point());
                if after_gap && point.log_offset >= streams.next_log_offset(&stream) {
                    streams.continue_at(&stream, point.log_offset + 1, point.seq);
                }
                if let Control::Fork(fork) = &control {
                    streams.continue_at(&stream, fork.upto.log_offset + 1, seq);
                }
                // Where records were cut out, nobody knows how many a stream had.
                if self.lost.is_empty() {
                    let known = streams.next_log_offset(&control.source_stream()) - 1;
                    control.check_max_offset(known).map_err(wrong)?;
                }
            }
            self.replay.controls.push((seq, control));
        }
        Ok(())
    }

    fn take(&mut self, current: &mut CurrentSegment<'_>, header: &FrameHeader) -> Result<()> {
        let count = u64::from(header.count);
        self.replay.records += count;
        if header.has_producer {
            let content = current.scanner.frame_content(current.position, header)?;
            let last = ProducerEntry::from_frame(header, content);
            self.replay.last_batches.extend(last.map(|last| (last.id.producer, Some(last))));
        }
        let Some(streams) = self.streams.as_deref_mut() else {
            return Ok(());
        };
        let due = streams.next_log_offset(&header.stream);
        let found = header.first_log_offset;
        // Records cut out of a rewritten segment may have been the stream's, also where its next
        // frame stands in a later one.
        let missing = rule::may_be_missing(due, found, header.first_seq);
        let lost_at = self.lost.first().map(|lost| lost.start).filter(|_| missing);
        if found != due && lost_at.is_none() {
            let stream = header.stream;
            let (due, found) = (crate::LogOffset(due), crate::LogOffset(found));
            return Err(Error::stream_offset(current.name, current.position, stream, due, found));
        }
        if let Some(lost_at) = lost_at {
            streams.advance(&header.stream, due, lost_at, found - due);
        }
        streams.advance(&header.stream, found, header.first_seq, count);
        Ok(())
    }

    /// The frame that is due is `missing`: says what that means.
    fn end(
        &mut self,
        file: &dyn StorageFile,
        current: &mut CurrentSegment<'_>,
        missing: &FormatError,
    ) -> Result<()> {
        let begun = self.mode != ScanMode::Poll || begun(current, self.replay.end.next_seq)?;
        let place = self.place(current, if begun { FrameProbe::Partial } else { FrameProbe::Empty });
        let mut decision = place.decide(None);
        if decision == Decision::LookAhead {
            let later = self.segments.iter().skip(current.index + 1).map(|base| {
                let name = names::segment(*base);
                file_ops::open(self.files.storage, &name).map(|file| LaterSegment::File(name, file))
            });
            let beyond = look_ahead(
                &mut current.scanner,
                current.position,
                place.expected_seq,
                &current.header,
                later,
            );
            decision = match beyond {
                Ok(beyond) => place.decide(Some(&beyond)),
                // A writer may have finished this frame while we looked at what follows it.
                Err(_) if self.finished(file, current)? => return Ok(()),
                Err(error) => return Err(error),
            };
        }
        if decision == Decision::End && !begun || self.finished(file, current)? {
            return Ok(());
        }
        if let Decision::Corrupt(witness) = decision {
            return Err(corrupt(current, place.expected_seq, missing, &witness));
        }
        if self.mode == ScanMode::Recover {
            if let Decision::Torn { bytes } = decision {
                let (base, position) = (current.header.base, current.position);
                self.replay.end.torn = Some(Truncation { base, position, bytes });
            }
            self.replay.end.unreachable = self.segments.iter().copied().skip(current.index + 1).collect();
        }
        Ok(())
    }

    /// Beside a writer, whether the frame is there by now.
    fn finished(&self, file: &dyn StorageFile, current: &CurrentSegment<'_>) -> Result<bool> {
        Ok(self.mode != ScanMode::Recover
            && Scanner::new(file, current.name, current.header.salt)?.frame_at(current.position)?.is_ok())
    }
}

/// Whether a frame was begun at the place, as far as a look at it shows.
fn begun(current: &mut CurrentSegment<'_>, due: u64) -> Result<bool> {
    let head = current.scanner.bytes(current.position, FRAME_HEADER_BYTES as u64)?;
    if head.iter().all(|byte| *byte == 0) {
        return Ok(false);
    }
    Ok(!current.header.recycled
        || current.scanner.partial_frame_bytes(current.position, due, &current.header)? > 0)
}

/// A segment after the one at hand.
pub(crate) enum LaterSegment {
    File(String, Arc<dyn StorageFile>),
    /// It is there, and nothing in it can be read.
    Unreadable(String),
}

/// Reads what stands after `position`, where `due` was due and is not: the second half of what the rule asks.
pub(crate) fn look_ahead(
    scanner: &mut Scanner<'_>,
    position: u64,
    due: u64,
    header: &SegmentHeader,
    later: impl Iterator<Item = Result<LaterSegment>>,
) -> Result<Lookahead> {
    let witnesses = |frame: &FrameHeader| frame.durable_upto >= due;
    let mut witness =
        scanner.next_frame(position + ALIGNMENT, witnesses)?.map(|(position, _)| Witness::Frame { position });
    let written = if witness.is_none() { scanner.torn_tail_bytes(position, due, header)? } else { 0 };
    for segment in later {
        if witness.is_some() {
            break;
        }
        witness = match segment? {
            LaterSegment::Unreadable(file) => Some(Witness::Unreadable { file }),
            LaterSegment::File(name, file) => {
                let header = read_header(file.as_ref(), &name)?;
                let mut scanner = Scanner::new(file.as_ref(), &name, header.salt)?;
                if header.durable_upto >= due {
                    Some(Witness::LaterHeader { file: name.clone() })
                } else {
                    let found = scanner.next_frame(DATA_START, witnesses)?;
                    found.map(|(position, _)| Witness::LaterFrame { file: name.clone(), position })
                }
            }
        };
    }
    Ok(Lookahead { witness, written_bytes: written })
}

/// A valid frame that is not the one due.
pub(crate) fn out_of_order(due: u64, first_seq: u64) -> FormatError {
    FormatError::new(16, format!("a frame of SeqId {due}"), format!("a frame of SeqId {first_seq}"))
}

fn corrupt(current: &CurrentSegment<'_>, due: u64, missing: &FormatError, witness: &Witness) -> Error {
    let expected = &missing.expected;
    Error::corrupt(
        current.name,
        current.position.saturating_add(missing.offset),
        format!("{expected} of the frame of SeqId {due}, which was durable as {witness} says"),
        missing.found.clone(),
    )
}

/// Whole, and of no sense: no crash leaves that.
fn wrong_control(name: &str, position: u64, invalid: FormatError) -> Error {
    let Mismatch { offset: at, expected, found } = invalid.mismatch();
    Error::corrupt(name, position + at, expected, format!("{found}; run a repair to go on without it"))
}

/// What a compaction left out, checkpoints know, and those lie after it: a scan that comes here had none.
fn left_out(current: &CurrentSegment<'_>, due: u64, first_seq: u64) -> Error {
    let last = first_seq - 1;
    let expected =
        format!("SeqIds {due} to {last}, because the log is read from here on without a good checkpoint");
    let found = "a compacted segment without them; restore a checkpoint from a copy, or run a repair";
    Error::corrupt(current.name, current.position, expected, found)
}

/// A segment ends before the place up to which a checkpoint says that it was durable.
fn cut_short(name: &str, position: u64, size: u64) -> Error {
    Error::corrupt(
        name,
        size,
        format!("at least {position} bytes, which were durable as the checkpoint says"),
        format!("a file of {size} bytes; restore it, or run a repair to go on without what is missing"),
    )
}

/// A segment does not begin where the one before it ends.
fn missing_segment(name: &str, due: u64, base: u64) -> Error {
    Error::corrupt(
        name,
        32,
        format!("a segment that begins at SeqId {due}"),
        format!("one that begins at {base}; is a segment file missing?"),
    )
}

/// A valid frame of which nothing says that it is on the disk: the page cache may show what a failed or
/// missing sync never wrote.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnsyncedFrame {
    /// The segment in which it stands.
    pub(crate) base: u64,
    pub(crate) position: u64,
    pub(crate) end_position: u64,
    pub(crate) first_seq: u64,
    pub(crate) next_seq: u64,
}

/// Bytes after the last frame that are no frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Truncation {
    pub(crate) base: u64,
    pub(crate) position: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct LogEnd {
    /// The SeqId due next.
    pub(crate) next_seq: u64,
    pub(crate) last_micros: i64,
    /// Every SeqId up to here is known to be durable.
    pub(crate) durable: u64,
    /// Every SeqId up to here was committed when it was written.
    pub(crate) committed: u64,
    /// In order.
    pub(crate) unsynced: VecDeque<UnsyncedFrame>,
    pub(crate) torn: Option<Truncation>,
    /// Segments after the end: written, never synced, and of no use without what is missing before them.
    pub(crate) unreachable: Vec<u64>,
}

impl LogEnd {
    /// A valid frame stands at `position` of segment `base`.
    pub(crate) fn advance(&mut self, base: u64, position: u64, header: &FrameHeader) {
        self.durable = self.durable.max(header.durable_upto);
        self.next_seq = header.next_seq();
        // Not the largest: it may have been set back.
        self.last_micros = header.unix_micros;
        if header.committed_when_written {
            self.committed = self.committed.max(self.next_seq - 1);
        }
        if header.kind != Kind::Witness {
            self.unsynced.push_back(UnsyncedFrame {
                base,
                position,
                end_position: position + header.frame_bytes(),
                first_seq: header.first_seq,
                next_seq: header.next_seq(),
            });
        }
        while self.unsynced.front().is_some_and(|frame| frame.next_seq - 1 <= self.durable) {
            self.unsynced.pop_front();
        }
    }
}

/// The first of the SeqIds that are freed right before segment `base`, if its first record says so. Then no
/// segment is missing between the one before and this one.
pub(crate) fn gap_before(storage: &dyn Storage, base: u64) -> Result<Option<u64>> {
    let name = names::segment(base);
    let Some(file) = file_ops::find(storage, &name)? else { return Ok(None) };
    let salt = match read_header(file.as_ref(), &name) {
        Ok(header) if header.base == base => header.salt,
        // Whatever is wrong with it is said when it is read itself.
        Ok(_) | Err(Error::Corrupt(_) | Error::UnsupportedVersion { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut head = [0; FRAME_HEADER_BYTES];
    file_ops::read(file.as_ref(), &name, &mut head, DATA_START)?;
    if !FrameHeader::peek(&head, u64::MAX).is_ok_and(|head| head.kind == Kind::Control) {
        return Ok(None);
    }
    let mut scanner = Scanner::new(file.as_ref(), &name, salt)?;
    let Ok(header) = scanner.frame_at(DATA_START)? else { return Ok(None) };
    let (_, body) = header.split(scanner.frame_content(DATA_START, &header)?);
    Ok(declared_gap(&header, Control::decode(body).ok().map(|(first, _)| first).as_ref()))
}

/// The same, of the first record in the first frame of a segment.
pub(crate) fn declared_gap(header: &FrameHeader, first: Option<&Control>) -> Option<u64> {
    match first {
        Some(Control::Freed { first, end }) if *end == header.first_seq => Some(*first),
        _ => None,
    }
}
