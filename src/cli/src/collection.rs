//! Collections by name.

use std::collections::BTreeMap;
use std::path::Path;

use stratalog::{Log, StreamId};

use crate::error::{CliError, Exit};
use crate::output;

/// The collection of records that name none.
pub(crate) const DEFAULT: &str = "default";
/// The longest name that a log stores.
const MAX_NAME_BYTES: usize = 255;

/// The name of a collection on the command line, or in a line of input.
pub(crate) fn name(text: &str) -> Result<String, String> {
    match text.len() {
        0 => Err("expected a name or a UUID, found an empty one".to_owned()),
        1..=MAX_NAME_BYTES => Ok(text.to_owned()),
        found => Err(format!("expected a name of at most {MAX_NAME_BYTES} bytes, found {found}")),
    }
}

/// What the collections of a log are called: by their names, and by their UUIDs where the log knows none.
#[derive(Debug)]
pub(crate) struct Names(BTreeMap<StreamId, String>);

impl Names {
    /// Those that the log knows, and one that the user gave.
    pub(crate) fn of(log: &Log, given: Option<&str>) -> Names {
        let mut names = log.stream_names();
        names.extend(given.map(|name| (StreamId::named(name), name.to_owned())));
        Names(names)
    }

    pub(crate) fn shown(&self, stream: StreamId) -> String {
        self.0.get(&stream).cloned().unwrap_or_else(|| stream.to_string())
    }
}

/// Whether the collection ever got a record, even if all are purged.
pub(crate) fn exists(log: &Log, stream: StreamId) -> Result<bool, CliError> {
    Ok(log.stream(stream)?.is_some())
}

/// The newest log_offset of a stream; 0 if it never got a record.
pub(crate) fn last_log_offset(log: &Log, stream: StreamId) -> Result<u64, CliError> {
    let known = log.stream(stream)?;
    Ok(known.map_or(0, |known| known.last_log_offset.0))
}

/// The log_offset up to which a stream is purged; 0 if it never was.
pub(crate) fn purged_log_offset(log: &Log, stream: StreamId) -> u64 {
    log.purge_point(stream).map_or(0, |point| point.log_offset.0)
}

/// Refuses a collection that never got a record.
pub(crate) fn check_exists(log: &Log, name: &str) -> Result<(), CliError> {
    if exists(log, StreamId::named(name))? {
        return Ok(());
    }
    let message = format!("there is no collection {name:?} in this log");
    Err(CliError::new(Exit::Failed, message).help_run("stat --streams", "lists the collections"))
}

/// Prints a note if the collection never got a record. Returns whether it did.
pub(crate) fn note_if_unknown(log: &Log, name: &str, dir: &Path) -> Result<bool, CliError> {
    let exists = exists(log, StreamId::named(name))?;
    if !exists {
        output::note(format_args!(
            "there is no collection {name:?} in this log; `stratalog stat --streams --dir {}` lists the collections",
            dir.display()
        ));
    }
    Ok(exists)
}
