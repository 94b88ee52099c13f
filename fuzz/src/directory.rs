//! Converts between fuzzer input and a directory of files.
//!
//! ```text
//! entry = kind u8 | base u8 | mode u8 | zero KiB u8 | content bytes u16 | content
//! ```
//!
//! A segment's content omits the padding between its 128-byte header and the first frame at position 4096.

use stratalog::storage::MemoryStorage;
use testkit::forge;

const HEADER_BYTES: usize = 128;
const DATA_START: usize = 4096;

/// Mode flag: recompute the checksums, so that the fuzzer reaches the code behind them.
const RESEAL: u8 = 1;
/// Mode flag: store a segment's content verbatim, without inserting the header padding.
const VERBATIM: u8 = 2;

fn file_name(kind: u8, base: u8) -> String {
    let base = match base {
        255 => u64::MAX,
        254 => i64::MAX as u64,
        253 => 1 << 32,
        small => u64::from(small),
    };
    match kind % 12 {
        0 => format!("{base:020}.segment"),
        1 => format!("{base:020}.index"),
        2 => "checkpoint-0".into(),
        3 => "checkpoint-1".into(),
        4 => "spare".into(),
        5 => "LOCK".into(),
        6 => format!("{base:020}-4096.aside"),
        7 => format!("{base:020}.segment.tmp"),
        8 => "checkpoint-1.tmp".into(),
        9 => "spare.tmp".into(),
        10 => format!("{base}.segment"),
        _ if base % 4 == 1 => "ORIGIN".into(),
        _ if base % 4 == 3 => "ORIGIN.tmp".into(),
        _ => "notes.txt".into(),
    }
}

/// Creates the files described by `data` and returns whether any checksum was recomputed. Such files may be
/// inconsistent with each other, in which case the log only guarantees termination.
pub fn populate(storage: &MemoryStorage, mut data: &[u8]) -> bool {
    let mut forged = false;
    while let Some((&[kind, base, mode, zero_kib, low, high], rest)) = data.split_first_chunk::<6>() {
        let len = usize::from(u16::from_le_bytes([low, high])).min(rest.len());
        let (content, rest) = rest.split_at(len);
        data = rest;
        let mut bytes = match kind % 12 {
            0 | 4 | 7 if mode & VERBATIM == 0 => pad_header(content),
            _ => content.to_vec(),
        };
        bytes.resize(bytes.len() + usize::from(zero_kib) * 1024, 0);
        if mode & RESEAL != 0 {
            forged = true;
            match kind % 12 {
                0 | 7 => forge::update_segment_checksums(&mut bytes),
                _ => forge::update_checksum(&mut bytes),
            }
        }
        crate::write_file(storage, &file_name(kind, base), &bytes);
    }
    forged
}

fn pad_header(content: &[u8]) -> Vec<u8> {
    let (header, frames) = content.split_at(HEADER_BYTES.min(content.len()));
    let mut bytes = header.to_vec();
    if !frames.is_empty() {
        bytes.resize(DATA_START, 0);
        bytes.extend_from_slice(frames);
    }
    bytes
}

/// The inverse of [`populate`]. Returns `None` if a file is too large or its name cannot be encoded.
pub fn encode(storage: &MemoryStorage, mode: u8) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    for (file, bytes) in crate::files(storage) {
        let base = file.get(..20).and_then(|digits| digits.parse::<u8>().ok()).unwrap_or(0);
        let kind = (0..12).find(|kind| file_name(*kind, base) == file)?;
        let used = crate::used_len(&bytes).next_multiple_of(8);
        // Only a segment's trailing zeros are unused. Those of other files are covered by their checksums.
        let used = bytes.get(..used).filter(|_| matches!(kind, 0 | 4 | 7)).unwrap_or(&bytes);
        let content = match kind {
            0 | 4 | 7 if used.len() > HEADER_BYTES => {
                [used.get(..HEADER_BYTES)?, used.get(DATA_START..).unwrap_or_default()].concat()
            }
            _ => used.to_vec(),
        };
        let zeros = bytes.len().saturating_sub(used.len().max(DATA_START)) / 1024;
        data.extend_from_slice(&[kind, base, mode, u8::try_from(zeros).unwrap_or(u8::MAX)]);
        data.extend_from_slice(&u16::try_from(content.len()).ok()?.to_le_bytes());
        data.extend_from_slice(&content);
    }
    Some(data)
}
