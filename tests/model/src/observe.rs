//! What a log shows, by every way of reading it.

use std::collections::BTreeSet;

use stratalog::{Error, Log, LogOffset, Record};

use crate::payload::Coding;
use crate::program::STREAMS;
use crate::state::{Rec, State, Stream, cursor_name, stream_id};
use crate::violation::Broken;

/// Why there is nothing to compare.
#[derive(Debug)]
pub(crate) enum Unseen {
    /// The log or the disk said no.
    Error(Error),
    /// What was seen contradicts itself.
    Broken(Broken),
}

impl From<Error> for Unseen {
    fn from(error: Error) -> Self {
        Unseen::Error(error)
    }
}

/// The stream of a record, and which record it is; one of no stream of ours is one that nobody submitted.
pub(crate) fn identify(coding: Coding, record: &Record) -> Result<(u64, Rec), Broken> {
    let id = coding.read(&record.payload);
    let stream = (0..STREAMS).find(|n| stream_id(*n) == record.stream);
    match (id, stream) {
        (Some(id), Some(stream)) => Ok((stream, Rec { id, seq: Some(record.seq_id.0) })),
        _ => Err(Broken::new(
            "P2",
            "records that were submitted",
            format!(
                "{} bytes at SeqId {} of stream {}: {:?}",
                record.payload.len(),
                record.seq_id,
                record.stream,
                record.payload.get(..16)
            ),
        )),
    }
}

/// All of it. `twice`: read by SeqId as well, which must give the same.
pub(crate) fn observe(log: &Log, coding: Coding, twice: bool) -> Result<State, Unseen> {
    let mut seen = State { last_seq: log.committed().0, ..State::default() };
    let mut whole = Vec::new();
    let mut by_stream = Vec::new();
    for n in 0..STREAMS {
        let id = stream_id(n);
        let newest = log.stream(id)?.map_or(0, |stats| stats.last_log_offset.0);
        let purged = log.purge_point(id).map_or(0, |point| point.log_offset.0);
        let mut stream = Stream { records: vec![None; newest as usize], purged, inherited: 0 };
        let mut times_of = Vec::new();
        let mut due = purged + 1;
        for record in log.stream_reader(id, ..)? {
            let record = record?;
            let (of, rec) = identify(coding, &record).map_err(Unseen::Broken)?;
            let place = stream.records.get_mut(record.log_offset.0.wrapping_sub(1) as usize);
            match place.filter(|_| of == n && record.log_offset == LogOffset(due)) {
                Some(place) => *place = Some(rec),
                None => {
                    return Err(Unseen::Broken(Broken::new(
                        "P3",
                        format!("log_offset {due} of stream {n}, up to {newest}"),
                        format!("log_offset {} of stream {of}", record.log_offset),
                    )));
                }
            }
            due += 1;
            whole.push((rec.seq, n, record.log_offset.0));
            times_of.push((record.unix_micros, record.log_offset.0));
        }
        by_stream.push(times_of);
        if due != newest.max(purged) + 1 {
            return Err(Unseen::Broken(Broken::new(
                "P3",
                format!("records of stream {n} up to log_offset {newest}"),
                format!("records up to {}", due - 1),
            )));
        }
        if twice {
            let by_seq = log.stream_reader_by_seq_id(id, ..)?.collect::<Result<Vec<_>, _>>()?;
            let expected: Vec<_> = stream.visible().filter_map(|(_, rec)| rec.seq).collect();
            let found: Vec<_> = by_seq.iter().map(|record| record.seq_id.0).collect();
            same("P3", "what a stream has by SeqId and by log_offset", &expected, &found)?;
        }
        seen.streams[n as usize] = stream;
    }
    whole.sort_unstable();
    let mut times = Vec::new();
    if twice {
        let mut with_forks = Vec::new();
        for record in log.reader(..)?.with_forks() {
            let record = record?;
            let (of, rec) = identify(coding, &record).map_err(Unseen::Broken)?;
            with_forks.push((rec.seq, of, record.log_offset.0));
            times.push((record.unix_micros, rec.seq));
        }
        with_forks.sort_unstable();
        same("P3", "reading with forks returns every record of every stream", &whole, &with_forks)?;
    }
    let mut found = Vec::new();
    let mut clock = i64::MIN;
    for record in log.reader(..)? {
        let record = record?;
        let (of, rec) = identify(coding, &record).map_err(Unseen::Broken)?;
        found.push((rec.seq, of, record.log_offset.0));
        if record.unix_micros < clock {
            let found = format!("{} after {clock} at SeqId {}", record.unix_micros, record.seq_id);
            return Err(Unseen::Broken(Broken::new("P3", "timestamps that never decrease", found)));
        }
        clock = record.unix_micros;
    }
    // The log as a whole shows a record in the stream to which it was appended. A fork has some from before.
    let shown: BTreeSet<_> = found.iter().copied().collect();
    for (_, of, offset) in whole.iter().filter(|record| !shown.contains(record)) {
        let inherited = &mut seen.streams[*of as usize].inherited;
        *inherited = offset.max(inherited).to_owned();
    }
    whole.retain(|(_, of, offset)| *offset > seen.streams[*of as usize].inherited);
    same("P3", "the whole log is what its streams are, in order", &whole, &found)?;
    if twice {
        find_by_time(log, &seen, &times, &by_stream)?;
    }
    for cursor in log.cursors() {
        let stream = (0..STREAMS).find(|n| stream_id(*n) == cursor.stream).unwrap_or(STREAMS);
        let name = (0..3).find(|name| cursor_name(*name) == cursor.name).unwrap_or(3);
        seen.cursors.insert((stream, name), cursor.log_offset.0);
    }
    Ok(seen)
}

/// Records are found by the time of their append: here the first, the middle and the last one, and none.
fn find_by_time(
    log: &Log,
    seen: &State,
    records: &[(i64, Option<u64>)],
    by_stream: &[Vec<(i64, u64)>],
) -> Result<(), Unseen> {
    let (Some(first), Some(last)) = (records.first(), records.last()) else { return Ok(()) };
    for time in [first.0, records[records.len() / 2].0, last.0, last.0 + 1] {
        let since = &records[records.partition_point(|(at, ..)| *at < time)..];
        let found = log.first_seq_id_since(time)?.0;
        // Control records may have been written since.
        let due = since.first().and_then(|(_, seq)| *seq).unwrap_or(found.max(seen.last_seq + 1));
        same("P5", "the first SeqId since an instant", &[due], &[found])?;
        for (n, held) in (0..STREAMS).zip(by_stream) {
            let first = held.iter().find(|(at, _)| *at >= time).map(|(_, offset)| *offset);
            let due = first.unwrap_or(seen.stream(n).newest() + 1);
            let found = log.first_log_offset_since(stream_id(n), time)?.0;
            same("P5", "a stream's first log_offset since an instant", &[due], &[found])?;
        }
    }
    Ok(())
}

fn same<T: PartialEq + std::fmt::Debug>(
    promise: &'static str,
    what: &str,
    expected: &[T],
    found: &[T],
) -> Result<(), Unseen> {
    if expected == found {
        return Ok(());
    }
    let at = expected.iter().zip(found).take_while(|(a, b)| a == b).count();
    let expected = format!("{what}; at {at} of {}: {:?}", expected.len(), expected.get(at));
    let found = format!("at {at} of {}: {:?}", found.len(), found.get(at));
    Err(Unseen::Broken(Broken::new(promise, expected, found)))
}
