//! Encoding and decoding of the on-disk format. This module performs no I/O.
//!
//! A log is a directory of segments. Each starts with a [`segment_header`], which is followed by checksummed
//! [`frame`]s. A frame holds one batch of records, or [`control`] records such as purges and cursor updates.
//! The other files serve the segments. A checkpoint is required once segments have been freed, compacted or
//! repaired.
//!
//! | File | Purpose |
//! |---|---|
//! | [`index`] | Finds a frame in a sealed segment without a scan |
//! | [`checkpoint`] | The metadata up to a SeqId, so that recovery scans only what follows |
//! | [`witness`] | Proves how far the log was durable, so that a lost end is noticed |
//! | [`origin`] | Marks a snapshot, or a log that was restored or repaired |
//! | [`ages`] | Measures the age of records for retention, despite steps of the clock |
//!
//! Read [`frame`] first. Every byte is specified in `docs/internals/format.md`.

pub(crate) mod ages;
pub(crate) mod checkpoint;
pub(crate) mod control;
mod field;
pub(crate) mod frame;
pub(crate) mod index;
pub(crate) mod origin;
pub(crate) mod segment_header;
pub(crate) mod witness;

use crate::error::Error;
use crate::ids::{LogId, SeqId};
use field::Field;

/// The format version of all files.
pub(crate) const FORMAT_VERSION: u32 = 1;

pub(crate) const SEGMENT_MAGIC: [u8; 8] = *b"STRATSEG";
pub(crate) const CHECKPOINT_MAGIC: [u8; 8] = *b"STRATCKP";
pub(crate) const INDEX_MAGIC: [u8; 8] = *b"STRATIDX";
pub(crate) const ORIGIN_MAGIC: [u8; 8] = *b"STRATORG";
pub(crate) const AGES_MAGIC: [u8; 8] = *b"STRATAGE";
pub(crate) const WITNESS_MAGIC: [u8; 8] = *b"STRATWIT";

/// The size of a segment header, excluding the padding up to [`DATA_START`].
pub(crate) const SEGMENT_HEADER_BYTES: usize = 128;
/// The position of a segment's first frame.
pub(crate) const DATA_START: u64 = 4096;
/// The alignment of frames and records, in bytes.
pub(crate) const ALIGNMENT: u64 = 8;
pub(crate) const FRAME_HEADER_BYTES: usize = 64;
/// The size of an entry in a frame's record table.
pub(crate) const RECORD_ENTRY_BYTES: usize = 8;

/// The maximum number of records in a batch.
pub(crate) const MAX_BATCH_RECORDS: usize = 1 << 20;
/// The maximum total size of the records in a batch, in bytes, including padding.
pub(crate) const MAX_BODY_BYTES: usize = 256 << 20;
/// The minimum segment size, in bytes.
pub(crate) const MIN_SEGMENT_BYTES: u64 = 64 << 10;
/// The maximum segment size, in bytes.
pub(crate) const MAX_SEGMENT_BYTES: u64 = 16 << 30;

/// The maximum value of a "next SeqId" or "next log offset" field.
const MAX_NEXT: u64 = SeqId::MAX.0 + 1;
// Fields common to all file headers.
type Magic = Field<[u8; 8], 0>;
type Version = Field<u32, { Magic::END }>;
/// Covers all subsequent bytes.
type Checksum = Field<u32, { Version::END }>;
type HeaderLogId = Field<LogId, { Checksum::END }>;

const _: () = {
    assert!(DATA_START.is_multiple_of(ALIGNMENT) && DATA_START >= SEGMENT_HEADER_BYTES as u64);
    assert!((FRAME_HEADER_BYTES as u64).is_multiple_of(ALIGNMENT));
    assert!((RECORD_ENTRY_BYTES as u64).is_multiple_of(ALIGNMENT));
    assert!((control::PRODUCER_SEQUENCE_BYTES as u64).is_multiple_of(ALIGNMENT));
    assert!(MIN_SEGMENT_BYTES > DATA_START);
    // Index entries store `position / ALIGNMENT` in 32 bits, even if a large batch exceeds the segment size.
    assert!((MAX_SEGMENT_BYTES + 2 * MAX_BODY_BYTES as u64) / ALIGNMENT <= u32::MAX as u64);
};

