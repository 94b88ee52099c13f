//! The texts that stand for dates and times.

use jiff::Timestamp;
use jiff::tz::Offset;

use super::value::Value;

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// A kind of time. Each becomes a text in the format of RFC 3339, without trailing zeros in its fraction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Time {
    /// A day, such as `2024-02-29`.
    Date,
    /// A time of day, such as `12:30:00.5`.
    OfDay,
    /// A day and a time without a zone, such as `2024-02-29T12:30:00`.
    Local,
    /// An instant, such as `2024-02-29T12:30:00Z`.
    Utc,
}

impl Time {
    /// The length of a day.
    pub const NANOS_PER_DAY: i128 = 86_400 * NANOS_PER_SECOND;

    /// Returns the time that is `nanos` after the start of 1970, or for a time of day after midnight.
    #[must_use]
    pub fn at(self, nanos: i128) -> Value {
        if self == Time::OfDay && !(0..Time::NANOS_PER_DAY).contains(&nanos) {
            return Value::Unsupported("a time of day that is not within a day".to_owned());
        }
        let seconds = i64::try_from(nanos / NANOS_PER_SECOND).ok();
        let fraction = (nanos % NANOS_PER_SECOND) as i32;
        let Some(instant) = seconds.and_then(|seconds| Timestamp::new(seconds, fraction).ok()) else {
            return Value::Unsupported("a time that is not between the years -9999 and 9999".to_owned());
        };
        let local = Offset::UTC.to_datetime(instant);
        Value::from(match self {
            Time::Date => local.date().to_string(),
            Time::OfDay => local.time().to_string(),
            Time::Local => local.to_string(),
            Time::Utc => instant.to_string(),
        })
    }
}
