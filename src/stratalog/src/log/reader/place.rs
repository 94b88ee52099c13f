//! Where a reader stands among the segments.

use std::sync::Arc;

use super::point::record;
use super::purged::is_freed;
use super::{At, Reader, Scope};
use crate::error::{Error, Result};
use crate::ids::{LogOffset, SeqId};
use crate::segment::{Segment, View};

impl Reader {
    /// A segment that was empty may have been replaced by one of the same base, after a failed
    /// write or by a recovery: what is read next stands in that one. Or it became a part of the one before it,
    /// together with later ones. True if it was replaced.
    pub(super) fn rejoin(&mut self) -> bool {
        let Some(at) = &self.at else { return false };
        let base = at.segment.base();
        let k = self.segments.partition_point(|segment| segment.base() < base);
        let before = k.checked_sub(1).and_then(|before| self.segments.get(before));
        if before.is_some_and(|joined| joined.end_seq() > base) {
            self.at = None;
            return true;
        }
        let Some(held) = self.segments.get(k).filter(|held| !Arc::ptr_eq(held, &at.segment)) else {
            return false;
        };
        self.at = Some(At::begin(Arc::clone(held), self.view()));
        true
    }

    /// Whether the reader stands in the last segment there is. It then lets go of all the others: a reader
    /// may wait there for long, and what is freed meanwhile goes once no reader has it.
    pub(super) fn stands_in_last_of(&mut self, newest: &[Arc<Segment>]) -> bool {
        let Some(at) = &self.at else { return false };
        let last = newest.last().is_some_and(|last| Arc::ptr_eq(last, &at.segment));
        if last && self.segments.len() > 1 {
            self.segments = Arc::new(vec![Arc::clone(&at.segment)]);
        }
        last
    }

    /// Whether a segment comes after the one the reader stands in.
    pub(super) fn has_successor(&self) -> bool {
        let base = self.at.as_ref().map_or(0, |at| at.segment.base());
        self.segments.last().is_some_and(|last| last.base() > base)
    }

