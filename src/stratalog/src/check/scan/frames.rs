//! Reading the frames of one segment.

use crate::check::finding::{Finding, Progress, REPAIR_KEEPS_ALL, Severity};
use crate::check::segment_order::{Content, Slot};
use crate::error::Result;
use crate::format::checkpoint::CheckpointHeader;
use crate::format::control::{Control, Point, ProducerEntry};
use crate::format::frame::Kind;
use crate::format::segment_header::SegmentHeader;
use crate::format::{DATA_START, FormatError, MAX_SEGMENT_SEQS, SEGMENT_HEADER_BYTES};
use crate::ids::StreamId;
use crate::log::recovery::rule::{self, Decision, FrameProbe, ScanMode, ScanPoint};
use crate::log::recovery::scan::{LaterSegment, Truncation, declared_gap, look_ahead, out_of_order};
use crate::segment::scan::{CheckedFrame, FrameCursor, raw_records};
use crate::segment::{MemoryIndex, header_recovery, names};
use crate::storage::{StorageFile, file_ops};

use super::LogScan;
use super::indexes::ExpectedIndex;
use super::result::SegmentState;

/// How reading a segment ended.
pub(super) enum SegmentEnd {
    /// The log goes on with this SeqId, in another segment; or a segment before that is missing.
    Next(u64),
    /// The log ends before this SeqId.
    Log(u64),
}

const NOTE_LOST: &str = "run a repair; no record is lost by it, but the producer of this batch is unknown from then on, \
                         so a retry of it would be appended again";
/// Bytes between two reports of progress.
const PROGRESS_STEP: u64 = 1 << 20;
const SECTOR: u64 = 512;

/// Whether the place of a checkpoint may be in this segment. Both checkpoints lie after a compacted one: one that
/// names it was replaced by now, and meant a place in an earlier file.
fn may_begin_in(head: &CheckpointHeader, header: &SegmentHeader) -> bool {
    head.scan_base == header.base && !header.compacted
}

/// The segment at hand.
struct Current<'a> {
    cursor: FrameCursor<'a>,
    file: &'a dyn StorageFile,
    name: &'a str,
    header: SegmentHeader,
    due: u64,
    next_base: Option<u64>,
    damaged: bool,
    /// SeqIds that a rewritten segment left out.
    gaps: Vec<(u64, u64)>,
    /// Frames that are whole and contradict the others.
    left_out: Vec<u64>,
    index: Option<MemoryIndex>,
    /// Where the frame with the last SeqId ends.
    data_end: u64,
    reported: u64,
}

impl Current<'_> {
    /// The frame that is due, or why it is not there.
    fn frame(&mut self) -> Result<Result<CheckedFrame, FormatError>> {
        let frame = self.cursor.frame()?;
        Ok(frame.and_then(|frame| {
            let (first, next) = (frame.header.first_seq, frame.header.next_seq());
            let is_due = self.place(FrameProbe::Frame(first, next), 0).is_expected(first, next);
            if is_due { Ok(frame) } else { Err(out_of_order(self.due, first)) }
        }))
    }

    fn place(&self, found: FrameProbe, durable: u64) -> ScanPoint {
        ScanPoint {
            mode: ScanMode::Follow,
            expected_seq: self.due,
            next_base: self.next_base,
            rewritten: self.header.rewritten_end(),
            compacted: self.header.compacted,
            probe: found,
            durable,
            checkpoint_after: false,
        }
    }

    /// Passes over the frames before a SeqId, which were read when they stood in another file.
    fn pass_before(&mut self, from: u64) -> Result<()> {
        while from > self.header.base
            && let Ok(head) = self.cursor.scanner.head_at(self.cursor.position)?
            && head.next_seq() <= from
        {
            self.cursor.position += head.frame_bytes();
        }
        Ok(())
    }

    /// Whether a compacted segment goes on with what the next one holds.
    fn is_at_next(&mut self) -> Result<bool> {
        let head = self.cursor.scanner.head_at(self.cursor.position)?;
        Ok(head.is_ok_and(|head| self.place(FrameProbe::Empty, 0).belongs_to_next_segment(head.first_seq)))
    }

    /// Looks at the place again: whether a writer has finished the frame meanwhile.
    fn finished(&mut self) -> Result<bool> {
        let position = self.cursor.position;
        self.cursor = FrameCursor::new(self.file, self.name, self.header.salt)?;
        self.cursor.position = position;
        Ok(self.frame()?.is_ok_and(|frame| frame.corrupt_records.is_empty()))
    }
}

