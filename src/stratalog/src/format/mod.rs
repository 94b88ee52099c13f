//! Values into bytes and back. No I/O, no locks, no clock.
//!
//! `docs/format.md` is the authority on the layout; this file holds its constants.

pub(crate) mod checkpoint;
pub(crate) mod control;
mod field;
pub(crate) mod frame;
pub(crate) mod index;
pub(crate) mod origin;
pub(crate) mod producer_table;
pub(crate) mod segment_header;

use crate::error::Error;
use crate::ids::{LogId, SeqId};
use field::Field;

/// The format version in every file, directly after its magic, but for compacted segments.
pub const FORMAT_VERSION: u32 = 1;
/// The version of a compacted segment: earlier builds would take it for a damaged one.
pub(crate) const COMPACTED_VERSION: u32 = 2;

/// First bytes of a segment.
pub(crate) const SEGMENT_MAGIC: [u8; 8] = *b"STRATSEG";
/// First bytes of a checkpoint.
pub(crate) const CHECKPOINT_MAGIC: [u8; 8] = *b"STRATCKP";
/// First bytes of a segment's index.
pub(crate) const INDEX_MAGIC: [u8; 8] = *b"STRATIDX";
/// First bytes of what says where a copy comes from.
pub(crate) const ORIGIN_MAGIC: [u8; 8] = *b"STRATORG";

/// Bytes of a segment's header that carry a value.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 128;
/// Position of a segment's first frame.
pub(crate) const DATA_START: u64 = 4096;
/// Frames begin at multiples of this.
pub(crate) const ALIGNMENT: u64 = 8;
/// Bytes of a frame before its record table.
pub(crate) const FRAME_HEADER_BYTES: usize = 64;
/// Bytes of one entry of the record table.
pub(crate) const RECORD_ENTRY_BYTES: usize = 8;

/// The most records in one batch.
pub const MAX_BATCH_RECORDS: usize = 1 << 20;
/// The most bytes in one batch's body.
pub const MAX_BODY_BYTES: usize = 256 << 20;
/// The smallest segment, in bytes.
pub const MIN_SEGMENT_BYTES: u64 = 64 << 10;
/// The largest segment, in bytes.
pub const MAX_SEGMENT_BYTES: u64 = 16 << 30;

/// The largest SeqId or log_offset that can be due next: one after the last one.
const MAX_NEXT: u64 = SeqId::MAX.0 + 1;
/// A segment holds fewer SeqIds than this: its index has 32 bits for the place of one.
pub(crate) const MAX_SEGMENT_SEQS: u64 = u32::MAX as u64;

// The head that segments, checkpoints and indexes have in common.
type Magic = Field<[u8; 8], 0>;
type Version = Field<u32, { Magic::END }>;
/// Covers everything after it.
type Checksum = Field<u32, { Version::END }>;
type LogIdBytes = Field<LogId, { Checksum::END }>;

const _: () = {
    assert!(DATA_START.is_multiple_of(ALIGNMENT) && DATA_START >= SEGMENT_HEADER_BYTES as u64);
    assert!((FRAME_HEADER_BYTES as u64).is_multiple_of(ALIGNMENT));
    assert!((RECORD_ENTRY_BYTES as u64).is_multiple_of(ALIGNMENT));
    assert!((control::NOTE_BYTES as u64).is_multiple_of(ALIGNMENT));
    assert!(MIN_SEGMENT_BYTES > DATA_START);
    // Positions are stored divided by the alignment, in 32 bits; a batch of any size gets a segment.
    assert!((MAX_SEGMENT_BYTES + 2 * MAX_BODY_BYTES as u64) / ALIGNMENT <= u32::MAX as u64);
};

/// An empty header of a file, to be filled in and then [sealed](seal).
fn new_head<const N: usize>(magic: [u8; 8], log_id: LogId) -> [u8; N] {
    let mut head = [0; N];
    Magic::set(&mut head, magic);
    Version::set(&mut head, FORMAT_VERSION);
    LogIdBytes::set(&mut head, log_id);
    head
}

