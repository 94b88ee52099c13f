//! One batch, or one control item, as bytes.
//!
//! ```text
//! frame  = header (64) | table (8 per record) | body
//! header = checksum u32 | kind u8 | flags u8 | 0 u16 | count u32 | body_bytes u32
//!          first SeqId u64 | durable_upto u64 | stream 16 | first log_offset u64 | unix us i64
//! table  = count x ( record bytes u32 | record checksum u32 ), and one more for a note
//! body   = count x ( record, zeros up to a multiple of 8 ), and a note
//! ```
//!
//! The header's checksum covers header and table, and so the checksums of the records. It is
//! seeded with the segment's salt and the frame's position: a frame is valid only in the use of
//! the file, and at the place, for which it was written. The records' own checksums need no
//! seed, so they are made before the place is known, and a point read checks one record only.

use super::field::Field;
use super::{
    ALIGNMENT, FRAME_HEADER_BYTES, Invalid, MAX_BATCH_RECORDS, MAX_BODY_BYTES, MAX_NEXT, RECORD_ENTRY_BYTES,
};

type Checksum = Field<u32, 0>;
type KindByte = Field<u8, { Checksum::END }>;
type Flags = Field<u8, { KindByte::END }>;
type Zeros = Field<u16, { Flags::END }>;
type Count = Field<u32, { Zeros::END }>;
type BodyBytes = Field<u32, { Count::END }>;
type FirstSeq = Field<u64, { BodyBytes::END }>;
type DurableUpto = Field<u64, { FirstSeq::END }>;
type Stream = Field<[u8; 16], { DurableUpto::END }>;
type FirstLogOffset = Field<u64, { Stream::END }>;
type UnixMicros = Field<i64, { FirstLogOffset::END }>;

type RecordLen = Field<u32, 0>;
type RecordChecksum = Field<u32, { RecordLen::END }>;

const _: () = assert!(UnixMicros::END == FRAME_HEADER_BYTES && RecordChecksum::END == RECORD_ENTRY_BYTES);

/// Readers may take the frame for committed as soon as it is there (it was not written in
/// `Durability::Sync`).
const FLAG_COMMITTED_WHEN_WRITTEN: u8 = 1;
/// After the records comes a note on the producer that appended them: one more entry in the table, not a
/// record.
const FLAG_NOTE: u8 = 2;
const KNOWN_FLAGS: u8 = FLAG_COMMITTED_WHEN_WRITTEN | FLAG_NOTE;

/// What a frame holds. The value is the byte in its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Records of one stream.
    Batch = 1,
    /// No records: says that everything before it is durable.
    Witness = 2,
    /// Records the log writes about itself; no stream counts them.
    Control = 3,
}

impl Kind {
    #[inline(always)]
    const fn of(byte: u8) -> Option<Kind> {
        match byte {
            1 => Some(Kind::Batch),
            2 => Some(Kind::Witness),
            3 => Some(Kind::Control),
            _ => None,
        }
    }
}

/// Length and checksum of one record; the checksum covers its padding too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordEntry {
    pub(crate) len: u32,
    pub(crate) checksum: u32,
}

impl RecordEntry {
    /// Of a record that needs no padding.
    pub(crate) fn of(record: &[u8]) -> Self {
        RecordEntry { len: record.len() as u32, checksum: crc32fast::hash(record) }
    }