impl LogScan<'_> {
    pub(super) fn segment(
        &mut self,
        file: &dyn StorageFile,
        slot: &Slot,
        later: &[Slot],
        next_base: Option<u64>,
        (header, from): (SegmentHeader, u64),
    ) -> Result<SegmentEnd> {
        let name = slot.name.as_str();
        let base = header.base;
        let mut current = Current {
            cursor: FrameCursor::new(file, name, header.salt)?,
            file,
            name,
            header,
            due: from,
            next_base,
            damaged: matches!(slot.content, Content::Headless(..)),
            gaps: Vec::new(),
            left_out: Vec::new(),
            index: (from == base && self.sizes.contains_key(&names::index(base)))
                .then(|| MemoryIndex::new(base)),
            data_end: DATA_START,
            reported: 0,
        };
        self.found.report.segments += 1;
        self.unused_bytes(file, name)?;
        if header.compacted && header_recovery::read_footer(file, name)? != Some(header) {
            let finding = Finding::note(name, "the header once more, at the end of the file", "other bytes");
            self.found
                .add(finding.remedy("nothing need be done: it would serve if the first one were damaged"));
        }
        current.pass_before(from)?;
        let result = self.frames(&mut current, later)?;
        let (position, end) = (current.cursor.position, current.due);
        let size = current.cursor.scanner.size();
        // A segment ends where the next one begins, and a witness may stand between the two places.
        let here = |head: &CheckpointHeader| {
            may_begin_in(head, &header) && head.scan_position >= position && head.next_seq == end
        };
        self.compare_checkpoints(end, here);
        let places =
            self.found.checkpoints.iter().map(|read| &read.checkpoint.head).filter(|head| here(head));
        if let Some(place) =
            places.map(|head| head.scan_position).max().filter(|place| *place > size.max(DATA_START))
        {
            // The witness is cut off: opening refuses that.
            let expected = format!("at least {place} bytes, which were durable as a checkpoint says");
            let found = format!("a file of {size} bytes");
            let finding = Finding::damage(name, expected, found).at(size);
            // Otherwise another finding says which records are hit.
            self.found.add(if current.damaged { finding } else { finding.remedy(REPAIR_KEEPS_ALL) });
            current.damaged = true;
        }
        file_ops::read_chunks(file, name, position, size, |_, _| Ok(()))?;
        self.note_gaps(&current);
        if let Some(index) = current.index {
            let (data_end, damaged) = (current.data_end, current.damaged);
            self.expected_indexes.insert(base, ExpectedIndex { index, data_end, header, end, damaged });
        }
        let (header, damaged, left_out) = (Some(header), current.damaged, current.left_out);
        let state = SegmentState { base: slot.base, end, header, present: true, damaged, left_out };
        self.found.states.push(state);
        Ok(result)
    }

    /// What stands between header and first frame means nothing; it should be zeros all the same.
    fn unused_bytes(&mut self, file: &dyn StorageFile, name: &str) -> Result<()> {
        let mut stray = None;
        file_ops::read_chunks(file, name, SEGMENT_HEADER_BYTES as u64, DATA_START, |bytes, from| {
            stray = stray.or(bytes.iter().position(|byte| *byte != 0).map(|k| from + k as u64));
            Ok(())
        })?;
        if let Some(position) = stray {
            self.found.add(Finding::note(name, "zeros, in unused bytes", "other bytes").at(position));
        }
        Ok(())
    }

    fn frames(&mut self, current: &mut Current<'_>, later: &[Slot]) -> Result<SegmentEnd> {
        loop {
            let (header, position) = (current.header, current.cursor.position);
            self.compare_checkpoints(current.due, |head| {
                may_begin_in(head, &header) && head.scan_position == position
            });
            if rule::segment_end(current.due, current.next_base).is_some() {
                return Ok(SegmentEnd::Next(current.due));
            }
            self.report_progress(current);
            let (damaged, invalid) = match current.frame()? {
                Ok(frame) if frame.corrupt_records.is_empty() => {
                    self.take(current, &frame)?;
                    continue;
                }
                // No crash leaves this, so nothing need say that it was durable.
                Ok(frame) if frame.checksums_ok() => {
                    self.damaged_records(current, &frame)?;
                    continue;
                }
                Ok(frame) => (Some(frame), FormatError::new(0, "a frame", "damaged records")),
                Err(invalid) => (None, invalid),
            };
            if let Some(next) = current.next_base
                && current.is_at_next()?
            {
                self.found.compacted(current.due, next);
                current.due = next;
                return Ok(SegmentEnd::Next(next));
            }
            if let Some(place) = self.after_lost_witness(current)? {
                current.cursor.position = place;
                continue;
            }
            match self.decide(current, later)? {
                Decision::End if current.next_base.is_none() => return Ok(SegmentEnd::Log(current.due)),
                _ if current.finished()? => {}
                Decision::Torn { bytes } => {
                    self.torn(current, bytes);
                    return Ok(SegmentEnd::Log(current.due));
                }
                Decision::Corrupt(_) => match damaged {
                    Some(frame) => self.damaged_records(current, &frame)?,
                    None if self.resume(current, &invalid)? => {}
                    None => return Ok(SegmentEnd::Next(current.due)),
                },
                _ => return Ok(SegmentEnd::Log(current.due)),
            }
        }
    }

    /// No good frame stands at the place: what the rule says about that.
    fn decide(&mut self, current: &mut Current<'_>, later: &[Slot]) -> Result<Decision> {
        let (header, position) = (current.header, current.cursor.position);
        let mut heads = self.found.checkpoints.iter().map(|read| &read.checkpoint.head);
        let place = ScanPoint {
            // A checkpoint also knows of a witness before its place, which has no SeqId.
            checkpoint_after: heads.any(|head| may_begin_in(head, &header) && head.scan_position > position),
            ..current.place(FrameProbe::Partial, self.found.end.durable)
        };
        let decision = place.decide(None);
        if decision != Decision::LookAhead {
            return Ok(decision);
        }
        let later = later.iter().filter_map(|slot| match &slot.content {
            Content::Segment(_) => match file_ops::find(self.storage, &slot.name) {
                Ok(file) => file.map(|file| Ok(LaterSegment::File(slot.name.clone(), file))),
                Err(error) => Some(Err(error)),
            },
            // What cannot be read cannot deny that the record was durable.
            _ => Some(Ok(LaterSegment::Unreadable(slot.name.clone()))),
        });
        let scanner = &mut current.cursor.scanner;
        let beyond = look_ahead(scanner, position, current.due, &current.header, later)?;
        Ok(place.decide(Some(&beyond)))
    }

    /// The place after a witness that a checkpoint knows of and a power cut took. Such a witness is never
    /// synced, because all before it was. Its bytes go by sectors: one of them is zeros.
    fn after_lost_witness(&mut self, current: &mut Current<'_>) -> Result<Option<u64>> {
        let (header, position) = (current.header, current.cursor.position);
        let size = current.cursor.scanner.size();
        let heads = self.found.checkpoints.iter().map(|read| &read.checkpoint.head);
        let places = heads.filter(|head| may_begin_in(head, &header) && head.next_seq == current.due);
        let places = places.map(|head| head.scan_position);
        let Some(place) = places.filter(|place| *place > position && *place <= size).min() else {
            return Ok(None);
        };
        // Whatever its sectors held before is there again: all that can be lost is that one frame.
        if current.header.recycled {
            return Ok(Some(place));
        }
        let mut start = position;
        while start < place {
            let end = (start / SECTOR + 1).saturating_mul(SECTOR).min(place);
            if current.cursor.scanner.bytes(start, end - start)?.iter().all(|byte| *byte == 0) {
                return Ok(Some(place));
            }
            start = end;
        }
        Ok(None)
    }

    fn take(&mut self, current: &mut Current<'_>, frame: &CheckedFrame) -> Result<()> {
        let header = &frame.header;
        if header.first_seq > current.due {
            let lost_from = if current.header.compacted { header.lost_from() } else { current.due };
            self.found.compacted(current.due, lost_from);
            if lost_from < header.first_seq {
                self.found.lose(lost_from, header.first_seq);
                current.gaps.push((lost_from, header.first_seq));
            }
        }
        let bad = frame.corrupt_records.iter().filter(|bad| bad.index < header.count).count() as u64;
        let good = u64::from(header.count) - bad;
        match header.kind {
            Kind::Batch => {
                if !self.number(current, frame) {
                    self.leave_out(current, frame);
                } else if header.has_producer && !frame.is_producer_corrupt() {
                    let produced = ProducerEntry::from_frame(header, current.cursor.content(frame)?);
                    produced.into_iter().for_each(|produced| self.found.controls.produced(produced));
                }
                self.found.report.records += good;
            }
            Kind::Control => {
                self.controls(current, frame)?;
                self.found.report.controls += good;
            }
            Kind::Witness => {}
        }
        self.found.report.frames += 1;
        self.found.end.advance(current.header.base, frame.position, header);
        if let Some(index) = &mut current.index {
            index.add(frame.position, header);
        }
        current.cursor.advance_past(frame);
        if header.next_seq() > current.due {
            current.data_end = current.cursor.position;
        }
        current.due = header.next_seq();
        Ok(())
    }

    fn controls(&mut self, current: &mut Current<'_>, frame: &CheckedFrame) -> Result<()> {
        let header = &frame.header;
        let content = current.cursor.content(frame)?;
        let (mut contradicts, mut after_gap) = (false, false);
        for (number, (_, _, bytes)) in (0..).zip(raw_records(header, content)) {
            let seq = header.first_seq + u64::from(number);
            let control = Control::decode_at(bytes, seq);
            after_gap |= declared_gap(header, control.as_ref().ok()).is_some();
            if let (true, Ok(Control::Purge { stream, upto })) = (after_gap, &control) {
                self.found.numbers.continue_at(stream, *upto);
            }
            if let Ok(Control::Fork(fork)) = &control {
                let upto = Point { seq, log_offset: fork.upto.log_offset };
                self.found.numbers.continue_at(&fork.stream, upto);
            }
            match control {
                Ok(control) if !frame.is_record_corrupt(number) && self.contradicts(&control) => {
                    let expected = "a control record about what stands before it";
                    let finding = Finding::damage(current.name, expected, format!("{control:?}"));
                    self.found.add(finding.at(frame.position).hits(seq, seq + 1));
                    self.lose_about(seq, &header.stream);
                    contradicts = true;
                }
                Ok(control) if !frame.is_record_corrupt(number) => self.found.controls.take(seq, &control),
                _ => self.lose_about(seq, &header.stream),
            }
        }
        if contradicts {
            self.leave_out(current, frame);
        }
        Ok(())
    }

    fn lose_about(&mut self, seq: u64, stream: &StreamId) {
        self.found.controls.lose_about(seq, stream);
        self.found.numbers.lose_about(stream);
    }

    /// Whether a control record calls live segments freed, or is about records that its stream does not have.
    fn contradicts(&self, control: &Control) -> bool {
        let numbers = &self.found.numbers;
        let table = self.found.newest().map(|newest| &newest.streams);
        let upto = self.found.newest().map_or(1, |newest| newest.head.next_seq);
        let unknown = numbers.any_lost() || numbers.any_freed_after(upto);
        let stream = control.source_stream();
        let stored = table.and_then(|table| table.find(&stream));
        let stored = stored.map_or(0, |state| state.next_log_offset - 1);
        let newest = numbers.newest(&stream).max(stored);
        self.found.controls.contradicts(control) || (!unknown && control.check_max_offset(newest).is_err())
    }

    /// Counts the records of the frame in their stream; false if it is none of the stream's next.
    fn number(&mut self, current: &Current<'_>, frame: &CheckedFrame) -> bool {
        let (name, header, position) = (current.name, &frame.header, frame.position);
        let stream = header.stream;
        let first = header.first_log_offset;
        match self.found.numbers.take(header) {
            Ok(false) => {}
            Ok(true) => {
                let before = format!("the records of stream {stream} before log_offset {first}");
                let found = "a freed segment, and a purge point before them: they were lost earlier";
                self.found.add(Finding::note(name, before, found).at(position));
            }
            Err(due) => {
                let expected = format!("log_offset {due} of stream {stream}");
                let found = format!("{first}: the frame is whole and does not follow the stream's others");
                let finding = Finding::damage(name, expected, found).at(position);
                self.found.add(finding.hits(header.first_seq, header.next_seq()));
                return false;
            }
        }
        true
    }

    /// A repair goes on without the frame.
    fn leave_out(&mut self, current: &mut Current<'_>, frame: &CheckedFrame) {
        let (first, end) = (frame.header.first_seq, frame.header.next_seq());
        self.found.lose(first, end);
        self.found.end.durable = self.found.end.durable.max(end - 1);
        current.left_out.push(frame.position);
        current.damaged = true;
    }

    /// The frame stands, some of its records don't.
    fn damaged_records(&mut self, current: &mut Current<'_>, frame: &CheckedFrame) -> Result<()> {
        for run in frame.corrupt_records.chunk_by(|a, b| a.index + 1 == b.index) {
            let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
            // The note after the records has no SeqId.
            let count = frame.header.count;
            let seq = |number: u32| frame.header.first_seq + u64::from(number.min(count));
            let finding = Finding::invalid(Severity::Damage, current.name, frame.position, &first.error);
            let finding = finding.hits(seq(first.index), seq(last.index.saturating_add(1)));
            self.found.add(if first.index < count { finding } else { finding.remedy(NOTE_LOST) });
        }
        current.damaged = true;
        // It is damage because some of it was durable, and a frame is so as a whole.
        self.found.end.durable = self.found.end.durable.max(frame.header.next_seq() - 1);
        self.take(current, frame)
    }

    /// Goes on at the next good frame; false if the segment has none.
    fn resume(&mut self, current: &mut Current<'_>, invalid: &FormatError) -> Result<bool> {
        let (position, due) = (current.cursor.position, current.due);
        let written = current.cursor.scanner.torn_tail_bytes(position, due, &current.header)?;
        if written == 0 && current.next_base.is_some() {
            // Cut short: what is missing is found where the next segment begins.
            return Ok(false);
        }
        current.damaged = true;
        if let Ok(claim) = current.cursor.scanner.peek_header(position)? {
            self.found.numbers.claim(claim);
        }
        let bound = current.next_base.unwrap_or(current.header.base.saturating_add(MAX_SEGMENT_SEQS));
        let next = current.cursor.seek(|head| head.first_seq >= due && head.next_seq() <= bound)?;
        let seq = match &next {
            Some(head) => head.first_seq,
            None => {
                current.cursor.position = current.cursor.scanner.size();
                current.next_base.unwrap_or(self.found.end.durable + 1).max(due)
            }
        };
        let finding = Finding::invalid(Severity::Damage, current.name, position, invalid).hits(due, seq);
        self.found.add(if due == seq { finding.remedy(REPAIR_KEEPS_ALL) } else { finding });
        self.found.lose(due, seq);
        current.due = seq;
        Ok(next.is_some())
    }

    fn torn(&mut self, current: &Current<'_>, bytes: u64) {
        let position = current.cursor.position;
        let found = format!("an unfinished commit of {bytes} bytes, never acknowledged");
        let finding = Finding::note(current.name, format!("the frame of SeqId {}", current.due), found);
        let remedy = "opening the log cuts it off and keeps it aside";
        self.found.add(finding.at(position).remedy(remedy));
        self.found.end.torn = Some(Truncation { base: current.header.base, position, bytes });
    }

    /// What a rewritten segment no longer has.
    fn note_gaps(&mut self, current: &Current<'_>) {
        let (Some((first, _)), Some((_, end))) = (current.gaps.first(), current.gaps.last()) else { return };
        let missing: u64 = current.gaps.iter().map(|(first, end)| end - first).sum();
        let found = format!("a segment that was rewritten without {missing} of its records, by a repair");
        let finding = Finding::note(current.name, "all SeqIds of the segment", found);
        self.found.add(if current.gaps.len() == 1 { finding.hits(*first, *end) } else { finding });
    }

    fn report_progress(&mut self, current: &mut Current<'_>) {
        let position = current.cursor.position;
        if position >= current.reported + PROGRESS_STEP {
            current.reported = position;
            (self.report)(Progress { done: self.progress.done + position, ..self.progress });
        }
    }
}