/// Creates a file header. The caller sets the remaining fields and then calls [`update_checksum`].
fn new_header<const N: usize>(magic: [u8; 8], log_id: LogId) -> [u8; N] {
    let mut header = [0; N];
    Magic::set(&mut header, magic);
    Version::set(&mut header, FORMAT_VERSION);
    HeaderLogId::set(&mut header, log_id);
    header
}

/// Computes the checksum of a file or header. Seeding it with the version distinguishes a corrupt version
/// field from a different version.
fn file_checksum(version: u32, bytes: &[u8]) -> u32 {
    frame::checksum(version.wrapping_sub(1), bytes.get(Checksum::END..).unwrap_or_default())
}

/// Returns whether a file or header has the checksum that the supported version requires.
pub(crate) fn has_valid_checksum(bytes: &[u8]) -> bool {
    Checksum::try_get(bytes) == Some(file_checksum(FORMAT_VERSION, bytes))
}

/// Computes and stores the checksum of a completed file or header.
pub(crate) fn update_checksum(bytes: &mut [u8]) {
    let checksum = file_checksum(Version::try_get(bytes).unwrap_or(FORMAT_VERSION), bytes);
    if let Some(header) = bytes.first_chunk_mut::<{ Checksum::END }>() {
        Checksum::set(header, checksum);
    }
}

/// Validates the magic, version and checksum, and splits `bytes` into the `N`-byte header and the body.
///
/// A version above [`FORMAT_VERSION`] is reported as unsupported rather than corrupt.
fn check_header<const N: usize>(bytes: &[u8], magic: [u8; 8]) -> Result<(&[u8; N], &[u8]), HeaderError> {
    let Some((header, body)) = bytes.split_first_chunk::<N>() else {
        // A later version's header may be shorter.
        if let Some(found) = Version::try_get(bytes).filter(|version| *version > FORMAT_VERSION)
            && bytes.starts_with(&magic)
        {
            return Err(HeaderError::Newer { found, supported: FORMAT_VERSION });
        }
        let found = format!("{} bytes", bytes.len());
        return Err(FormatError::new(0, format!("a header of {N} bytes"), found).into());
    };
    let fail = |offset: usize, expected: String, found: String| {
        Err(FormatError::new(offset as u64, expected, found).into())
    };
    let found_magic = Magic::get(header);
    if found_magic != magic {
        let quote = |magic: [u8; 8]| format!("{:?}", String::from_utf8_lossy(&magic));
        return fail(Magic::AT, quote(magic), quote(found_magic));
    }
    let stored = Checksum::get(header);
    let version = Version::get(header);
    let computed = file_checksum(FORMAT_VERSION, bytes);
    match (version, stored == computed) {
        (FORMAT_VERSION, true) => Ok((header, body)),
        (FORMAT_VERSION, false) => {
            fail(Checksum::AT, format!("checksum {computed:#010x}"), format!("{stored:#010x}"))
        }
        // The version field itself is corrupt.
        (0, _) | (_, true) => {
            fail(Version::AT, format!("format version {FORMAT_VERSION}"), version.to_string())
        }
        (found, false) => Err(HeaderError::Newer { found, supported: FORMAT_VERSION }),
    }
}

/// Returns the size declared by a checkpoint or index header, which limits how much of the file is read.
/// Returns the length of `header` for any other input.
pub(crate) fn declared_file_size(header: &[u8]) -> u64 {
    let declared = match Magic::try_get(header) {
        Some(CHECKPOINT_MAGIC) => checkpoint::declared_file_size(header),
        Some(INDEX_MAGIC) => index::declared_file_size(header),
        _ => None,
    };
    declared.unwrap_or(0).max(header.len() as u64)
}

/// A decoding error, without the file name. It is boxed so that results on the read path fit in a register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FormatError(Box<Mismatch>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mismatch {
    /// The byte offset from the start of the input.
    pub(crate) offset: u64,
    pub(crate) expected: String,
    pub(crate) found: String,
}

impl FormatError {
    #[cold]
    pub(crate) fn new(offset: u64, expected: impl Into<String>, found: impl Into<String>) -> Self {
        FormatError(Box::new(Mismatch { offset, expected: expected.into(), found: found.into() }))
    }

