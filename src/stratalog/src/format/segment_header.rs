//! The header at the start of a segment file.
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
    FormatError, HeaderError, HeaderLogId, MAX_NEXT, SEGMENT_HEADER_BYTES, SEGMENT_MAGIC, check_header,
    new_header, update_checksum,
};
use crate::ids::{LogId, SeqId};

type Base = Field<u64, { HeaderLogId::END }>;
type DurableUpto = Field<u64, { Base::END }>;
type CreatedMicros = Field<i64, { DurableUpto::END }>;
type Salt = Field<u32, { CreatedMicros::END }>;
type Flags = Field<u32, { Salt::END }>;
type End = Field<u64, { Flags::END }>;

/// Set if the segment was rewritten without some of its records, so its SeqIds may have gaps.
const FLAG_REWRITTEN: u32 = 1;
/// Set if the file was previously another segment, so stale data may follow the last frame.
const FLAG_RECYCLED: u32 = 2;
/// Set if the omitted records were purged or are covered by a checkpoint.
const FLAG_COMPACTED: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
pub struct SegmentHeader {
    pub log_id: LogId,
    /// The SeqId of the first record that this segment may hold.
    pub base: u64,
    /// Every SeqId up to this one was durable when this segment was renamed into place.
    pub durable_upto: u64,
    pub created_micros: i64,
    /// A random seed for frame checksums, which changes whenever the file is reused.
    pub salt: u32,
    pub rewritten: bool,
    /// Whether compaction wrote this segment. If so, it supersedes other segments that start within its
    /// range.
    pub compacted: bool,
    /// Whether stale data from an earlier use of the file may follow the last frame.
    pub recycled: bool,
    /// The exclusive end of a rewritten segment's SeqId range, or 0 for other segments. A rewritten segment
    /// is corrupt unless its last frame is a witness with this SeqId.
    pub end: u64,
}

/// Reads the salt from a header without validating it.
pub(crate) fn unchecked_salt(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> u32 {
    Salt::get(bytes)
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut bytes = new_header(SEGMENT_MAGIC, self.log_id);
        Base::set(&mut bytes, self.base);
        DurableUpto::set(&mut bytes, self.durable_upto);
        CreatedMicros::set(&mut bytes, self.created_micros);
        Salt::set(&mut bytes, self.salt);
        let flag = |set: bool, flag: u32| if set { flag } else { 0 };
        let flags = flag(self.rewritten, FLAG_REWRITTEN) | flag(self.recycled, FLAG_RECYCLED);
        Flags::set(&mut bytes, flags | flag(self.compacted, FLAG_COMPACTED));
        End::set(&mut bytes, self.end);
        update_checksum(&mut bytes);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<SegmentHeader, HeaderError> {
        let bytes = bytes.get(..SEGMENT_HEADER_BYTES).unwrap_or(bytes);
        let (bytes, _) = check_header::<SEGMENT_HEADER_BYTES>(bytes, SEGMENT_MAGIC)?;
        let flags = Flags::get(bytes);
        if flags & !(FLAG_REWRITTEN | FLAG_RECYCLED | FLAG_COMPACTED) != 0 {
            return Err(FormatError::new(Flags::AT as u64, "known flags", format!("{flags:#010x}")).into());
        }
        let header = SegmentHeader {
            log_id: HeaderLogId::get(bytes),
            base: Base::get(bytes),
            durable_upto: DurableUpto::get(bytes),
            created_micros: CreatedMicros::get(bytes),
            salt: Salt::get(bytes),
            rewritten: flags & FLAG_REWRITTEN != 0,
            compacted: flags & FLAG_COMPACTED != 0,
            recycled: flags & FLAG_RECYCLED != 0,
            end: End::get(bytes),
        };
        header.validate()?;
        Ok(header)
    }

    /// Returns the highest SeqId that the header proves durable. A repaired segment was synced as a whole. The
    /// `end` of a compacted one counts only together with its copy.
    pub(crate) fn witnessed(&self) -> u64 {
        if self.compacted { self.durable_upto } else { self.durable_upto.max(self.end.saturating_sub(1)) }
    }

    /// Returns the end SeqId if the segment was rewritten.
    pub(crate) fn rewritten_end(&self) -> Option<u64> {
        self.rewritten.then_some(self.end)
    }

    /// Checks that the SeqIds are in range, which a valid checksum does not imply.
    fn validate(&self) -> Result<(), FormatError> {
        if !(1..=MAX_NEXT).contains(&self.base) || self.durable_upto > SeqId::MAX.0 {
            let found = format!("{} and {}", self.base, self.durable_upto);
            return Err(FormatError::new(
                Base::AT as u64,
                "a base from 1 to 2^63 and durable_upto below 2^63",
                found,
            ));
        }
        let end_ok = match (self.rewritten, self.compacted) {
            (true, _) => (self.base..=MAX_NEXT).contains(&self.end),
            (false, compacted) => self.end == 0 && !compacted,
        };
        if !end_ok {
            let found = self.end.to_string();
            return Err(FormatError::new(End::AT as u64, "an end SeqId consistent with the flags", found));
        }
        let end = if self.rewritten { self.end } else { MAX_NEXT };
        if self.durable_upto >= end {
            let expected = format!("a durable_upto below {end}");
            return Err(FormatError::new(DurableUpto::AT as u64, expected, self.durable_upto.to_string()));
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
    fn round_trip() {
        for header in [header(), compacted()] {
            assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));
        }
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        let is_valid = |bytes: &[u8]| SegmentHeader::decode(bytes).is_ok();
        for header in [header(), compacted()] {
            super::super::tests::assert_detects_corruption(&header.encode(), is_valid);
        }
    }

    #[test]
    fn rejects_out_of_range_fields() {
        let cases = [
            SegmentHeader { base: 0, ..header() },
            SegmentHeader { base: u64::MAX, ..header() },
            SegmentHeader { durable_upto: u64::MAX, ..header() },
            SegmentHeader { durable_upto: 99, ..header() },
            SegmentHeader { durable_upto: 1 << 63, rewritten: false, end: 0, ..header() },
            SegmentHeader { end: 41, ..header() },
            SegmentHeader { end: u64::MAX, ..header() },
            SegmentHeader { rewritten: false, ..header() },
            SegmentHeader { rewritten: false, end: 0, durable_upto: 0, ..compacted() },
        ];
        for header in cases {
            assert!(SegmentHeader::decode(&header.encode()).is_err(), "{header:?}");
        }
    }

    #[test]
    fn distinguishes_newer_version_from_corruption() {
        for header in [header(), compacted()] {
            let mut newer = header.encode();
            newer[8] = 5;
            assert!(matches!(SegmentHeader::decode(&newer), Err(HeaderError::Invalid(_))), "a flipped bit");
            newer[12] ^= 1;
            let expected = HeaderError::Newer { found: 5, supported: 1 };
            assert_eq!(SegmentHeader::decode(&newer), Err(expected));
        }
    }
}