    /// Opens the segment's file. If it is not what its name says, the reader passes it at
    /// once, as any other damage. False if its place has to be looked up again.
    pub(super) fn check_file(&mut self) -> Result<bool> {
        let Some(at) = self.at.as_mut().filter(|at| !at.lost) else { return Ok(true) };
        let first = match self.scope {
            Scope::Log => self.next_seq.max(at.segment.base()),
            Scope::Stream { .. } => at.segment.base(),
        };
        if !at.segment.shows(first) {
            return Ok(true);
        }
        let open = at.open.take().map_or_else(|| at.segment.open(), Ok);
        match open {
            Ok(open) => {
                if let Scope::Stream { thinned, .. } = &mut self.scope {
                    *thinned |= open.header.rewritten;
                }
                at.open = Some(open);
                Ok(true)
            }
            Err(error @ (Error::Corrupt(_) | Error::Version { .. })) => {
                at.lost = true;
                if let Scope::Stream { .. } = self.scope {
                    self.damage.get_or_insert(error);
                    return Ok(true);
                }
                self.next_seq = self.next_seq.max(at.segment.end_seq());
                self.finished = self.next_seq >= self.end_seq;
                Err(error)
            }
            Err(error) if error.is_not_found() && is_freed(&self.log, &at.segment)? => {
                at.lost = true;
                if let Scope::Log = self.scope {
                    self.next_seq = self.next_seq.max(at.segment.end_seq());
                }
                Ok(true)
            }
            // It became a part of the one before it.
            Err(error) if error.is_not_found() && self.log.is_replaced(&at.segment)? => {
                self.at = None;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// A stream that ends before the log_offset that it had reached at the last checkpoint: its
    /// last frames are damaged, or cut out. `visible` was committed before the search for them.
    pub(super) fn missing_end(&mut self, visible: u64) -> Option<Error> {
        let Scope::Stream { id, next_log_offset, end_log_offset, in_order, .. } = &mut self.scope else {
            return None;
        };
        let damage = self.damage.take();
        if damage.is_some() && !*in_order {
            return damage;
        }
        let known = match &damage {
            None => self.log.core.metadata.hint(*id).0?,
            // What was appended since the checkpoint counts too; without damage it is all there.
            Some(_) => self.log.stream(*id)?,
        };
        if self.log.core.metadata.purged(*id).log_offset >= *next_log_offset && *in_order {
            return self.pass_purged();
        }
        let missing = *next_log_offset < known.next_log_offset.min(*end_log_offset) && *in_order;
        let visible = visible.min(self.end_seq.saturating_sub(1));
        if !missing || visible < known.last_seq {
            return None;
        }
        let (id, due) = (*id, LogOffset(*next_log_offset));
        *next_log_offset = known.next_log_offset;
        self.finished |= *next_log_offset >= *end_log_offset;
        if damage.is_some() {
            return damage;
        }
        self.next_seq = self.next_seq.max(known.last_seq + 1);
        // Reading the stream's last record says what became of it.
        Some(match record(&self.log, SeqId(known.last_seq)) {
            Err(error) => error,
            Ok(_) => {
                let newest = LogOffset(known.next_log_offset - 1);
                let last = self.segments.last().map_or_else(String::new, |segment| segment.name().to_owned());
                let expected = format!("log_offset {due} of stream {id}, which has {newest} of them");
                Error::corrupt(last, 0, expected, "the end of the log")
            }
        })
    }

    pub(super) fn view(&self) -> View {
        match self.scope {
            Scope::Log => View::sequential(),
            Scope::Stream { .. } => View::scattered(),
        }
    }

    /// The number of the segment the reader stands in, which is looked up if it stands nowhere.
    pub(super) fn place(&mut self) -> Result<Option<usize>> {
        if self.at.is_none() {
            self.segments = self.log.core.snapshot();
            let next_seq = self.next_seq;
            let k = self.segments.partition_point(|segment| segment.base() <= next_seq);
            // A SeqId before the first segment was purged; reading begins with what is there.
            let Some(mut segment) = self.segments.get(k.saturating_sub(1)) else { return Ok(None) };
            if k > 0
                && !segment.shows(next_seq)
                && let Some(next) = self.segments.get(k)
            {
                // What lay in between was freed.
                segment = next;
            }
            let mut at = At::begin(Arc::clone(segment), self.view());
            if next_seq > segment.base() {
                if !segment.shows(next_seq) && matches!(self.scope, Scope::Log) {
                    return Ok(None);
                }
                at.position = None;
                if let Scope::Stream { in_order: false, .. } = self.scope
                    && segment.shows(next_seq)
                    && let Ok(open) = segment.open()
                {
                    if let Ok(frame) = open.frame_from(&mut at.view, next_seq) {
                        at.after = frame.position - 1;
                    }
                    at.open = Some(open);
                }
            }
            self.at = Some(at);
        }
        let base = self.at.as_ref().map_or(0, |at| at.segment.base());
        Ok(Some(self.segments.partition_point(|segment| segment.base() < base)))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use crate::format::DATA_START;
    use crate::format::frame::{FrameHeader, entries};
    use crate::log::recovery::rewrite::SegmentWriter;
    use crate::options::ReadMode;
    use crate::segment::Segment;
    use crate::segment::scan::Scanner;
    use crate::storage::{MemoryStorage, named};
    use crate::{Batch, Log, LogOffset, Options, Record, SeqId, StreamId};

    const STREAM: StreamId = StreamId::from_u128(1);

    fn all(records: impl Iterator<Item = crate::Result<Record>>) -> Vec<Record> {
        records.map(|record| record.unwrap()).collect()
    }

    /// Gives the segment another file with the same frames, each of them further back.
    fn replace_file(log: &Log, segment: &Segment) {
        let old = segment.look().unwrap();
        let header = crate::format::segment_header::SegmentHeader { salt: old.salt() ^ 1, ..old.header };
        let storage = log.state().core.storage();
        let file = named::open(storage, old.name()).unwrap();
        let mut scanner = Scanner::new(file.as_ref(), old.name(), old.salt()).unwrap();
        let mut writer = SegmentWriter::begin(storage, &header, 0).unwrap();
        for _ in 0..3 {
            writer.frame(&FrameHeader::witness(segment.base(), 0), [].into_iter(), &[]).unwrap();
        }
        let mut position = DATA_START;
        while let Ok(frame) = scanner.frame_at(position).unwrap() {
            let (table, body) = frame.split(scanner.frame_content(position, &frame).unwrap());
            writer.frame(&frame, entries(table), body).unwrap();
            position += frame.frame_bytes();
        }
        writer.finish().unwrap();
        segment.let_go();
    }

    #[test]
    fn a_reader_goes_on_in_the_file_that_it_began_to_read() {
        for read_mode in [ReadMode::Mapped, ReadMode::Positioned] {
            let options = Options::new().segment_bytes(64 << 10).read_mode(read_mode);
            let log = options.open_storage(Arc::new(MemoryStorage::new())).unwrap();
            for n in 0..300_u32 {
                let batch = Batch::one(&n.to_le_bytes().repeat(200));
                log.append(StreamId::from_u128(u128::from(n % 2)), &batch).unwrap();
            }
            let (whole, stream) = (all(log.reader(..).unwrap()), all(log.stream_reader(STREAM, ..).unwrap()));
            let segments = log.state().core.snapshot();
            assert!(segments.len() > 3);

            // Each of them stands in the middle of the second segment.
            let second = segments[1].base();
            let (seq_id, log_offset) = (SeqId(second + 5), LogOffset(second / 2 + 5));
            let readers = [
                (log.reader(..), second + 10),
                (log.reader(seq_id..), 10),
                (log.stream_reader(STREAM, ..), second / 2 + 10),
                (log.stream_reader(STREAM, log_offset..), 10),
                (log.stream_reader_by_seq_id(STREAM, seq_id..), 10),
            ];
            let begun = readers.map(|(reader, records)| {
                let mut reader = reader.unwrap();
                let read = all(reader.by_ref().take(records as usize));
                (reader, read)
            });
            for segment in &segments[..segments.len() - 1] {
                segment.store_index().unwrap();
                replace_file(&log, segment);
            }
            for (reader, mut read) in begun {
                assert!(read.last().unwrap().seq_id < SeqId(segments[2].base()));
                read.extend(all(reader));
                let expected = if read[0].stream == read[1].stream { &stream } else { &whole };
                assert_eq!(read, expected[expected.len() - read.len()..], "{read_mode:?}");
            }

            // What comes now reads the new files, to their last frame.
            assert_eq!(all(log.reader(..).unwrap()), whole);
            assert_eq!(all(log.stream_reader(STREAM, ..).unwrap()), stream);
            for record in &whole {
                assert_eq!(log.record(record.seq_id).unwrap().as_ref(), Some(record));
            }
        }
    }
}
