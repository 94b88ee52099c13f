//! Identifiers for records, streams, producers and logs.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;
use uuid::fmt::{Hyphenated, Simple};

/// The sequence number of a record across all streams of a log.
///
/// SeqIds increase in commit order and are never reused, even after a restore, so they are the positions from
/// which to resume. Each writer starts from the current time in microseconds, and a SeqId that the log has
/// skipped fails with [`Error::Diverged`](crate::Error::Diverged). To count records, use [`LogOffset`]s.
/// With the `serde` feature, both are serialized as integers.
///
/// As a bound, 0 means "before the first record". Like a log offset, it is displayed and parsed as a decimal number:
///
/// ```
/// assert_eq!(stratalog::SeqId(42).to_string().parse(), Ok(stratalog::SeqId(42)));
/// assert!("-1".parse::<stratalog::LogOffset>().is_err());
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct SeqId(pub u64);

impl SeqId {
    /// The largest SeqId: `i64::MAX`, which is representable in languages without unsigned integers.
    pub const MAX: SeqId = SeqId(i64::MAX as u64);
}

/// The number of a record within its stream.
///
/// Log offsets start at 1, are consecutive in commit order, and survive purges. A log that has lost its last
/// records assigns their offsets again, so save a [`SeqId`] in order to resume.
///
/// As a bound, 0 means "before the first record".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct LogOffset(pub u64);

impl LogOffset {
    /// The largest log offset: `i64::MAX - 1`, so that its successor also fits in an `i64`.
    pub const MAX: LogOffset = LogOffset(i64::MAX as u64 - 1);

    /// The largest value that a stream or log may skip ahead to: 2^62. The upper
    /// half of the range is reserved for appends.
    pub const MAX_START: LogOffset = LogOffset(1 << 62);
}

