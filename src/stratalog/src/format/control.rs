//! What the log writes about itself: cursors, purges, segments that are gone, producers, forks.
//!
//! ```text
//!   0  what         u8
//!   1  0            u8
//!   2  name bytes   u16
//!   4  count        u32
//!   8  SeqId        u64
//!  16  log_offset   u64
//!  24  stream       16 bytes
//!  40  name, zeros up to a multiple of 8
//! ```
//!
//! One of these is the payload of a control record. A checkpoint contains any number of them, one after
//! the other. To apply a run of them twice changes nothing.

use std::ops::RangeInclusive;

use super::field::Field;
use super::frame::{FrameHeader, padded};
use super::{Invalid, MAX_BATCH_RECORDS, MAX_NEXT};

type What = Field<u8, 0>;
type Zero = Field<u8, { What::END }>;
type NameBytes = Field<u16, { Zero::END }>;
type Count = Field<u32, { NameBytes::END }>;
type Seq = Field<u64, { Count::END }>;
type LogOffset = Field<u64, { Seq::END }>;
type Stream = Field<[u8; 16], { LogOffset::END }>;
const FIXED: usize = Stream::END;

type NoteProducer = Field<[u8; 16], 0>;
type NoteSequence = Field<u64, { NoteProducer::END }>;

/// The longest name of a cursor, in bytes of UTF-8.
pub(crate) const MAX_CURSOR_NAME_BYTES: usize = 255;
/// The id of a producer and its number for a batch, after the records of that batch.
pub(crate) const NOTE_BYTES: usize = NoteSequence::END;
/// A [`Control::Produced`] as it is stored: all have the same length.
pub(crate) const PRODUCED_BYTES: usize = FIXED + NOTE_BYTES;
type ProducedNote = Field<[u8; NOTE_BYTES], FIXED>;
/// The id of a stream.
const STREAM_BYTES: usize = 16;

/// A place in a stream: all its records up to here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Point {
    pub(crate) seq: u64,
    /// Of the stream's last record up to `seq`; 0 if it has none.
    pub(crate) log_offset: u64,
}

impl Point {
    /// After everything.
    pub(crate) const MAX: Point = Point { seq: u64::MAX, log_offset: u64::MAX };

    /// The last record of a batch.
    pub(crate) fn last_of(header: &FrameHeader) -> Point {
        Point { seq: header.next_seq() - 1, log_offset: header.next_log_offset().saturating_sub(1) }
    }
}

/// The producer of a batch, and its number for the batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Note {
    pub(crate) producer: [u8; 16],
    pub(crate) sequence: u64,
}

/// The last batch of a producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Produced {
    pub(crate) note: Note,
    pub(crate) stream: [u8; 16],
    pub(crate) first_seq: u64,
    pub(crate) first_log_offset: u64,
    pub(crate) count: u32,
}

/// A stream begins with what another one has in its own frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fork {
    pub(crate) stream: [u8; 16],
    pub(crate) source: [u8; 16],
    /// The last record that both have.
    pub(crate) upto: Point,
}

/// What a control record says. The value is its first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum ControlKind {
    Advance = 1,
    Rollback = 2,
    Drop = 3,
    Purge = 4,
    Delete = 5,
    Freed = 6,
    Produced = 7,
    Fork = 8,
}