    #[inline(always)]
    fn read(bytes: &[u8; RECORD_ENTRY_BYTES]) -> RecordEntry {
        RecordEntry { len: RecordLen::get(bytes), checksum: RecordChecksum::get(bytes) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) kind: Kind,
    pub(crate) committed_when_written: bool,
    pub(crate) note: bool,
    pub(crate) count: u32,
    pub(crate) body_bytes: u32,
    /// SeqId of the first record; of a witness, the next one due.
    pub(crate) first_seq: u64,
    /// Every SeqId up to here was durable when the frame was written.
    pub(crate) durable_upto: u64,
    pub(crate) stream: [u8; 16],
    pub(crate) first_log_offset: u64,
    pub(crate) unix_micros: i64,
}

/// A length rounded up to the alignment of frames and records.
pub(crate) const fn padded(len: usize) -> usize {
    (len + (ALIGNMENT as usize - 1)) & !(ALIGNMENT as usize - 1)
}

pub(crate) const fn frame_len(records: usize, body_bytes: usize) -> usize {
    FRAME_HEADER_BYTES + records * RECORD_ENTRY_BYTES + body_bytes
}

/// Bytes of the frame that an unchecked header claims, never less than a header. Any two `u32` fit in 64
/// bits; a `usize` may have fewer.
const fn claimed_len(entries: u64, body_bytes: u32) -> u64 {
    FRAME_HEADER_BYTES as u64 + entries * RECORD_ENTRY_BYTES as u64 + body_bytes as u64
}

/// The first value of a frame's checksum.
pub(crate) const fn seed(salt: u32, position: u64) -> u32 {
    salt ^ (position / ALIGNMENT) as u32
}

/// The first bytes of a frame: the checksum of the rest of header and table.
pub(crate) const CHECKSUM_BYTES: usize = Checksum::END;

pub(crate) fn checksum(seed: u32, covered: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(covered);
    hasher.finalize()
}

/// What `before` adds to the checksum of the `len` bytes after it.
pub(crate) fn carried(before: u32, len: u64) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(before);
    hasher.combine(&crc32fast::Hasher::new_with_initial_len(0, len));
    hasher.finalize()
}

impl FrameHeader {
    /// A placeholder until a header is read.
    pub(crate) const NONE: FrameHeader = FrameHeader::witness(0, 0);

    pub(crate) const fn witness(next_seq: u64, unix_micros: i64) -> Self {
        FrameHeader {
            kind: Kind::Witness,
            committed_when_written: true,
            note: false,
            count: 0,
            body_bytes: 0,
            first_seq: next_seq,
            durable_upto: next_seq.saturating_sub(1),
            stream: [0; 16],
            first_log_offset: 0,
            unix_micros,
        }
    }

    /// Says in a compacted segment that damage took the SeqIds `first..end`. All others that are missing there
    /// are missed by nobody.
    pub(crate) fn loss(first: u64, end: u64, unix_micros: i64) -> Self {
        FrameHeader { durable_upto: first.saturating_sub(1), ..FrameHeader::witness(end, unix_micros) }
    }

    /// The first SeqId of those directly before this frame that damage took, in a compacted segment; the frame's
    /// own if none was.
    pub(crate) fn lost_from(&self) -> u64 {
        if self.kind == Kind::Witness { self.durable_upto + 1 } else { self.first_seq }
    }

    /// Whether it holds records of this stream: an index that names it may be wrong.
    #[inline]
    pub(crate) fn is_batch_of(&self, stream: &[u8; 16]) -> bool {
        self.kind == Kind::Batch && self.stream == *stream
    }

    /// The SeqId after the frame's last record.
    pub(crate) fn next_seq(&self) -> u64 {
        self.first_seq.saturating_add(u64::from(self.count))
    }

    /// The log_offset after the frame's last record.
    pub(crate) fn next_log_offset(&self) -> u64 {
        self.first_log_offset.saturating_add(u64::from(self.count))
    }

    /// Bytes from the frame's first to the next frame's first.
    pub(crate) fn frame_bytes(&self) -> u64 {
        claimed_len(u64::from(self.count) + u64::from(self.note), self.body_bytes)
    }

    /// Bytes under the header's checksum, the checksum included.
    pub(crate) fn head_bytes(&self) -> usize {
        frame_len(self.count as usize + usize::from(self.note), 0)
    }

