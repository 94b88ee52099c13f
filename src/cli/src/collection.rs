//! Helpers for looking up collections by name.

use std::collections::BTreeMap;
use std::path::Path;

use stratalog::ingest::{CollectionInfo, CollectionStatus, Ingest};
use stratalog::internal::{CHROMA_OWNER, CHROMA_RETENTION_CURSOR};
use stratalog::{Cursor, Error, LogOffset, StreamId, StreamName};

use crate::error::{CliError, log_argument};
use crate::formatting::escape_control;
use crate::output;

/// The collection for records that do not specify one.
pub(crate) const DEFAULT: &str = "default";

/// Formats a collection for arguments and records: as its name or else its UUID.
pub(crate) fn spell(collection: &StreamName) -> String {
    // A stored name that is a hyphenated UUID would be read back as another collection's ID.
    let name = collection.name().filter(|name| StreamName::spelled_id(name).is_none());
    name.map_or_else(|| collection.id().to_string(), str::to_owned)
}

/// Returns whether a collection is given by an ID that may belong to a name.
pub(crate) fn is_derived_id(collection: &StreamName) -> bool {
    collection.name().is_none() && StreamName::from(collection.id().to_string()).check().is_err()
}

/// What to do about a cursor that a deletion blocks.
pub(crate) const SKIP_HELP: &str = "erase the deleted records from the consumer's store or output, and then run `cursors` with \
                                    --collection NAME --advance CURSOR --to 0 --skip-deletion";

/// Display names for the collections in a log.
#[derive(Debug)]
pub(crate) struct Names(BTreeMap<StreamId, Option<String>>);

impl Names {
    /// Loads the names of all collections, unless the command is restricted to the `requested` one.
    pub(crate) fn load(log: &Ingest, requested: Option<&StreamName>) -> Result<Names, CliError> {
        Ok(match (requested, log.log()) {
            (Some(name), _) => Names([(name.id(), find_name(log, name)?)].into()),
            // Listing the collections of a read-only log reads records, which may be corrupt.
            (None, Some(local)) => {
                Names(local.stream_names().into_iter().map(|(id, name)| (id, Some(name))).collect())
            }
            (None, None) => Names::of(&log.collections()?),
        })
    }

    pub(crate) fn of(collections: &[CollectionInfo]) -> Names {
        Names(collections.iter().map(|entry| (entry.id, entry.name.clone())).collect())
    }

    pub(crate) fn contains(&self, stream: StreamId) -> bool {
        self.0.contains_key(&stream)
    }

    /// Returns the [spelling](spell) of a stream.
    pub(crate) fn get(&self, stream: StreamId) -> String {
        spell(&StreamName::stored(stream, self.0.get(&stream).cloned().flatten()))
    }
}

/// Returns the name of a collection, even if that is given by its ID.
fn find_name(log: &Ingest, collection: &StreamName) -> Result<Option<String>, CliError> {
    let id = collection.id();
    if !is_derived_id(collection) {
        return Ok(collection.name().map(str::to_owned));
    }
    if let Some(local) = log.log() {
        return Ok(local.stream_names().remove(&id));
    }
    let previous = u128::from_be_bytes(*id.as_bytes()).checked_sub(1).map(StreamId::from_u128);
    let entry = log.admin().list_collections(previous, 1)?.pop();
    Ok(entry.filter(|entry| entry.id == id).and_then(|entry| entry.name))
}

/// Returns the number of records that have not been purged.
pub(crate) fn live_records(status: &CollectionStatus) -> u64 {
    status.log_offsets.end.0.saturating_sub(status.log_offsets.start.0)
}

/// Returns whether the collection has ever had a record. A fully purged collection still exists.
pub(crate) fn exists(status: &CollectionStatus) -> bool {
    status.log_offsets.end > LogOffset(1)
}

/// Fails if no collection has this name, but it is the ID of one without the hyphens or after `id:`.
pub(crate) fn check_spelling(log: &Ingest, name: &StreamName) -> Result<(), CliError> {
    if let Some(Ok(id)) = name.name().map(|text| text.trim_start_matches("id:").parse::<StreamId>())
        && !exists(&log.collection(name).stats()?)
        && exists(&log.collection(id).stats()?)
    {
        let message = format!("no collection is named {name}; write {id} for the one with that ID");
        return Err(CliError::failed(message).suggest("stat --collections", "lists the collections"));
    }
    Ok(())
}

/// Refuses to advance or drop a cursor that protects records which Chroma may still need.
pub(crate) fn check_not_chromas(log: &Ingest, name: &StreamName, cursor: &str) -> stratalog::Result<()> {
    let message = match cursor {
        "compaction" if log.collection(name).attribute(CHROMA_OWNER)?.is_some() => {
            "the cursor protects records that Chroma has not compacted; it advances when Chroma compacts them, or \
             when the service finds in its chroma_sysdb that Chroma already has"
        }
        CHROMA_RETENTION_CURSOR if log.collection(name).attribute(CHROMA_OWNER)?.is_some() => {
            "the cursor protects records that Chroma needs if its system database is restored; the service advances \
             it after retention.compacted_seconds"
        }
        "keep" if exists(&log.collection("chroma/catalog").stats()?) => {
            "the cursor protects the only copy of a Chroma database's records; delete them through Chroma, or use \
             another cursor to read them"
        }
        _ => return Ok(()),
    };
    Err(Error::Invalid(message.to_owned()))
}

/// Returns whether the cursor's consumer has yet to learn that its collection was deleted.
pub(crate) fn is_at_deletion(log: &Ingest, cursor: &Cursor) -> stratalog::Result<bool> {
    Ok(!log.admin().waiting_deletions(std::slice::from_ref(cursor), &[])?.is_empty())
}

/// Returns the refusal to move or remove a cursor that [is at a deletion](is_at_deletion).
pub(crate) fn waiting_deletion(collection: &StreamName, cursor: &str) -> CliError {
    CliError::failed(format!(
        "the consumer of cursor {cursor:?} has yet to learn that collection {} was deleted, so its store may \
         still have the deleted records",
        escape_control(&spell(collection))
    ))
}

/// Returns the status of a collection, or fails if it does not exist.
pub(crate) fn check_exists(log: &Ingest, name: &StreamName) -> Result<CollectionStatus, CliError> {
    check_spelling(log, name)?;
    Some(log.collection(name).stats()?).filter(exists).ok_or_else(|| {
        let message = format!("there is no collection {name} in this log");
        CliError::failed(message).suggest("stat --collections", "lists the collections")
    })
}

/// Returns the collection that was asked for, which must exist, or else all collections.
pub(crate) fn select(log: &Ingest, only: Option<&StreamName>) -> Result<Vec<StreamName>, CliError> {
    if let Some(name) = only {
        return check_exists(log, name).map(|_| vec![name.clone()]);
    }
    Ok(log.collections()?.into_iter().map(|entry| StreamName::stored(entry.id, entry.name)).collect())
}

/// Returns the status of a collection, and prints a note if it does not exist.
pub(crate) fn note_if_unknown(
    log: &Ingest,
    name: &StreamName,
    location: &Path,
) -> Result<CollectionStatus, CliError> {
    let status = log.collection(name).stats()?;
    if !exists(&status) {
        output::note(format_args!(
            "there is no collection {name} in this log; `stratalog stat --collections {}` lists the \
             collections",
            log_argument(location)
        ));
    }
    Ok(status)
}