macro_rules! impl_sequence_number {
    ($name:ident) => {
        impl $name {
            /// Returns the next value, saturating at `u64::MAX`.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }

            /// Returns the previous value, saturating at 0.
            #[must_use]
            pub const fn previous(self) -> Self {
                Self(self.0.saturating_sub(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }
    };
}

impl_sequence_number!(SeqId);
impl_sequence_number!(LogOffset);

/// The randomly generated ID of a log, displayed as 32 hexadecimal digits.
///
/// The ID is stored in each file header, so it survives copying the files but not recreating the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogId(pub(crate) [u8; 16]);

/// The 16-byte ID of a stream, displayed and parsed as a UUID.
///
/// # Examples
///
/// ```
/// use stratalog::StreamId;
/// let id: StreamId = "7f000001-0000-4000-8000-00000000002a".parse().unwrap();
/// assert_eq!(id.to_string(), "7f000001-0000-4000-8000-00000000002a");
/// assert_eq!(id, StreamId::from_u128(0x7f000001_0000_4000_8000_00000000002a));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct StreamId(pub(crate) [u8; 16]);

impl StreamId {
    /// The ID stored in frames and control records that do not refer to a stream.
    pub(crate) const NIL: StreamId = StreamId::from_u128(0);
    /// The ID that sorts after all others.
    pub(crate) const MAX: StreamId = StreamId::from_u128(u128::MAX);

    /// The reserved stream that holds the *log-wide cursors*, which
    /// [`subscribe_all`](crate::ingest::Ingest::subscribe_all) creates. It is not a collection.
    ///
    /// Every stream that has no cursor of the same name counts a log-wide cursor as one at its purge point.
    pub const ALL: StreamId = StreamId::from_u128(0xa11c_011e_c710_4a11_8a11_5f3b_9d27_e640);

    /// The first half of the ID of each reserved stream that holds a consumer's lease.
    const LEASE_PREFIX: [u8; 8] = 0xa11c_011e_1ea5_8e00_u64.to_be_bytes();

    /// Returns the reserved stream that holds the lease of the log-wide cursor `name`.
    #[doc(hidden)]
    #[must_use]
    pub fn lease_of(name: &str) -> Self {
        let mut id = Self::named(name);
        id.0[..8].copy_from_slice(&Self::LEASE_PREFIX);
        id
    }

    /// Returns whether this is such a stream, whose cursor listings omit.
    #[doc(hidden)]
    #[must_use]
    pub fn is_lease(self) -> bool {
        self.0.starts_with(&Self::LEASE_PREFIX)
    }

    /// Derives a stream ID from a name. The result is the same in every log.
    ///
    /// Unlike a conversion to [`StreamName`], this hashes every string, even a UUID. The result is a version 5
    /// UUID (RFC 9562) in the namespace `6f1d2c1b-8f0e-5c57-9a53-1e7a7c0db1a6`.
    /// A [handle](crate::Log::stream) that was created from a name stores it for reverse lookups.
    ///
    /// # Examples
    ///
    /// ```
    /// use stratalog::StreamId;
    /// assert_eq!(StreamId::named("debian").to_string(), "b7b02e18-91b9-5a1a-b756-3498f003aa7a");
    /// ```
    #[must_use]
    pub fn named(name: &str) -> Self {
        let namespace = Uuid::from_u128(0x6f1d_2c1b_8f0e_5c57_9a53_1e7a_7c0d_b1a6);
        Self(Uuid::new_v5(&namespace, name.as_bytes()).into_bytes())
    }

    /// Returns whether this ID may have been [derived from a name](Self::named).
    pub(crate) fn may_be_named(self) -> bool {
        Uuid::from_bytes(self.0).get_version_num() == 5
    }

    /// Returns the ID that sorts directly after this one, if there is one.
    pub(crate) fn successor(self) -> Option<Self> {
        u128::from_be_bytes(self.0).checked_add(1).map(StreamId::from_u128)
    }
}

/// A stream or collection as the caller identified it: by name or by ID.
///
/// Convert from a string, a [`Uuid`] or a [`StreamId`]. A string that is a hyphenated UUID means that ID, and any
/// other string is a name, including a hash of 32 hexadecimal digits. A name is displayed in quotes, and an ID
/// without them.
///
/// A string is *refused* if it spells a UUID of version 5, or one that the log reserves. Anyone can
/// [derive](StreamId::named) such an ID from a name, so one tenant could otherwise choose a name that means another. Every call
/// that can fail then returns [`Error::Invalid`](crate::Error::Invalid), and the others find no such stream. To use the ID, parse it.
///
/// ```
/// use stratalog::{Log, StreamId, StreamName, Uuid};
///
/// let id = Uuid::new_v4();
/// assert_eq!(StreamName::from(id.to_string()), StreamName::from(id));
/// assert_eq!(StreamName::from("packages").name(), Some("packages"));
///
/// # let dir = tempfile::tempdir()?;
/// # let log = Log::open(dir.path())?;
/// let text = StreamId::named("packages").to_string();
/// assert!(log.stream(&text).read(..).is_err());
/// assert!(log.stream(text.parse::<StreamId>()?).read(..).is_ok());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamName {
    id: StreamId,
    /// A thin pointer keeps errors, and with them every `Result`, small.
    name: Option<Arc<Name>>,
}

#[derive(Debug, PartialEq, Eq)]
struct Name {
    text: String,
    is_refused: bool,
}

impl StreamName {
    fn hashed(text: String, is_refused: bool) -> Self {
        StreamName { id: StreamId::named(&text), name: Some(Arc::new(Name { text, is_refused })) }
    }

    /// Takes a string as a name, even if it is a UUID.
    #[doc(hidden)]
    #[must_use]
    pub fn verbatim(name: String) -> Self {
        StreamName::hashed(name, false)
    }

    /// Identifies a stream by the name that the log has stored for it, if any.
    #[doc(hidden)]
    #[must_use]
    pub fn stored(id: StreamId, name: Option<String>) -> Self {
        name.map(StreamName::verbatim).filter(|name| name.id == id).unwrap_or(id.into())
    }

    /// Returns the ID that a string spells, if it is a hyphenated UUID.
    #[doc(hidden)]
    #[must_use]
    pub fn spelled_id(text: &str) -> Option<StreamId> {
        Uuid::try_parse(text).ok().filter(|_| text.len() == Hyphenated::LENGTH).map(StreamId::from)
    }

    #[inline]
    pub(crate) fn is_refused(&self) -> bool {
        self.name.as_ref().is_some_and(|name| name.is_refused)
    }

    /// Returns the ID of the stream.
    #[inline]
    #[must_use]
    pub fn id(&self) -> StreamId {
        self.id
    }

    /// Returns the name, or `None` if the stream was identified by its ID.
    #[inline]
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref().map(|name| name.text.as_str())
    }

    /// Puts the name into a message from the engine or a server, which know only the ID.
    pub(crate) fn replace_id_in(&self, message: &mut String) {
        *message = message.replace(&self.id.to_string(), &self.to_string());
    }
}

impl fmt::Display for StreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => write!(f, "{name:?}"),
            None => self.id.fmt(f),
        }
    }
}

impl From<StreamId> for StreamName {
    #[inline]
    fn from(id: StreamId) -> Self {
        StreamName { id, name: None }
    }
}

impl From<&StreamId> for StreamName {
    fn from(id: &StreamId) -> Self {
        (*id).into()
    }
}

