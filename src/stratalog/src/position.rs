//! Argument types that let a caller name a stream, a record or a range in more than one way.

use std::ops::{Bound, Range, RangeBounds, RangeFrom, RangeFull, RangeInclusive, RangeTo, RangeToInclusive};

use crate::ids::{LogOffset, SeqId, StreamId};

/// A stream or collection, identified by its name or by its [`StreamId`]. Convert from either.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamName {
    pub(crate) id: StreamId,
    pub(crate) name: Option<Box<str>>,
}

impl From<StreamId> for StreamName {
    #[inline]
    fn from(id: StreamId) -> Self {
        StreamName { id, name: None }
    }
}

impl From<String> for StreamName {
    fn from(name: String) -> Self {
        match name.parse::<StreamId>() {
            Ok(id) => id.into(),
            Err(_) => StreamName { id: StreamId::named(&name), name: Some(name.into()) },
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

/// A position in a stream. Convert from a [`LogOffset`] or a [`SeqId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Position {
    /// The record at this log offset, or the start of the stream if it is 0.
    LogOffset(LogOffset),
    /// This SeqId, which does not have to belong to a record of the stream.
    SeqId(SeqId),
}

impl From<LogOffset> for Position {
    #[inline]
    fn from(log_offset: LogOffset) -> Self {
        Position::LogOffset(log_offset)
    }
}

impl From<SeqId> for Position {
    #[inline]
    fn from(seq_id: SeqId) -> Self {
        Position::SeqId(seq_id)
    }
}

/// The part of a stream to read. Convert from `..` or from any range of [`LogOffset`]s or [`SeqId`]s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadRange {
    /// The start and end of a range of log offsets.
    LogOffsets(Bound<LogOffset>, Bound<LogOffset>),
    /// The start and end of a range of SeqIds.
    SeqIds(Bound<SeqId>, Bound<SeqId>),
}

impl From<RangeFull> for ReadRange {
    fn from(_: RangeFull) -> Self {
        ReadRange::LogOffsets(Bound::Unbounded, Bound::Unbounded)
    }
}

macro_rules! impl_from_ranges {
    ($variant:ident, $bound:ty) => {
        impl_from_ranges!($variant: Range<$bound>, RangeFrom<$bound>, RangeInclusive<$bound>, RangeTo<$bound>);
        impl_from_ranges!($variant: RangeToInclusive<$bound>, (Bound<$bound>, Bound<$bound>));
    };
    ($variant:ident: $($range:ty),+) => {
        $(impl From<$range> for ReadRange {
            #[inline]
            fn from(range: $range) -> Self {
                ReadRange::$variant(range.start_bound().cloned(), range.end_bound().cloned())
            }
        })+
    };
}

impl_from_ranges!(LogOffsets, LogOffset);
impl_from_ranges!(SeqIds, SeqId);