/// The checksum of a file, or a header, of this version. Each version begins it with another value, so that a
/// flipped bit in the version is not taken for another version.
fn checksum_of(version: u32, bytes: &[u8]) -> u32 {
    frame::checksum(version.wrapping_sub(1), bytes.get(Checksum::END..).unwrap_or_default())
}

/// Puts the checksum into a file, or a header, that is otherwise complete.
pub(crate) fn seal(bytes: &mut [u8]) {
    let checksum = checksum_of(Version::find(bytes).unwrap_or(FORMAT_VERSION), bytes);
    if let Some(head) = bytes.first_chunk_mut::<{ Checksum::END }>() {
        Checksum::set(head, checksum);
    }
}

/// Checks magic, then version, then the checksum, so that a newer file reads as newer and not as damaged.
/// `newest` is the newest known version of such a file. Returns the header of `N` bytes, and what follows it.
fn check_head<const N: usize>(
    bytes: &[u8],
    magic: [u8; 8],
    newest: u32,
) -> Result<(&[u8; N], &[u8]), HeaderError> {
    let Some((head, body)) = bytes.split_first_chunk::<N>() else {
        let found = format!("{} bytes", bytes.len());
        return Err(Invalid::new(0, format!("a header of {N} bytes"), found).into());
    };
    let wrong =
        |at: usize, expected: String, found: String| Err(Invalid::new(at as u64, expected, found).into());
    let found_magic = Magic::get(head);
    if found_magic != magic {
        let shown = |magic: [u8; 8]| format!("{:?}", String::from_utf8_lossy(&magic));
        return wrong(Magic::AT, shown(magic), shown(found_magic));
    }
    let (stored, version) = (Checksum::get(head), Version::get(head));
    let known = FORMAT_VERSION..=newest;
    if known.contains(&version) && stored == checksum_of(version, bytes) {
        return Ok((head, body));
    }
    // No checksum covers the version. One that is right for another version says that this one is damaged.
    if let Some(right) = known.clone().find(|right| stored == checksum_of(*right, bytes)) {
        return wrong(Version::AT, format!("format version {right}"), version.to_string());
    }
    match version {
        // 0 was never a version.
        0 => wrong(Version::AT, format!("format version {FORMAT_VERSION}"), "0".to_owned()),
        version if known.contains(&version) => {
            let computed = checksum_of(version, bytes);
            wrong(Checksum::AT, format!("checksum {computed:#010x}"), format!("{stored:#010x}"))
        }
        found => Err(HeaderError::Newer { found, supported: newest }),
    }
}

/// The size of a checkpoint or an index according to its header: no more of the file is read, however large
/// it is. For anything else, the size of `head`.
pub(crate) fn whole_bytes(head: &[u8]) -> u64 {
    let claimed = match Magic::find(head) {
        Some(CHECKPOINT_MAGIC) => checkpoint::whole_bytes(head),
        Some(INDEX_MAGIC) => index::whole_bytes(head),
        _ => None,
    };
    claimed.unwrap_or(0).max(head.len() as u64)
}

/// Why bytes are not valid; the caller adds the file. A pointer, so that the usual answer, for each frame
/// and each record, fits into a register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Invalid(Box<Mismatch>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mismatch {
    /// Bytes from the start of what was decoded.
    pub(crate) at: u64,
    pub(crate) expected: String,
    pub(crate) found: String,
}

impl Invalid {
    #[cold]
    pub(crate) fn new(at: u64, expected: impl Into<String>, found: impl Into<String>) -> Self {
        Invalid(Box::new(Mismatch { at, expected: expected.into(), found: found.into() }))
    }

    /// The same, counted from `bytes` earlier.
    #[cold]
    pub(crate) fn after(mut self, bytes: u64) -> Self {
        self.0.at += bytes;
        self
    }

    pub(crate) fn mismatch(self) -> Mismatch {
        *self.0
    }

