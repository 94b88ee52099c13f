//! The first bytes of a segment.
//!
//! ```text
//!   0  magic "STRATSEG"        32  base SeqId          u64
//!   8  version       u32       40  durable_upto        u64
//!  12  checksum      u32       48  created, unix us    i64
//!  16  log id        16 bytes  56  salt                u32
//!                              60  flags               u32
//!                              64  end SeqId           u64
//!                              72  zeros up to 128
//! ```

use super::field::Field;
use super::{
    COMPACTED_VERSION, HeaderError, Invalid, LogIdBytes, MAX_NEXT, MAX_SEGMENT_SEQS, SEGMENT_HEADER_BYTES,
    SEGMENT_MAGIC, Version, check_head, new_head, seal,
};
use crate::ids::{LogId, SeqId};

type Base = Field<u64, { LogIdBytes::END }>;
type DurableUpto = Field<u64, { Base::END }>;
type CreatedMicros = Field<i64, { DurableUpto::END }>;
type Salt = Field<u32, { CreatedMicros::END }>;
type Flags = Field<u32, { Salt::END }>;
type End = Field<u64, { Flags::END }>;

/// The segment was written again without some of its records: SeqIds may be missing in it.
const FLAG_REWRITTEN: u32 = 1;
/// The file was a segment before: bytes other than zeros after its frames have no meaning.
const FLAG_RECYCLED: u32 = 2;
/// Nobody misses what was left out: it was purged, or checkpoints know it. Only in [`COMPACTED_VERSION`].
const FLAG_COMPACTED: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) log_id: LogId,
    /// The SeqId of the first record that this segment may hold.
    pub(crate) base: u64,
    /// Every SeqId up to here was durable before this segment got its name.
    pub(crate) durable_upto: u64,
    pub(crate) created_micros: i64,
    /// Seed of all checksums of this use of the file.
    pub(crate) salt: u32,
    pub(crate) rewritten: bool,
    /// It was rewritten by a compaction. It may hold what were several segments: those that begin before its
    /// end are superseded.
    pub(crate) compacted: bool,
    /// The bytes after the frames may be from an earlier use of the file.
    pub(crate) recycled: bool,
    /// In a rewritten segment, the SeqId after its last one, present or not; otherwise 0. The frames
    /// of a rewritten segment end with a witness of this SeqId: without it, the end is damaged.
    pub(crate) end: u64,
}

