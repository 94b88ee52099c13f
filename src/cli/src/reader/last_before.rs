//! Finds the last records before a time.

use stratalog::ingest::Ingest;
use stratalog::{Error, Record, StreamName};

use super::{RecordReader, Start, is_same_gap};
use crate::error::CliError;

/// The search first looks back this many microseconds.
const FIRST_SPAN: i64 = 1_000_000;
const SPAN_FACTOR: i64 = 8;

/// Returns where the last `count` records before the time `until` start, as a position and a number of records to omit there.
pub(crate) fn last_before(
    log: &Ingest,
    stream: Option<&StreamName>,
    count: u64,
    until: i64,
) -> Result<(Start, u64), CliError> {
    // Whether a crashed writer's hidden records are an error is for the caller's reader to decide.
    let open = |time| {
        RecordReader::open(log, stream, Start::Time(time), None)
            .map(|reader| RecordReader { follows: true, ..reader })
    };
    if next_readable(&mut open(until)?)?.is_none() {
        return Ok((Start::Last(count), 0));
    }
    let mut span = FIRST_SPAN;
    loop {
        let since = until.saturating_sub(span).max(0);
        let (mut reader, mut found) = (open(since)?, 0_u64);
        while next_readable(&mut reader)?.is_some_and(|record| record.unix_micros < until) {
            found += 1;
        }
        if found >= count || since == 0 {
            return Ok((Start::Time(since), found.saturating_sub(count)));
        }
        span = span.saturating_mul(SPAN_FACTOR);
    }
}

/// Passes the records that are missing, which are reported when the others are printed.
fn next_readable(reader: &mut RecordReader) -> Result<Option<Record>, CliError> {
    let mut last_gap = None;
    loop {
        match reader.next_record() {
            Err(error) if last_gap.as_ref().is_some_and(|last| is_same_gap(last, &error)) => {
                return Err(error.into());
            }
            Err(error @ (Error::Purged { .. } | Error::Deleted { .. } | Error::Gone { .. })) => {
                last_gap = Some(error)
            }
            result => return Ok(result?),
        }
    }
}