impl ControlKind {
    fn of(byte: u8) -> Option<ControlKind> {
        use ControlKind::{Advance, Delete, Drop, Fork, Freed, Produced, Purge, Rollback};
        let all = [Advance, Rollback, Drop, Purge, Delete, Freed, Produced, Fork];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// The numbers of name bytes and of records that it may have.
    fn shape(self) -> (RangeInclusive<usize>, RangeInclusive<u32>) {
        match self {
            ControlKind::Advance | ControlKind::Rollback | ControlKind::Drop => {
                (1..=MAX_CURSOR_NAME_BYTES, 0..=0)
            }
            ControlKind::Purge | ControlKind::Delete | ControlKind::Freed => (0..=0, 0..=0),
            ControlKind::Produced => (NOTE_BYTES..=NOTE_BYTES, 1..=MAX_BATCH_RECORDS as u32),
            ControlKind::Fork => (STREAM_BYTES..=STREAM_BYTES, 0..=0),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Control {
    /// The cursor is at `to` or after it.
    Advance { stream: [u8; 16], name: String, to: Point },
    /// The cursor is at `to`, wherever it was.
    Rollback { stream: [u8; 16], name: String, to: Point },
    /// There is no such cursor.
    Drop { stream: [u8; 16], name: String },
    /// The stream's records up to `upto` are purged.
    Purge { stream: [u8; 16], upto: Point },
    /// As `Purge`, and the stream has no cursor any more.
    Delete { stream: [u8; 16], upto: Point },
    /// No segment holds the SeqIds `first..end`: all of them were purged.
    Freed { first: u64, end: u64 },
    /// In a checkpoint only: elsewhere the batch itself says it.
    Produced(Produced),
    /// The stream also has the records of another one, up to a place.
    Fork(Fork),
}

impl Note {
    pub(crate) fn encode(&self) -> [u8; NOTE_BYTES] {
        let mut bytes = [0; NOTE_BYTES];
        NoteProducer::set(&mut bytes, self.producer);
        NoteSequence::set(&mut bytes, self.sequence);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; NOTE_BYTES]) -> Note {
        Note { producer: NoteProducer::get(bytes), sequence: NoteSequence::get(bytes) }
    }

    /// The note at the end of the frame `content`, if its header says that there is one.
    pub(crate) fn of_frame(header: &FrameHeader, content: &[u8]) -> Option<Note> {
        content.last_chunk().filter(|_| header.note).map(Note::decode)
    }
}

impl Produced {
    /// What the frame `content` says of the producer that appended it.
    pub(crate) fn of_frame(header: &FrameHeader, content: &[u8]) -> Option<Produced> {
        Note::of_frame(header, content).map(|note| Produced {
            note,
            stream: header.stream,
            first_seq: header.first_seq,
            first_log_offset: header.first_log_offset,
            count: header.count,
        })
    }

    /// The producer in a control record that is one of a producer.
    pub(super) fn producer_of(stored: &[u8; PRODUCED_BYTES]) -> [u8; 16] {
        Note::decode(&ProducedNote::get(stored)).producer
    }

    /// A control record that is one of a producer.
    pub(super) fn read(stored: &[u8; PRODUCED_BYTES]) -> Produced {
        Produced {
            note: Note::decode(&ProducedNote::get(stored)),
            stream: Stream::get(stored),
            first_seq: Seq::get(stored),
            first_log_offset: LogOffset::get(stored),
            count: Count::get(stored),
        }
    }

    /// Whether control records that begin with these bytes begin with one of a producer.
    pub(super) fn begins(bytes: &[u8]) -> bool {
        What::find(bytes) == Some(ControlKind::Produced as u8)
    }
}

impl Control {
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        let note;
        let none: &[u8] = &[];
        let (kind, stream, name, point, count) = match self {
            Control::Advance { stream, name, to } => (ControlKind::Advance, *stream, name.as_bytes(), *to, 0),
            Control::Rollback { stream, name, to } => {
                (ControlKind::Rollback, *stream, name.as_bytes(), *to, 0)
            }
            Control::Drop { stream, name } => {
                (ControlKind::Drop, *stream, name.as_bytes(), Point::default(), 0)
            }
            Control::Purge { stream, upto } => (ControlKind::Purge, *stream, none, *upto, 0),
            Control::Delete { stream, upto } => (ControlKind::Delete, *stream, none, *upto, 0),
            Control::Freed { first, end } => {
                (ControlKind::Freed, [0; 16], none, Point { seq: *first, log_offset: *end }, 0)
            }
            Control::Produced(last) => {
                note = last.note.encode();
                let point = Point { seq: last.first_seq, log_offset: last.first_log_offset };
                (ControlKind::Produced, last.stream, note.as_slice(), point, last.count)
            }
            Control::Fork(fork) => (ControlKind::Fork, fork.stream, fork.source.as_slice(), fork.upto, 0),
        };
        let mut head = [0; FIXED];
        What::set(&mut head, kind as u8);
        NameBytes::set(&mut head, name.len() as u16);
        Count::set(&mut head, count);
        Seq::set(&mut head, point.seq);
        LogOffset::set(&mut head, point.log_offset);
        Stream::set(&mut head, stream);
        out.extend_from_slice(&head);
        out.extend_from_slice(name);
        out.resize(out.len() + padded(name.len()) - name.len(), 0);
    }

    /// The first one in `bytes`, and the bytes after it.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Control, &[u8]), Invalid> {
        let short = || {
            Invalid::new(0, format!("a control record of {FIXED} bytes"), format!("{} bytes", bytes.len()))
        };
        let (head, rest) = bytes.split_first_chunk::<FIXED>().ok_or_else(short)?;
        let name_bytes = usize::from(NameBytes::get(head));
        let (name, rest) = rest.split_at_checked(padded(name_bytes)).ok_or_else(short)?;
        let (name, zeros) = name.split_at(name_bytes.min(name.len()));
        let point = Point { seq: Seq::get(head), log_offset: LogOffset::get(head) };
        let (stream, count) = (Stream::get(head), Count::get(head));
        let bad = |at: usize, expected: &str| {
            Invalid::new(at as u64, expected, format!("{:02x?}", &head[..Stream::AT]))
        };
        if point.seq > MAX_NEXT || point.log_offset > MAX_NEXT {
            return Err(bad(Seq::AT, "numbers below 2^63"));
        }
        let Some(kind) = ControlKind::of(What::get(head)) else {
            let found = format!("{}, which a newer version may have written", What::get(head));
            return Err(Invalid::new(What::AT as u64, "a control record this build knows (1 to 8)", found));
        };
        let (names, counts) = kind.shape();
        let empty_ok = match kind {
            ControlKind::Drop => point == Point::default(),
            ControlKind::Freed => stream == [0; 16],
            ControlKind::Fork => point.log_offset > 0,
            _ => true,
        };
        let zeros_ok = Zero::get(head) == 0 && zeros.iter().all(|byte| *byte == 0);
        if !names.contains(&name_bytes) || !counts.contains(&count) || !empty_ok || !zeros_ok {
            return Err(bad(Zero::AT, "the lengths and zeros of its kind"));
        }
        let text = || match std::str::from_utf8(name) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => Err(bad(FIXED, "a name in UTF-8")),
        };
        let control = match kind {
            ControlKind::Advance => Control::Advance { stream, name: text()?, to: point },
            ControlKind::Rollback => Control::Rollback { stream, name: text()?, to: point },
            ControlKind::Drop => Control::Drop { stream, name: text()? },
            ControlKind::Purge => Control::Purge { stream, upto: point },
            ControlKind::Delete => Control::Delete { stream, upto: point },
            ControlKind::Freed if point.seq < point.log_offset => {
                Control::Freed { first: point.seq, end: point.log_offset }
            }
            ControlKind::Freed => return Err(bad(Seq::AT, "first < end")),
            ControlKind::Produced => Control::Produced(Produced {
                note: name.first_chunk().map(Note::decode).ok_or_else(|| bad(FIXED, "a producer"))?,
                stream,
                first_seq: point.seq,
                first_log_offset: point.log_offset,
                count,
            }),
            ControlKind::Fork => {
                let source = name.first_chunk().copied().filter(|source| *source != stream);
                let source = source.ok_or_else(|| bad(FIXED, "another stream than the fork"))?;
                Control::Fork(Fork { stream, source, upto: point })
            }
        };
        Ok((control, rest))
    }