/// The salt in a header that is not valid.
pub(crate) fn claimed_salt(head: &[u8; SEGMENT_HEADER_BYTES]) -> u32 {
    Salt::get(head)
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut head = new_head(SEGMENT_MAGIC, self.log_id);
        Base::set(&mut head, self.base);
        DurableUpto::set(&mut head, self.durable_upto);
        CreatedMicros::set(&mut head, self.created_micros);
        Salt::set(&mut head, self.salt);
        let flag = |set: bool, flag: u32| if set { flag } else { 0 };
        let flags = flag(self.rewritten, FLAG_REWRITTEN) | flag(self.recycled, FLAG_RECYCLED);
        Flags::set(&mut head, flags | flag(self.compacted, FLAG_COMPACTED));
        if self.compacted {
            Version::set(&mut head, COMPACTED_VERSION);
        }
        End::set(&mut head, self.end);
        seal(&mut head);
        head
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<SegmentHeader, HeaderError> {
        let bytes = bytes.get(..SEGMENT_HEADER_BYTES).unwrap_or(bytes);
        let (head, _) = check_head::<SEGMENT_HEADER_BYTES>(bytes, SEGMENT_MAGIC, COMPACTED_VERSION)?;
        let flags = Flags::get(head);
        let compacted = flags & FLAG_COMPACTED != 0;
        let known = flags & !(FLAG_REWRITTEN | FLAG_RECYCLED | FLAG_COMPACTED) == 0;
        if !known || compacted != (Version::get(head) == COMPACTED_VERSION) {
            return Err(Invalid::new(Flags::AT as u64, "known flags", format!("{flags:#010x}")).into());
        }
        let header = SegmentHeader {
            log_id: LogIdBytes::get(head),
            base: Base::get(head),
            durable_upto: DurableUpto::get(head),
            created_micros: CreatedMicros::get(head),
            salt: Salt::get(head),
            rewritten: flags & FLAG_REWRITTEN != 0,
            compacted,
            recycled: flags & FLAG_RECYCLED != 0,
            end: End::get(head),
        };
        header.check_numbers()?;
        Ok(header)
    }

    /// Where it ends, if SeqIds may be missing in it.
    pub(crate) fn rewritten_end(&self) -> Option<u64> {
        self.rewritten.then_some(self.end)
    }

    /// A checksum does not say that the numbers are possible in a log.
    fn check_numbers(&self) -> Result<(), Invalid> {
        if !(1..=MAX_NEXT).contains(&self.base) || self.durable_upto > SeqId::MAX.0 {
            let found = format!("{} and {}", self.base, self.durable_upto);
            return Err(Invalid::new(Base::AT as u64, "base and durable_upto below 2^63", found));
        }
        let end_ok = match (self.rewritten, self.compacted) {
            (true, _) => (self.base..=MAX_NEXT).contains(&self.end),
            (false, compacted) => self.end == 0 && !compacted,
        };
        if !end_ok {
            let found = self.end.to_string();
            return Err(Invalid::new(End::AT as u64, "an end, in a rewritten segment only", found));
        }
        // A segment that recovery or a repair wrote says it of its own SeqIds too.
        let end = if self.rewritten { self.end } else { self.base.saturating_add(MAX_SEGMENT_SEQS) };
        if self.durable_upto >= end {
            let expected = format!("a durable_upto below {end}");
            return Err(Invalid::new(DurableUpto::AT as u64, expected, self.durable_upto.to_string()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SegmentHeader {
        SegmentHeader {
            log_id: LogId([7; 16]),
            base: 42,
            durable_upto: 41,
            created_micros: -3,
            salt: 0xdead_beef,
            rewritten: true,
            compacted: false,
            recycled: true,
            end: 99,
        }
    }

    fn compacted() -> SegmentHeader {
        SegmentHeader { compacted: true, ..header() }
    }

    #[test]
    fn a_header_comes_back_as_it_was() {
        for header in [header(), compacted()] {
            assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));
        }
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_found() {
        let is_valid = |bytes: &[u8]| SegmentHeader::decode(bytes).is_ok();
        for header in [header(), compacted()] {
            super::super::tests::check_every_flip_and_truncation(&header.encode(), is_valid);
        }
    }

    #[test]
    fn numbers_that_no_log_has_are_refused_though_the_checksum_is_right() {
        let wrong = [
            SegmentHeader { base: 0, ..header() },
            SegmentHeader { base: u64::MAX, ..header() },
            SegmentHeader { durable_upto: u64::MAX, ..header() },
            SegmentHeader { durable_upto: 99, ..header() },
            SegmentHeader { durable_upto: 1 << 40, rewritten: false, end: 0, ..header() },
            SegmentHeader { end: 41, ..header() },
            SegmentHeader { end: u64::MAX, ..header() },
            SegmentHeader { rewritten: false, ..header() },
            SegmentHeader { rewritten: false, end: 0, durable_upto: 0, ..compacted() },
        ];
        for header in wrong {
            assert!(SegmentHeader::decode(&header.encode()).is_err(), "{header:?}");
        }
    }

    #[test]
    fn a_newer_version_reads_as_newer() {
        for header in [header(), compacted()] {
            let mut newer = header.encode();
            newer[8] = 5;
            assert!(matches!(SegmentHeader::decode(&newer), Err(HeaderError::Invalid(_))), "a flipped bit");
            newer[12] ^= 1;
            let expected = HeaderError::Newer { found: 5, supported: COMPACTED_VERSION };
            assert_eq!(SegmentHeader::decode(&newer), Err(expected));
        }
    }

    /// What builds of version 1 look at: another version, whose checksum is not the one of version 1.
    #[test]
    fn a_compacted_segment_reads_as_newer_in_earlier_builds() {
        let compacted = compacted().encode();
        let (stored, version_1) = (&compacted[12..16], crc32fast::hash(&compacted[16..]));
        assert_eq!(compacted[8..12], 2u32.to_le_bytes());
        assert_ne!(stored, version_1.to_le_bytes());
    }

    #[test]
    fn a_version_has_no_flags_of_a_later_one() {
        let mut compacted = compacted().encode();
        compacted[8] = 1;
        seal(&mut compacted);
        assert!(matches!(SegmentHeader::decode(&compacted), Err(HeaderError::Invalid(_))));
        let mut plain = header().encode();
        plain[8] = 2;
        seal(&mut plain);
        assert!(matches!(SegmentHeader::decode(&plain), Err(HeaderError::Invalid(_))));
    }
}