    /// Adds `bytes` to the offset, making it relative to an enclosing structure.
    #[cold]
    pub(crate) fn offset_by(mut self, bytes: u64) -> Self {
        self.0.offset += bytes;
        self
    }

    pub(crate) fn mismatch(self) -> Mismatch {
        *self.0
    }

    pub(crate) fn in_file(self, file: &str, position: u64) -> Error {
        let Mismatch { offset, expected, found } = self.mismatch();
        Error::corrupt(file, position.saturating_add(offset), expected, found)
    }
}

impl std::ops::Deref for FormatError {
    type Target = Mismatch;

    fn deref(&self) -> &Mismatch {
        &self.0
    }
}

/// An error from decoding a file header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// The file uses a newer format version than this release supports.
    Newer {
        found: u32,
        supported: u32,
    },
    Invalid(FormatError),
}

impl HeaderError {
    pub(crate) fn in_file(self, file: &str) -> Error {
        match self {
            HeaderError::Newer { found, supported } => {
                Error::UnsupportedVersion { file: file.to_owned(), found, supported }
            }
            HeaderError::Invalid(error) => error.in_file(file, 0),
        }
    }
}

impl From<FormatError> for HeaderError {
    fn from(error: FormatError) -> Self {
        HeaderError::Invalid(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts that every single-bit flip and every truncation of `valid` is rejected.
    #[track_caller]
    pub(super) fn assert_detects_corruption(valid: &[u8], is_valid: impl Fn(&[u8]) -> bool) {
        assert!(is_valid(valid));
        let mut corrupt = valid.to_vec();
        for bit in 0..valid.len() * 8 {
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_valid(&corrupt), "bit {bit}");
            corrupt[bit / 8] ^= 1 << (bit % 8);
        }
        for len in 0..valid.len() {
            assert!(!is_valid(&valid[..len]), "length {len}");
        }
    }

    /// Overwrites part of `file` and recomputes its checksum.
    pub(super) fn patched(mut file: Vec<u8>, offset: usize, bytes: &[u8]) -> bytes::Bytes {
        file[offset..offset + bytes.len()].copy_from_slice(bytes);
        update_checksum(&mut file);
        file.into()
    }

    /// Returns the value of a constant as listed in the format specification.
    fn documented(name: &str) -> &'static str {
        let text = include_str!("../../FORMAT.md");
        let row = text.lines().find_map(|line| line.strip_prefix(&format!("| `{name}` | ")));
        row.and_then(|rest| rest.split(" |").next()).unwrap_or_default()
    }

    #[test]
    fn constants_match_specification() {
        let numbers = [
            ("FORMAT_VERSION", u64::from(FORMAT_VERSION)),
            ("SEGMENT_HEADER_BYTES", SEGMENT_HEADER_BYTES as u64),
            ("DATA_START", DATA_START),
            ("ALIGNMENT", ALIGNMENT),
            ("FRAME_HEADER_BYTES", FRAME_HEADER_BYTES as u64),
            ("RECORD_ENTRY_BYTES", RECORD_ENTRY_BYTES as u64),
            ("MAX_BATCH_RECORDS", MAX_BATCH_RECORDS as u64),
            ("MAX_BODY_BYTES", MAX_BODY_BYTES as u64),
            ("MAX_CURSOR_NAME_BYTES", control::MAX_CURSOR_NAME_BYTES as u64),
            ("MAX_ATTRIBUTE_KEY_BYTES", control::MAX_ATTRIBUTE_KEY_BYTES as u64),
            ("MAX_ATTRIBUTE_VALUE_BYTES", control::MAX_ATTRIBUTE_VALUE_BYTES as u64),
            ("PRODUCER_SEQUENCE_BYTES", control::PRODUCER_SEQUENCE_BYTES as u64),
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
            ("AGES_MAGIC", AGES_MAGIC),
            ("WITNESS_MAGIC", WITNESS_MAGIC),
        ];
        for (name, magic) in magics {
            assert_eq!(documented(name), format!("`{}`", String::from_utf8_lossy(&magic)), "{name}");
        }
    }
}