    /// The control record of a frame that has this SeqId. It is about what was there before it.
    pub(crate) fn decode_at(bytes: &[u8], seq: u64) -> Result<Control, Invalid> {
        match Control::decode(bytes)? {
            (Control::Produced(_), _) => {
                Err(Invalid::new(What::AT as u64, "a control record of a frame", "one of a checkpoint"))
            }
            (control, []) => control.check_about(seq - 1).map(|()| control),
            (_, rest) => {
                let at = (bytes.len() - rest.len()) as u64;
                Err(Invalid::new(at, "one control record", format!("{} bytes more", rest.len())))
            }
        }
    }

    /// The newest SeqId that it is about.
    pub(crate) fn newest_seq(&self) -> u64 {
        match self {
            Control::Advance { to: point, .. }
            | Control::Rollback { to: point, .. }
            | Control::Purge { upto: point, .. }
            | Control::Delete { upto: point, .. } => point.seq,
            Control::Drop { .. } => 0,
            Control::Freed { end, .. } => end.saturating_sub(1),
            Control::Produced(last) => last.first_seq.saturating_add(u64::from(last.count)).saturating_sub(1),
            Control::Fork(fork) => fork.upto.seq,
        }
    }

    /// It is about SeqIds up to `newest` only. A checksum does not say so. And a stream has no more records up
    /// to a SeqId than there are SeqIds.
    pub(crate) fn check_about(&self, newest: u64) -> Result<(), Invalid> {
        let about = self.newest_seq();
        if about > newest {
            let expected = format!("a control record about SeqIds up to {newest}");
            return Err(Invalid::new(Seq::AT as u64, expected, about.to_string()));
        }
        let point = self.point();
        if point.log_offset > point.seq {
            let expected = format!("a log_offset up to {}, the SeqId", point.seq);
            return Err(Invalid::new(LogOffset::AT as u64, expected, point.log_offset.to_string()));
        }
        Ok(())
    }

