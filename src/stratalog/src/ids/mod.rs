//! The numbers and names a log gives out.

mod sha1;

use std::fmt;
use std::str::FromStr;

/// A record's place in the whole log: ascending from 1, in commit order. A SeqId is never reused once its
/// record is acknowledged. Each move of a cursor, purge, deletion and freed segment takes a SeqId too, at any
/// moment, and readers skip those: two records of a stream, or of the log, need not be neighbors.
///
/// 0 means "before the first record" wherever a bound is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SeqId(pub u64);

/// A record's place in its own stream: dense from 1, in commit order. A log_offset is never reused once its
/// record is acknowledged.
///
/// 0 means "before the first record" wherever a bound is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogOffset(pub u64);

impl SeqId {
    /// The largest number a record can have: `i64::MAX`, so that every client language can hold it.
    pub const MAX: SeqId = SeqId(i64::MAX as u64);

    /// The number after this one.
    #[must_use]
    pub const fn next(self) -> SeqId {
        SeqId(self.0.saturating_add(1))
    }

    /// The number before this one; 0 stays 0.
    #[must_use]
    pub const fn previous(self) -> SeqId {
        SeqId(self.0.saturating_sub(1))
    }
}

impl LogOffset {
    /// The largest number a record can have: `i64::MAX - 1`, so that every client language can hold the next one, too.
    pub const MAX: LogOffset = LogOffset(i64::MAX as u64 - 1);

    /// The highest number that a stream or a log may skip ahead to: 2^62. Numbers are never reused, so the upper half of
    /// the range is reserved for appends.
    pub const MAX_START: LogOffset = LogOffset(1 << 62);

    /// The number after this one.
    #[must_use]
    pub const fn next(self) -> LogOffset {
        LogOffset(self.0.saturating_add(1))
    }

    /// The number before this one; 0 stays 0.
    #[must_use]
    pub const fn previous(self) -> LogOffset {
        LogOffset(self.0.saturating_sub(1))
    }
}

impl fmt::Display for SeqId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for LogOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The random id of a log, which every file of it carries. A log that is made again has another one; a copy
/// of a log has the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogId(pub(crate) [u8; 16]);

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LogId({self})")
    }
}

/// The name of a stream: 16 bytes, shown and parsed as a UUID.
///
/// ```
/// use stratalog::StreamId;
/// let id: StreamId = "7f000001-0000-4000-8000-00000000002a".parse().unwrap();
/// assert_eq!(id.to_string(), "7f000001-0000-4000-8000-00000000002a");
/// assert_eq!(id, StreamId::from_u128(0x7f000001_0000_4000_8000_00000000002a));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct StreamId([u8; 16]);

impl StreamId {
    /// The stream whose cursors are the names of the others: the namespace of the ids that are made from names.
    pub(crate) const NAMES: StreamId = StreamId::from_u128(0x6f1d_2c1b_8f0e_5c57_9a53_1e7a_7c0d_b1a6);

    /// The stream of a name, the same in every log: a UUID is that id, and any other name becomes a UUID of
    /// version 5 in the namespace `6f1d2c1b-8f0e-5c57-9a53-1e7a7c0db1a6`. See
    /// [`Log::name_stream`](crate::Log::name_stream) for the way back.
    ///
    /// ```
    /// use stratalog::StreamId;
    /// assert_eq!(StreamId::named("debian").to_string(), "b7b02e18-91b9-5a1a-b756-3498f003aa7a");
    /// ```
    #[must_use]
    pub fn named(name: &str) -> Self {
        name.parse().unwrap_or_else(|_| {
            let [head @ .., _, _, _, _] = sha1::hash(&[&Self::NAMES.0, name.as_bytes()].concat());
            let mut id = u128::from_be_bytes(head);
            for (shift, bits, value) in [(76, 4, 5), (62, 2, 0b10)] {
                id = id & !(((1 << bits) - 1) << shift) | value << shift;
            }
            StreamId::from_u128(id)
        })
    }

    /// A stream id from its bytes in the order they are shown.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        StreamId(bytes)
    }

    /// A stream id from a number, most significant byte first.
    #[must_use]
    pub const fn from_u128(value: u128) -> Self {
        StreamId(value.to_be_bytes())
    }

    /// The bytes in the order they are shown.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, byte) in self.0.iter().enumerate() {
            if matches!(i, 4 | 6 | 8 | 10) {
                f.write_str("-")?;
            }
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StreamId({self})")
    }
}

/// The name of a producer, of its own choice: 16 bytes, shown and parsed as a UUID. See
/// [`AppendOptions::producer`](crate::AppendOptions::producer).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ProducerId([u8; 16]);

impl ProducerId {
    /// A producer id from its bytes in the order they are shown.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        ProducerId(bytes)
    }

    /// A producer id from a number, most significant byte first.
    #[must_use]
    pub const fn from_u128(value: u128) -> Self {
        ProducerId(value.to_be_bytes())
    }

    /// The bytes in the order they are shown.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for ProducerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        StreamId(self.0).fmt(f)
    }
}

impl fmt::Debug for ProducerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProducerId({self})")
    }
}

impl FromStr for ProducerId {
    type Err = ParseStreamIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse::<StreamId>().map(|id| ProducerId(id.0))
    }
}

/// The text for the id of a stream or a producer is not a UUID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParseStreamIdError {
    found: String,
}

impl fmt::Display for ParseStreamIdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "expected a UUID (32 hexadecimal digits, dashes optional), found {:?}", self.found)
    }
}

impl std::error::Error for ParseStreamIdError {}

impl FromStr for StreamId {
    type Err = ParseStreamIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let refuse = || ParseStreamIdError { found: text.chars().take(64).collect() };
        let dashes_ok = match text.len() {
            32 => !text.contains('-'),
            36 => text.bytes().enumerate().all(|(i, b)| (b == b'-') == matches!(i, 8 | 13 | 18 | 23)),
            _ => false,
        };
        let digits: String = text.chars().filter(|c| *c != '-').collect();
        if !dashes_ok || digits.len() != 32 || !digits.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(refuse());
        }
        u128::from_str_radix(&digits, 16).map(StreamId::from_u128).map_err(|_| refuse())
    }
}