impl From<Uuid> for StreamName {
    fn from(id: Uuid) -> Self {
        StreamId::from(id).into()
    }
}

impl From<&Uuid> for StreamName {
    fn from(id: &Uuid) -> Self {
        (*id).into()
    }
}

impl From<String> for StreamName {
    fn from(name: String) -> Self {
        match StreamName::spelled_id(&name) {
            Some(id) if id.may_be_named() || id.is_lease() || id == StreamId::ALL => {
                StreamName::hashed(name, true)
            }
            Some(id) => id.into(),
            None => StreamName::verbatim(name),
        }
    }
}

impl From<&String> for StreamName {
    fn from(name: &String) -> Self {
        name.clone().into()
    }
}

impl From<&str> for StreamName {
    fn from(name: &str) -> Self {
        name.to_owned().into()
    }
}

impl From<&StreamName> for StreamName {
    fn from(name: &StreamName) -> Self {
        name.clone()
    }
}

/// The 16-byte ID of an idempotent producer, displayed and parsed as a UUID.
///
/// The application chooses the ID. See [`Batch::producer`](crate::Batch::producer).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ProducerId(pub(crate) [u8; 16]);

impl ProducerId {
    /// A temporary ID is a version 8 UUID with this prefix, followed by its time to live in minutes.
    const TEMPORARY: u128 = 0x9d5c_7e31_0000_8000 << 64;
    const TEMPORARY_MASK: u128 = 0xffff_ffff_0000_ff00 << 64;

    /// Generates a random ID. Store it in order to resume the producer after a restart.
    ///
    /// The log remembers the ID for good. For one that you do not store, use [`temporary`](Self::temporary).
    ///
    /// ```
    /// # use stratalog::ProducerId;
    /// assert_ne!(ProducerId::random(), ProducerId::random());
    /// ```
    #[must_use]
    pub fn random() -> Self {
        Self(Uuid::new_v4().into_bytes())
    }

    /// Generates a random ID for a producer that never retries a batch after `time_to_live`.
    ///
    /// The duration is rounded up to whole minutes, of which there can be 65,535, and is stored in the ID.
    /// The log service forgets the producer once it has been idle for that long.
    #[must_use]
    pub fn temporary(time_to_live: Duration) -> Self {
        let minutes = time_to_live.as_millis().div_ceil(60_000).min(u16::MAX.into());
        Self::from_u128(Self::TEMPORARY | (minutes << 80) | (Uuid::new_v4().as_u128() & ((1 << 72) - 1)))
    }

    /// Returns the time to live of a [temporary](Self::temporary) ID, or `None` for any other ID.
    #[must_use]
    pub fn time_to_live(&self) -> Option<Duration> {
        let bits = u128::from_be_bytes(self.0);
        let minutes = (bits >> 80) as u16;
        (bits & Self::TEMPORARY_MASK == Self::TEMPORARY).then(|| Duration::from_mins(minutes.into()))
    }
}

macro_rules! impl_uuid {
    ($name:ident, $format:ident) => {
        impl $name {
            /// Creates an ID from its bytes, in display order.
            #[must_use]
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }

            /// Creates an ID from the big-endian representation of `value`.
            #[must_use]
            pub const fn from_u128(value: u128) -> Self {
                Self(value.to_be_bytes())
            }

            /// Returns the bytes of the ID, in display order.
            #[must_use]
            pub const fn as_bytes(&self) -> &[u8; 16] {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                $format::from_uuid(Uuid::from_bytes(self.0)).fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }

        #[cfg(feature = "serde")]
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        #[cfg(feature = "serde")]
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }

        impl From<Uuid> for $name {
            fn from(id: Uuid) -> Self {
                Self(id.into_bytes())
            }
        }

        impl From<$name> for Uuid {
            fn from(id: $name) -> Self {
                Uuid::from_bytes(id.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                parse_uuid(text).map(|uuid| Self(uuid.into_bytes()))
            }
        }
    };
}

impl_uuid!(LogId, Simple);
impl_uuid!(StreamId, Hyphenated);
impl_uuid!(ProducerId, Hyphenated);

/// The error returned when an ID is parsed from a string that is not a UUID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid ID {input:?}: expected a UUID (32 hexadecimal digits, dashes optional)")]
pub struct ParseIdError {
    input: String,
}

fn parse_uuid(text: &str) -> Result<Uuid, ParseIdError> {
    // The length excludes the braced and URN forms.
    let uuid = Uuid::try_parse(text).ok().filter(|_| text.len() <= Hyphenated::LENGTH);
    uuid.ok_or_else(|| ParseIdError { input: text.chars().take(64).collect() })
}
