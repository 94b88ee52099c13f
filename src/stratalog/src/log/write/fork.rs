//! A stream that begins with the records of another one.
//!
//! One frame says all of it: what the new stream has of the other one, from where on, and where its cursors stand. So
//! a crash leaves the whole fork or none. No record is copied: see [`Forks`](crate::log::metadata::control_state::Forks).

use crate::error::{Error, Resource, Result};
use crate::format::control::{Control, Fork, Point};
use crate::ids::{LogOffset, StreamId};
use crate::log::Log;
use crate::log::inner::LogInner;
use crate::log::metadata::cursors::check_cursor_count;
use crate::log::write::staging::FrameStamp;

/// All of them are written in one frame.
pub(super) const MAX_CURSORS_PER_FRAME: usize = 65_536;

/// A fork of a fork of a fork has records in as many streams' frames, and names each of them.
const MAX_PARTS: usize = 1_000;

/// Implements [`Log::fork`].
pub(crate) fn fork(log: &Log, source: StreamId, target: StreamId, from: LogOffset) -> Result<LogOffset> {
    let inner = log.inner();
    inner.appender.check_running()?;
    let metadata = &inner.metadata;
    let _excluded = (metadata.lock_cursors_shared(), metadata.lock_purges());
    let exists = |known: bool| if known { Err(Error::StreamExists { stream: target }) } else { Ok(()) };
    let state = metadata.read();
    let is_reserved = source == target || [source, target].contains(&StreamId::NAMES);
    exists(is_reserved || state.contains_stream(&target))?;
    drop(state);
    let after = fork_start(log, source, from)?;
    let controls = fork_records(log, source, target, after)?;
    let last = commit_fork(inner, source, target, controls)?;
    inner.appender.lock().sequencer.streams.mark_dirty(&target);
    Ok(last)
}

/// The last record of a stream that is purged, or that comes before `from`.
fn fork_start(log: &Log, stream: StreamId, from: LogOffset) -> Result<Point> {
    let purged = log.inner().metadata.purge_point(stream);
    let last = from.previous();
    if last.0 <= purged.log_offset {
        return Ok(purged);
    }
    if let Some((seq, log_offset)) = log.stream_reader(stream, last..=last)?.peek_position()? {
        return Ok(Point { seq, log_offset });
    }
    let due = log.stream(stream)?.map_or(LogOffset(1), |known| known.last_log_offset.next());
    Err(Error::out_of_range("from", format_args!("a log_offset up to {due}, which is due"), from))
}

/// What the target has of others than its source, what it is purged of, and its cursors.
fn fork_records(log: &Log, source: StreamId, target: StreamId, after: Point) -> Result<Vec<Control>> {
    let metadata = &log.inner().metadata;
    check_cursor_count(metadata)?;
    let state = metadata.read();
    let count = state.stream_cursors(&source).count();
    if count > MAX_CURSORS_PER_FRAME {
        let (size, limit) = (count as u64, MAX_CURSORS_PER_FRAME as u64);
        return Err(Error::Limit { resource: Resource::StreamCursors, size, limit });
    }
    let parts = state.forks().parts(&source);
    if parts.len() >= MAX_PARTS {
        let (size, limit) = (parts.len() as u64 + 1, MAX_PARTS as u64);
        return Err(Error::Limit { resource: Resource::ForkDepth, size, limit });
    }
    let stream = target;
    let parts = parts.iter().map(|part| Fork { stream, source: part.stream, upto: part.upto });
    let purged = state.purge_point(&source).unwrap_or_default();
    let purge = (after.log_offset > 0).then_some(Control::Purge { stream, upto: after });
    let cursors = state.stream_cursors(&source).map(|(name, at)| {
        // One that retention passed still says so: its consumer lost records.
        let to = if at < purged { at } else { at.max(after) };
        Control::Advance { stream, name: name.to_owned(), to }
    });
    Ok(parts.map(Control::Fork).chain(purge).chain(cursors).collect())
}

/// Writes a fork, and blocks until it is committed. Returns the last log_offset of both.
fn commit_fork(
    log: &LogInner,
    source: StreamId,
    target: StreamId,
    controls: Vec<Control>,
) -> Result<LogOffset> {
    let mut state = log.appender.lock_running()?;
    if state.target.volume_full {
        // A fork adds data, so it may not use the reserve.
        drop(state);
        state = log.appender.resume_appends(log, 0)?;
    }
    let stamp = FrameStamp::now(log);
    let staged = state.stage_fork(source, target, controls, stamp, || log.storage().random() as u32)?;
    let Some((last, ticket)) = staged else { return Ok(LogOffset(0)) };
    log.appender.request_witness(&mut state);
    log.appender.commit(log, &ticket, state).map(|()| last)
}
