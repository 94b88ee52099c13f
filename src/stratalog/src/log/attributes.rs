//! Changing the attributes and names of streams.

use crate::error::Result;
use crate::ids::StreamId;
use crate::log::inner::LogInner;
use crate::log::maintenance::reclaim;
use crate::log::metadata::attributes::{NAME_KEY, check_attribute, check_stream_name};

/// Durably sets an attribute of each of `streams`, or removes it if `value` is `None`.
pub(crate) fn set(log: &LogInner, streams: &[StreamId], key: &str, value: Option<&[u8]>) -> Result<()> {
    check_attribute(key, value)?;
    log.appender.check_running()?;
    // Concurrent calls must not add more keys than a stream may have.
    let guard = log.metadata.lock_purges();
    commit(log, streams, key, value)?;
    drop(guard);
    reclaim::reclaim_control_segments(log);
    // Even an unchanged value may have been committed by another call that has yet to sync it.
    log.appender.sync_all()
}

/// Stores the name of the stream [`StreamId::named(name)`](StreamId::named), unless it is a UUID.
pub(crate) fn name_stream(log: &LogInner, name: &str) -> Result<StreamId> {
    check_stream_name(name)?;
    log.appender.check_running()?;
    let stream = StreamId::named(name);
    if name.parse::<StreamId>().is_err() {
        commit(log, &[stream], NAME_KEY, Some(name.as_bytes()))?;
        reclaim::reclaim_control_segments(log);
    }
    Ok(stream)
}

/// Commits a change to each stream whose attribute has another value.
fn commit(log: &LogInner, streams: &[StreamId], key: &str, value: Option<&[u8]>) -> Result<()> {
    let controls = log.metadata.read().attributes().plan(streams, key, value)?;
    if controls.is_empty() { Ok(()) } else { log.appender.commit_controls(&controls, false).map(drop) }
}
