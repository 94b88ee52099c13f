//! Helpers for looking up collections by name.

use std::collections::BTreeMap;
use std::path::Path;

use stratalog::{Log, StreamId};

use crate::error::CliError;
use crate::output;

/// The collection for records that do not specify one.
pub(crate) const DEFAULT: &str = "default";

/// Display names for the collections in a log.
#[derive(Debug)]
pub(crate) struct Names(BTreeMap<StreamId, String>);

impl Names {
    /// Loads the names stored in the log, plus the name given on the command line, if any.
    pub(crate) fn load(log: &Log, requested: Option<&str>) -> Names {
        let mut names = log.stream_names();
        names.extend(requested.map(|name| (StreamId::named(name), name.to_owned())));
        Names(names)
    }

    /// Returns the name of a stream, or its UUID if it has no name.
    pub(crate) fn get(&self, stream: StreamId) -> String {
        self.0.get(&stream).cloned().unwrap_or_else(|| stream.to_string())
    }
}

/// Returns the last log offset of a stream, or 0 if it has never had a record.
pub(crate) fn last_log_offset(log: &Log, stream: StreamId) -> Result<u64, CliError> {
    Ok(log.stream(stream)?.map_or(0, |stats| stats.last_log_offset.0))
}

/// Returns the log offset up to which a stream is purged, or 0 if it has never been purged.
pub(crate) fn purged_log_offset(log: &Log, stream: StreamId) -> u64 {
    log.purge_point(stream).map_or(0, |point| point.log_offset.0)
}

/// Fails if the collection has never had a record. A fully purged collection still exists.
pub(crate) fn check_exists(log: &Log, name: &str) -> Result<(), CliError> {
    if log.stream(StreamId::named(name))?.is_some() {
        return Ok(());
    }
    let message = format!("there is no collection {name:?} in this log");
    Err(CliError::failed(message).suggest("stat --streams", "lists the collections"))
}

/// Prints a note if the collection has never had a record.
pub(crate) fn note_if_unknown(log: &Log, name: &str, dir: &Path) -> Result<(), CliError> {
    if log.stream(StreamId::named(name))?.is_none() {
        output::note(format_args!(
            "there is no collection {name:?} in this log; `stratalog stat --streams --dir {}` lists the \
             collections",
            dir.display()
        ));
    }
    Ok(())
}
