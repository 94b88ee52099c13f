//! The `stratalog.ages` file, which records how long ago records were committed.
//!
//! ```text
//!   0  common header               56  zeros up to 64
//!  32  elapsed, us    i64          64  intervals, 40 bytes each:
//!  40  uptime, us     i64                last SeqId u64, start i64, end i64, clock offset i64, downtime i64
//!  48  time, unix us  i64
//! ```

use super::field::Field;
use super::{AGES_MAGIC, HeaderLogId, check_header, new_header, update_checksum};
use crate::ids::LogId;

const HEADER_BYTES: usize = 64;
const INTERVAL_BYTES: usize = 40;
pub(crate) const MAX_INTERVALS: usize = 256;
pub(crate) const MAX_AGES_BYTES: usize = HEADER_BYTES + MAX_INTERVALS * INTERVAL_BYTES;

type Elapsed = Field<i64, { HeaderLogId::END }>;
type Uptime = Field<i64, { Elapsed::END }>;
type UnixMicros = Field<i64, { Uptime::END }>;

type LastSeq = Field<u64, 0>;
type Start = Field<i64, { LastSeq::END }>;
type End = Field<i64, { Start::END }>;
type ClockOffset = Field<i64, { End::END }>;
type Downtime = Field<i64, { ClockOffset::END }>;

/// The contents of the file. All times are in microseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ages {
    /// The time that is known to have passed between the start of tracking and the latest clock readings.
    pub(crate) elapsed: i64,
    pub(crate) uptime: i64,
    pub(crate) unix_micros: i64,
    /// The entries are sorted by SeqId.
    pub(crate) intervals: Vec<Interval>,
}

/// The records after those of the previous interval were committed while `elapsed` was in `start..=end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Interval {
    pub(crate) last_seq: u64,
    pub(crate) start: i64,
    pub(crate) end: i64,
    /// The lowest difference between the system clock and `elapsed` that was observed.
    pub(crate) clock_offset: i64,
    /// The time since the previous interval that passed only according to the system clock, while the log was closed.
    pub(crate) downtime: i64,
}

impl Ages {
    pub(crate) fn encode(&self, log_id: LogId) -> Vec<u8> {
        let mut header = new_header::<HEADER_BYTES>(AGES_MAGIC, log_id);
        Elapsed::set(&mut header, self.elapsed);
        Uptime::set(&mut header, self.uptime);
        UnixMicros::set(&mut header, self.unix_micros);
        let mut bytes = header.to_vec();
        for interval in &self.intervals {
            let mut entry = [0; INTERVAL_BYTES];
            LastSeq::set(&mut entry, interval.last_seq);
            Start::set(&mut entry, interval.start);
            End::set(&mut entry, interval.end);
            ClockOffset::set(&mut entry, interval.clock_offset);
            Downtime::set(&mut entry, interval.downtime);
            bytes.extend_from_slice(&entry);
        }
        update_checksum(&mut bytes);
        bytes
    }

    /// Returns `None` if the file is invalid or belongs to another log.
    pub(crate) fn decode(bytes: &[u8], log_id: LogId) -> Option<Ages> {
        let (header, body) = check_header::<HEADER_BYTES>(bytes, AGES_MAGIC).ok()?;
        let (entries, []) = body.as_chunks::<INTERVAL_BYTES>() else { return None };
        let intervals = entries.iter().map(|entry| Interval {
            last_seq: LastSeq::get(entry),
            start: Start::get(entry),
            end: End::get(entry),
            clock_offset: ClockOffset::get(entry),
            downtime: Downtime::get(entry),
        });
        (HeaderLogId::get(header) == log_id).then(|| Ages {
            elapsed: Elapsed::get(header),
            uptime: Uptime::get(header),
            unix_micros: UnixMicros::get(header),
            intervals: intervals.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::assert_detects_corruption;
    use super::*;

    #[test]
    fn round_trips_and_detects_corruption() {
        let interval = Interval { last_seq: 9, start: -1, end: 2, clock_offset: -3, downtime: 8 };
        let ages = Ages { elapsed: 4, uptime: 5, unix_micros: 6, intervals: vec![interval; 2] };
        let id = LogId([7; 16]);
        let other = LogId([8; 16]);
        assert_eq!(Ages::decode(&ages.encode(id), other), None);
        assert_detects_corruption(&ages.encode(id), |bytes| Ages::decode(bytes, id).is_some());
        assert_eq!(Ages::decode(&ages.encode(id), id), Some(ages));
    }
}
