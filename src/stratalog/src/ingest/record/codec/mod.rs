//! The binary format of operation records.
//!
//! Numbers are little-endian and there is no padding. The encoding is canonical: every record has exactly one
//! representation, so decoding and re-encoding reproduces the input.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 1 | version: 1 (2 to 9 are reserved for future versions) |
//! | 1 | 1 | operation: 0 ADD, 1 UPDATE, 2 UPSERT, 3 DELETE, 4 BACKFILL_FN |
//! | 2 | 1 | encoding: 0 none, 1 FLOAT32, 2 INT32; not 0 if there is an embedding |
//! | 3 | 1 | flags: 1 embedding, 2 document, 4 uri, 8 metadata; the other bits are 0 |
//! | 4 | 4 | `i`: length of the id |
//! | 8 | 4 | `n`: dimensions of the embedding; 0 if absent |
//! | 12 | 4 | `d`: length of the document; 0 if absent |
//! | 16 | 4 | `u`: length of the uri; 0 if absent |
//! | 20 | 4 | `m`: length of the metadata; 0 if absent, otherwise at least 4 |
//! | 24 | 4 `n` | embedding: `f32` or `i32` |
//! | 24 + 4 `n` | `i` | id, UTF-8 |
//! | | `d` | document, UTF-8 |
//! | | `u` | uri, UTF-8 |
//! | | `m` | metadata |
//!
//! The fields fill the payload exactly. The embedding starts at a multiple of 8 bytes, so it is aligned
//! whenever the payload is, which is always the case in a log.
//!
//! Metadata consists of a `u32` count followed by the entries in insertion order:
//!
//! | size | field |
//! |---|---|
//! | 2 | `k`: length of the key |
//! | 1 | type of the value |
//! | `k` | key, UTF-8; unique within the record |
//! | | value |
//!
//! | type | value |
//! |---|---|
//! | 0 null | empty |
//! | 1 string | string |
//! | 2 int | `i64` |
//! | 3 float | `f64` |
//! | 4 bool | one byte, 0 or 1 |
//! | 5 list of strings | count `u32`, that many strings |
//! | 6 list of ints | count `u32`, that many `i64` |
//! | 7 list of floats | count `u32`, that many `f64` |
//! | 8 list of bools | count `u32`, that many bytes, 0 or 1 |
//! | 9 sparse vector | count `u32`, that many indices `u32` (strictly ascending), that many values `f32` |
//! | 10 sparse vector with tokens | same as type 9, then that many strings |
//!
//! A string is a `u32` length in bytes followed by UTF-8 data.

#![deny(clippy::indexing_slicing, clippy::arithmetic_side_effects)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::unreachable)]

mod decode;
mod encode;
mod metadata_view;
mod reader;

pub use decode::{EmbeddingView, RecordView};
pub(super) use encode::encode;
pub(crate) use encode::encoded_bytes;
pub use metadata_view::{MetadataView, ValueView};

pub use crate::error::{DecodeError, EncodeError};

/// The current format version, stored in the first byte of every encoded record.
pub const RECORD_VERSION: u8 = 1;
/// A larger first byte indicates foreign data, such as text, rather than a future version.
const MAX_RESERVED_VERSION: u8 = 9;
/// The maximum length of a record ID, in bytes.
pub const MAX_ID_BYTES: usize = 65_535;
/// The maximum length of a metadata key, in bytes.
pub const MAX_KEY_BYTES: usize = 65_535;
/// The maximum number of metadata entries in a record.
pub const MAX_METADATA_ENTRIES: usize = 65_536;
/// The maximum size of an encoded record (256 MiB). A log may impose a lower limit.
pub const MAX_PAYLOAD_BYTES: usize = 256 << 20;

const HEADER_BYTES: usize = 24;

mod flag {
    pub(super) const EMBEDDING: u8 = 1;
    pub(super) const DOCUMENT: u8 = 2;
    pub(super) const URI: u8 = 4;
    pub(super) const METADATA: u8 = 8;
    pub(super) const ALL: u8 = EMBEDDING | DOCUMENT | URI | METADATA;
}

mod tag {
    pub(super) const NULL: u8 = 0;
    pub(super) const STR: u8 = 1;
    pub(super) const INT: u8 = 2;
    pub(super) const FLOAT: u8 = 3;
    pub(super) const BOOL: u8 = 4;
    pub(super) const STR_LIST: u8 = 5;
    pub(super) const INT_LIST: u8 = 6;
    pub(super) const FLOAT_LIST: u8 = 7;
    pub(super) const BOOL_LIST: u8 = 8;
    pub(super) const SPARSE: u8 = 9;
    pub(super) const SPARSE_TOKENS: u8 = 10;
}
