//! Helpers for looking up collections by name.

use std::collections::BTreeMap;
use std::path::Path;

use stratalog::ingest::{CollectionInfo, CollectionStatus, Ingest};
use stratalog::{LogOffset, StreamId};

use crate::error::{CliError, log_argument};
use crate::output;

/// The collection for records that do not specify one.
pub(crate) const DEFAULT: &str = "default";

/// Display names for the collections in a log.
#[derive(Debug)]
pub(crate) struct Names(BTreeMap<StreamId, String>);

impl Names {
    /// Loads the names of all collections, unless the command is restricted to the `requested` one.
    pub(crate) fn load(log: &Ingest, requested: Option<&str>) -> Result<Names, CliError> {
        Ok(match (requested, log.log()) {
            (Some(name), _) => Names([(StreamId::named(name), name.to_owned())].into()),
            // Listing the collections of a read-only log reads records, which may be corrupt.
            (None, Some(local)) => Names(local.stream_names()),
            (None, None) => Names::of(&log.collections()?),
        })
    }

    pub(crate) fn of(collections: &[CollectionInfo]) -> Names {
        let name = |entry: &CollectionInfo| entry.name.clone().unwrap_or_else(|| entry.id.to_string());
        Names(collections.iter().map(|entry| (entry.id, name(entry))).collect())
    }

    pub(crate) fn contains(&self, stream: StreamId) -> bool {
        self.0.contains_key(&stream)
    }

    /// Returns the name of a stream, or its UUID if it has no name.
    pub(crate) fn get(&self, stream: StreamId) -> String {
        self.0.get(&stream).cloned().unwrap_or_else(|| stream.to_string())
    }
}

/// Returns the number of records that have not been purged.
pub(crate) fn live_records(status: &CollectionStatus) -> u64 {
    status.log_offsets.end.0.saturating_sub(status.log_offsets.start.0)
}

/// Returns whether the collection has ever had a record. A fully purged collection still exists.
pub(crate) fn exists(status: &CollectionStatus) -> bool {
    status.log_offsets.end > LogOffset(1)
}

/// Returns the status of a collection, or fails if it does not exist.
pub(crate) fn check_exists(log: &Ingest, name: &str) -> Result<CollectionStatus, CliError> {
    Some(log.collection(StreamId::named(name)).stats()?).filter(exists).ok_or_else(|| {
        let message = format!("there is no collection {name:?} in this log");
        CliError::failed(message).suggest("stat --streams", "lists the collections")
    })
}

/// Returns the status of a collection, and prints a note if it does not exist.
pub(crate) fn note_if_unknown(
    log: &Ingest,
    name: &str,
    location: &Path,
) -> Result<CollectionStatus, CliError> {
    let status = log.collection(StreamId::named(name)).stats()?;
    if !exists(&status) {
        output::note(format_args!(
            "there is no collection {name:?} in this log; `stratalog stat --streams {}` lists the \
             collections",
            log_argument(location)
        ));
    }
    Ok(status)
}