    /// It is about no later record of its stream than the one with log_offset `newest`. What is appended next
    /// would count as applied, or as purged.
    pub(crate) fn check_known(&self, newest: u64) -> Result<(), Invalid> {
        let found = match self {
            Control::Produced(_) => 0,
            _ => self.point().log_offset,
        };
        if found <= newest {
            return Ok(());
        }
        let expected = format!("a log_offset up to {newest}, the newest of the stream");
        Err(Invalid::new(LogOffset::AT as u64, expected, found.to_string()))
    }

    /// The place in its stream that it is about; the start if it is about none.
    pub(crate) fn point(&self) -> Point {
        match self {
            Control::Advance { to: point, .. }
            | Control::Rollback { to: point, .. }
            | Control::Purge { upto: point, .. }
            | Control::Delete { upto: point, .. } => *point,
            Control::Produced(last) => Point { seq: last.first_seq, log_offset: last.first_log_offset },
            Control::Fork(fork) => fork.upto,
            Control::Drop { .. } | Control::Freed { .. } => Point::default(),
        }
    }

    /// All of them in `bytes`.
    pub(crate) fn decode_all(bytes: &[u8]) -> Result<Vec<Control>, Invalid> {
        Control::decode_while(bytes, |_| true).map(|(all, _)| all)
    }

    /// Those that `bytes` begin with, for as long as `belongs` says so of the rest, and the bytes after them.
    pub(crate) fn decode_while(
        bytes: &[u8],
        belongs: impl Fn(&[u8]) -> bool,
    ) -> Result<(Vec<Control>, &[u8]), Invalid> {
        let mut all = Vec::new();
        let mut rest = bytes;
        while !rest.is_empty() && belongs(rest) {
            let at = (bytes.len() - rest.len()) as u64;
            let (control, after) = Control::decode(rest).map_err(|invalid| invalid.after(at))?;
            all.push(control);
            rest = after;
        }
        Ok((all, rest))
    }