    /// Table and body of the frame `content`; less of them if it is cut short.
    pub(crate) fn split<'a>(&self, content: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        let (head, body) = content.split_at(self.head_bytes().min(content.len()));
        (head.get(FRAME_HEADER_BYTES..).unwrap_or_default(), body)
    }

    /// Appends header and table to `out`; the body follows as it is.
    pub(crate) fn encode_into(&self, table: impl Iterator<Item = RecordEntry>, seed: u32, out: &mut Vec<u8>) {
        let start = out.len();
        let mut head = [0u8; FRAME_HEADER_BYTES];
        KindByte::set(&mut head, self.kind as u8);
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        let flags =
            flag(self.committed_when_written, FLAG_COMMITTED_WHEN_WRITTEN) | flag(self.note, FLAG_NOTE);
        Flags::set(&mut head, flags);
        Count::set(&mut head, self.count);
        BodyBytes::set(&mut head, self.body_bytes);
        FirstSeq::set(&mut head, self.first_seq);
        DurableUpto::set(&mut head, self.durable_upto);
        Stream::set(&mut head, self.stream);
        FirstLogOffset::set(&mut head, self.first_log_offset);
        UnixMicros::set(&mut head, self.unix_micros);
        out.extend_from_slice(&head);
        for entry in table {
            let mut bytes = [0u8; RECORD_ENTRY_BYTES];
            RecordLen::set(&mut bytes, entry.len);
            RecordChecksum::set(&mut bytes, entry.checksum);
            out.extend_from_slice(&bytes);
        }
        let frame = out.get_mut(start..).unwrap_or_default();
        if let Some((stored, covered)) = frame.split_first_chunk_mut::<CHECKSUM_BYTES>() {
            Checksum::set(stored, checksum(seed, covered));
        }
    }

    /// False where no frame begins, which is nearly everywhere: for a search that tries every place.
    pub(crate) fn may_begin(bytes: &[u8]) -> bool {
        KindByte::find(bytes).and_then(Kind::of).is_some()
    }

    /// The SeqId after the frame and the bytes of the frame, as an unchecked header claims them: for a search
    /// that tries a place and checks what it finds there.
    pub(crate) fn stride(bytes: &[u8]) -> Option<(u64, u64)> {
        let head = bytes.first_chunk::<FRAME_HEADER_BYTES>().filter(|head| Self::may_begin(*head))?;
        let count = u64::from(Count::get(head));
        let entries = count + u64::from(Flags::get(head) & FLAG_NOTE != 0);
        Some((FirstSeq::get(head).saturating_add(count), claimed_len(entries, BodyBytes::get(head))))
    }

    /// A header of which only the shape was checked: `remaining` bytes exist from its first on.
    /// Nothing in it may be trusted, and nothing allocated after it, before [`verify`](Self::verify).
    pub(crate) fn peek(bytes: &[u8], remaining: u64) -> Result<FrameHeader, Invalid> {
        let mut header = FrameHeader::NONE;
        header.read(bytes, remaining).map(|()| header)
    }

    /// As [`peek`](Self::peek), in place: copying a header that was just put together takes longer than
    /// reading it.
    #[inline(always)]
    pub(crate) fn read(&mut self, bytes: &[u8], remaining: u64) -> Result<(), Invalid> {
        let Some(head) = bytes.first_chunk::<FRAME_HEADER_BYTES>() else {
            let expected = format!("a frame header of {FRAME_HEADER_BYTES} bytes");
            return Err(Invalid::new(0, expected, format!("{} bytes", bytes.len())));
        };
        let kind = KindByte::get(head);
        let Some(known) = Kind::of(kind) else {
            return Err(Invalid::new(KindByte::AT as u64, "a frame (kind 1 to 3)", format!("kind {kind}")));
        };
        let flags = Flags::get(head);
        self.kind = known;
        self.committed_when_written = flags & FLAG_COMMITTED_WHEN_WRITTEN != 0;
        self.note = flags & FLAG_NOTE != 0;
        self.count = Count::get(head);
        self.body_bytes = BodyBytes::get(head);
        self.first_seq = FirstSeq::get(head);
        self.durable_upto = DurableUpto::get(head);
        self.stream = Stream::get(head);
        self.first_log_offset = FirstLogOffset::get(head);
        self.unix_micros = UnixMicros::get(head);
        if flags & !KNOWN_FLAGS != 0 || Zeros::get(head) != 0 {
            let found = format!("{:02x?}", &head[Flags::AT..Zeros::END]);
            return Err(Invalid::new(Flags::AT as u64, "known flags and zeros", found));
        }
        self.check_shape(remaining)
    }

    /// First SeqId and durable_upto as a header claims them, valid or not.
    pub(crate) fn numbers(bytes: &[u8]) -> Option<(u64, u64)> {
        let head = bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
        Some((FirstSeq::get(head), DurableUpto::get(head)))
    }

    #[inline(always)]
    fn check_shape(&self, remaining: u64) -> Result<(), Invalid> {
        let records = match self.kind {
            Kind::Batch => (1..=MAX_BATCH_RECORDS as u32).contains(&self.count),
            Kind::Witness => self.count == 0 && self.body_bytes == 0 && !self.note,
            Kind::Control => (1..=MAX_BATCH_RECORDS as u32).contains(&self.count) && !self.note,
        };
        let body = self.body_bytes as usize <= MAX_BODY_BYTES && u64::from(self.body_bytes) % ALIGNMENT == 0;
        let whole = self.frame_bytes() <= remaining;
        let numbers =
            self.first_seq >= 1 && self.next_seq() <= MAX_NEXT && self.durable_upto < self.first_seq;
        let offsets = self.next_log_offset() <= MAX_NEXT;
        if records && body && whole && numbers && offsets {
            return Ok(());
        }
        Err(self.wrong_shape(remaining, [records, body, whole, numbers]))
    }

    /// Names the first fault.
    #[cold]
    fn wrong_shape(&self, remaining: u64, good: [bool; 4]) -> Invalid {
        let (at, expected, found) = match good {
            [false, ..] => (Count::AT, format!("1 to {MAX_BATCH_RECORDS} records"), self.count.to_string()),
            [_, false, ..] => (
                BodyBytes::AT,
                format!("a multiple of {ALIGNMENT} up to {MAX_BODY_BYTES} body bytes"),
                self.body_bytes.to_string(),
            ),
            [_, _, false, _] => (
                BodyBytes::AT,
                format!("a frame within the {remaining} bytes that exist"),
                format!("one of {}", self.frame_bytes()),
            ),
            [_, _, _, false] => (
                FirstSeq::AT,
                "durable_upto < first SeqId".to_owned(),
                format!("{} and {}", self.durable_upto, self.first_seq),
            ),
            _ => (FirstLogOffset::AT, "log_offsets below 2^63".to_owned(), self.first_log_offset.to_string()),
        };
        Invalid::new(at as u64, expected, found)
    }

    /// Checks header and table, which are the first [`head_bytes`](Self::head_bytes) of `bytes`.
    #[inline(always)]
    pub(crate) fn verify(&self, bytes: &[u8], seed: u32) -> Result<(), Invalid> {
        let head = bytes.get(..self.head_bytes());
        let Some((stored, covered)) = head.and_then(|head| head.split_first_chunk::<CHECKSUM_BYTES>()) else {
            let expected = format!("header and table of {} bytes", self.head_bytes());
            return Err(Invalid::new(0, expected, format!("{} bytes", bytes.len())));
        };
        let (stored, computed) = (u32::from_le_bytes(*stored), checksum(seed, covered));
        if stored != computed {
            return Err(Invalid::new(
                0,
                format!("frame checksum {computed:#010x}"),
                format!("{stored:#010x}"),
            ));
        }
        let table = covered.get(FRAME_HEADER_BYTES - CHECKSUM_BYTES..).unwrap_or_default();
        let body = stored_bytes(table);
        if body != self.body_bytes as usize {
            let expected = format!("a body of {body} bytes");
            return Err(Invalid::new(BodyBytes::AT as u64, expected, self.body_bytes.to_string()));
        }
        Ok(())
    }
}