    pub(crate) fn in_file(self, file: &str, position: u64) -> Error {
        let Mismatch { at, expected, found } = self.mismatch();
        Error::corrupt(file, position.saturating_add(at), expected, found)
    }
}

impl std::ops::Deref for Invalid {
    type Target = Mismatch;

    fn deref(&self) -> &Mismatch {
        &self.0
    }
}

/// Why the header of a file is of no use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// Written by a newer version than the newest one supported: not damage.
    Newer {
        found: u32,
        supported: u32,
    },
    Invalid(Invalid),
}

impl HeaderError {
    pub(crate) fn in_file(self, file: &str) -> Error {
        match self {
            HeaderError::Newer { found, supported } => {
                Error::UnsupportedVersion { file: file.to_owned(), found, supported }
            }
            HeaderError::Invalid(invalid) => invalid.in_file(file, 0),
        }
    }
}

impl From<Invalid> for HeaderError {
    fn from(invalid: Invalid) -> Self {
        HeaderError::Invalid(invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No bit of `good` may be another one, and no byte may be missing.
    #[track_caller]
    pub(super) fn check_every_flip_and_truncation(good: &[u8], is_valid: impl Fn(&[u8]) -> bool) {
        assert!(is_valid(good));
        let mut bad = good.to_vec();
        for bit in 0..good.len() * 8 {
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_valid(&bad), "bit {bit}");
            bad[bit / 8] ^= 1 << (bit % 8);
        }
        for len in 0..good.len() {
            assert!(!is_valid(&good[..len]), "length {len}");
        }
    }

    /// A file with other bytes at a place, and a checksum that holds.
    pub(super) fn resealed(mut file: Vec<u8>, at: usize, bytes: &[u8]) -> bytes::Bytes {
        file[at..at + bytes.len()].copy_from_slice(bytes);
        seal(&mut file);
        file.into()
    }

    /// A row of the table: name and value, as they stand in the documentation.
    fn documented(name: &str) -> &'static str {
        let text = include_str!("../../../../docs/format.md");
        let row = text.lines().find_map(|line| line.strip_prefix(&format!("| `{name}` | ")));
        row.and_then(|rest| rest.split(" |").next()).unwrap_or_default()
    }

    #[test]
    fn the_constants_are_the_documented_ones() {
        let numbers = [
            ("FORMAT_VERSION", u64::from(FORMAT_VERSION)),
            ("COMPACTED_VERSION", u64::from(COMPACTED_VERSION)),
            ("SEGMENT_HEADER_BYTES", SEGMENT_HEADER_BYTES as u64),
            ("DATA_START", DATA_START),
            ("ALIGNMENT", ALIGNMENT),
            ("FRAME_HEADER_BYTES", FRAME_HEADER_BYTES as u64),
            ("RECORD_ENTRY_BYTES", RECORD_ENTRY_BYTES as u64),
            ("MAX_BATCH_RECORDS", MAX_BATCH_RECORDS as u64),
            ("MAX_BODY_BYTES", MAX_BODY_BYTES as u64),
            ("MAX_CURSOR_NAME_BYTES", control::MAX_CURSOR_NAME_BYTES as u64),
            ("NOTE_BYTES", control::NOTE_BYTES as u64),
            ("MIN_SEGMENT_BYTES", MIN_SEGMENT_BYTES),
            ("MAX_SEGMENT_BYTES", MAX_SEGMENT_BYTES),
        ];
        for (name, value) in numbers {
            assert_eq!(documented(name), value.to_string(), "{name}");
        }
        let magics = [
            ("SEGMENT_MAGIC", SEGMENT_MAGIC),
            ("INDEX_MAGIC", INDEX_MAGIC),
            ("CHECKPOINT_MAGIC", CHECKPOINT_MAGIC),
            ("ORIGIN_MAGIC", ORIGIN_MAGIC),
        ];
        for (name, magic) in magics {
            assert_eq!(documented(name), format!("`{}`", String::from_utf8_lossy(&magic)), "{name}");
        }
    }
}