    /// The stream it is about; zeros if it is about none.
    pub(crate) fn stream(&self) -> [u8; 16] {
        match self {
            Control::Advance { stream, .. }
            | Control::Rollback { stream, .. }
            | Control::Drop { stream, .. }
            | Control::Purge { stream, .. }
            | Control::Delete { stream, .. } => *stream,
            Control::Produced(last) => last.stream,
            Control::Fork(fork) => fork.stream,
            Control::Freed { .. } => [0; 16],
        }
    }

    /// The stream that has the records it is about: of a fork the other one.
    pub(crate) fn counted_in(&self) -> [u8; 16] {
        match self {
            Control::Fork(fork) => fork.source,
            _ => self.stream(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::SeqId;

    fn samples() -> Vec<Control> {
        let (stream, to) = ([7; 16], Point { seq: 9, log_offset: 4 });
        let name = "índex".to_owned();
        vec![
            Control::Advance { stream, name: name.clone(), to },
            Control::Rollback { stream, name: "x".repeat(MAX_CURSOR_NAME_BYTES), to },
            Control::Drop { stream, name },
            Control::Purge { stream, upto: to },
            Control::Delete { stream, upto: Point::default() },
            Control::Freed { first: 1, end: SeqId::MAX.0 + 1 },
            Control::Produced(Produced {
                note: Note { producer: [3; 16], sequence: u64::MAX },
                stream,
                first_seq: 5,
                first_log_offset: 2,
                count: 3,
            }),
            Control::Fork(Fork { stream, source: [8; 16], upto: to }),
        ]
    }

    #[test]
    fn every_control_record_comes_back_as_it_was() {
        let mut bytes = Vec::new();
        for control in samples() {
            control.encode_into(&mut bytes);
            assert!(bytes.len().is_multiple_of(8));
        }
        assert_eq!(Control::decode_all(&bytes).unwrap(), samples());
    }

    #[test]
    fn a_control_record_of_a_frame_is_about_what_was_before_it() {
        for control in samples() {
            let mut bytes = Vec::new();
            control.encode_into(&mut bytes);
            let newest = control.newest_seq();
            assert_eq!(
                Control::decode_at(&bytes, newest + 1).is_ok(),
                !matches!(control, Control::Produced(_))
            );
            assert!(newest == 0 || Control::decode_at(&bytes, newest).is_err(), "{control:?} at {newest}");
        }
        let beyond = Control::Purge { stream: [7; 16], upto: Point { seq: 4, log_offset: 5 } };
        assert!(beyond.check_about(9).is_err(), "five records up to SeqId 4");
    }

    #[test]
    fn what_is_cut_short_or_unknown_is_refused() {
        for control in samples() {
            let mut bytes = Vec::new();
            control.encode_into(&mut bytes);
            for len in 1..bytes.len() {
                assert!(Control::decode_all(&bytes[..len]).is_err(), "{control:?} cut to {len}");
            }
            for (at, value) in [(0, 0), (0, 9), (1, 1), (2, 200), (15, 0xff)] {
                let mut bad = bytes.clone();
                bad[at] = value;
                assert!(Control::decode_all(&bad).is_err(), "{control:?} with {value} at {at}");
            }
        }
        let mut own = Vec::new();
        Control::Fork(Fork { stream: [7; 16], source: [7; 16], upto: Point { seq: 9, log_offset: 4 } })
            .encode_into(&mut own);
        assert!(Control::decode_all(&own).is_err(), "a fork of itself");
    }

    #[test]
    fn an_unknown_one_is_said_to_be_newer() {
        let mut bytes = Vec::new();
        Control::Freed { first: 1, end: 2 }.encode_into(&mut bytes);
        bytes[0] = 200;
        let found = Control::decode(&bytes).unwrap_err().found.clone();
        assert!(found.contains("200, which a newer version may have written"), "{found}");
    }
}