/// The entries of a stored table.
pub(crate) fn entries(table: &[u8]) -> impl Iterator<Item = RecordEntry> {
    table.as_chunks().0.iter().map(RecordEntry::read)
}

/// Stored bytes of the records of a table, or of a part of one: with their padding.
pub(crate) fn stored_bytes(table: &[u8]) -> usize {
    // Whole entries as one number each, which the processor takes several of at once.
    let (entries, _) = table.as_chunks::<RECORD_ENTRY_BYTES>();
    entries.iter().map(|entry| padded(u64::from_le_bytes(*entry) as u32 as usize)).sum()
}

/// Entry `k` of a stored table.
pub(crate) fn entry(table: &[u8], k: usize) -> Option<RecordEntry> {
    table.as_chunks().0.get(k).map(RecordEntry::read)
}

/// Checks one record with its padding.
pub(crate) fn verify_record(entry: RecordEntry, stored: &[u8]) -> Result<(), Invalid> {
    RecordCheck::default().verify(entry, stored, |_, _| ())
}

/// Checks record after record: the fastest way of this processor is looked up once.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecordCheck(crc32fast::Hasher);

impl RecordCheck {
    /// Bytes that are checked at a time.
    const PIECE: usize = 1 << 10;

    /// As [`verify_record`]. `before` each piece gets where in the record it begins, and its length.
    #[inline(always)]
    pub(crate) fn verify(
        &self,
        entry: RecordEntry,
        stored: &[u8],
        before: impl Fn(usize, usize),
    ) -> Result<(), Invalid> {
        let (mut hasher, mut at) = (self.0.clone(), 0);
        for piece in stored.chunks(Self::PIECE) {
            before(at, piece.len());
            hasher.update(piece);
            at += piece.len();
        }
        let computed = hasher.finalize();
        if computed == entry.checksum && stored.len() == padded(entry.len as usize) {
            return Ok(());
        }
        Err(wrong_record(entry, computed))
    }
}

#[cold]
fn wrong_record(entry: RecordEntry, computed: u32) -> Invalid {
    Invalid::new(0, format!("record checksum {:#010x}", entry.checksum), format!("{computed:#010x}"))
}

/// Checks every record of a frame whose header and table are verified.
pub(crate) fn verify_body(table: &[u8], body: &[u8]) -> Result<(), Invalid> {
    let mut rest = body;
    let mut at = 0u64;
    for entry in entries(table) {
        let Some((record, tail)) = rest.split_at_checked(padded(entry.len as usize)) else {
            return Err(Invalid::new(at, "a record within its frame", format!("{} bytes", entry.len)));
        };
        verify_record(entry, record).map_err(|invalid| invalid.after(at))?;
        at += record.len() as u64;
        rest = tail;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Batch;

    const SALT: u32 = 0x5eed;

    fn encoded(position: u64) -> Vec<u8> {
        let mut batch = Batch::new();
        batch.push(b"alpha");
        batch.push(b"");
        batch.push(b"a longer record than the others");
        let header = FrameHeader {
            kind: Kind::Batch,
            committed_when_written: false,
            note: false,
            count: 3,
            body_bytes: batch.body().len() as u32,
            first_seq: 10,
            durable_upto: 9,
            stream: [3; 16],
            first_log_offset: 4,
            unix_micros: 1_700_000_000_000_000,
        };
        let mut out = Vec::new();
        header.encode_into(batch.table().iter().copied(), seed(SALT, position), &mut out);
        out.extend_from_slice(batch.body());
        out
    }

    fn check(bytes: &[u8], position: u64) -> Result<FrameHeader, Invalid> {
        let header = FrameHeader::peek(bytes, bytes.len() as u64)?;
        header.verify(bytes, seed(SALT, position))?;
        verify_body(&bytes[64..header.head_bytes()], &bytes[header.head_bytes()..])?;
        Ok(header)
    }

    #[test]
    fn a_frame_comes_back_as_it_was() {
        let bytes = encoded(4096);
        let header = check(&bytes, 4096).unwrap();
        assert_eq!((header.first_seq, header.next_seq(), header.count), (10, 13, 3));
        assert_eq!(header.frame_bytes(), bytes.len() as u64);
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_found() {
        let is_valid = |bytes: &[u8]| check(bytes, 4096).is_ok();
        super::super::tests::check_every_flip_and_truncation(&encoded(4096), is_valid);
    }

    #[test]
    fn a_frame_is_valid_only_where_it_was_written() {
        assert!(check(&encoded(4096), 4104).is_err());
    }

    #[test]
    fn zeros_are_never_a_frame() {
        assert!(check(&[0; 256], 0).is_err());
    }

    /// 2^29 - 8 entries without a body are 2^32 bytes with the header: zero in 32 bits.
    #[test]
    fn no_count_makes_a_frame_shorter_than_its_header() {
        for (count, body_bytes, expected) in
            [((1 << 29) - 8, 0u32, 1u64 << 32), (u32::MAX, u32::MAX, 64 + (1 << 32) * 8 + (1 << 32) - 1)]
        {
            let note = count == u32::MAX;
            let header = FrameHeader { kind: Kind::Batch, note, count, body_bytes, ..FrameHeader::NONE };
            let mut bytes = Vec::new();
            header.encode_into([].into_iter(), 0, &mut bytes);
            assert_eq!(header.frame_bytes(), expected);
            assert_eq!(FrameHeader::stride(&bytes).map(|(_, bytes)| bytes), Some(expected));
            assert!(FrameHeader::peek(&bytes, u64::MAX).is_err());
        }
    }

    #[test]
    fn a_witness_has_no_records() {
        let mut out = Vec::new();
        FrameHeader::witness(8, 5).encode_into([].into_iter(), seed(SALT, 64), &mut out);
        let header = check(&out, 64).unwrap();
        assert_eq!((header.kind, header.durable_upto, header.next_seq()), (Kind::Witness, 7, 8));
    }
}
