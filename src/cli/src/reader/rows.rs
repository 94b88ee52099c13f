//! Reads the current rows of one collection or of all, for `cat --rows` and `export --rows`.

use std::ops::ControlFlow;

use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::internal::row_as_upsert;
use stratalog::{Error, SeqId, StreamId, StreamName};

use crate::error::CliError;
use crate::formatting::quantity;
use crate::{collection, output};

/// Passes each row to `visit` as an upsert, with its collection and its SeqId.
///
/// Without `only`, a collection that is not whole is reported, and fails the call once the others have been read.
pub(crate) fn for_each_row(
    log: &Ingest,
    only: Option<&StreamName>,
    mut visit: impl FnMut(StreamId, SeqId, OperationRecord) -> Result<ControlFlow<()>, CliError>,
) -> Result<(), CliError> {
    let mut skipped = 0;
    for name in collection::select(log, only)? {
        let rows = match log.collection(&name).rows() {
            Err(error @ (Error::Invalid(_) | Error::NotARecord(_))) if only.is_none() => {
                output::note(error);
                skipped += 1;
                continue;
            }
            rows => rows.map_err(explain)?,
        };
        for row in rows {
            let row = row.map_err(explain)?;
            if visit(name.id(), row.seq_id, row_as_upsert(row))?.is_break() {
                return Ok(());
            }
        }
    }
    if skipped > 0 {
        let message = format!("the log cannot tell the rows of {}", quantity(skipped, "collection"));
        return Err(CliError::failed(message).help("choose one of the others with --collection"));
    }
    Ok(())
}

fn explain(error: Error) -> CliError {
    match error {
        Error::Purged { stream, .. } | Error::Deleted { stream } => {
            CliError::failed(format!("collection {stream} was purged or deleted while its rows were read"))
                .help("run the command again")
        }
        Error::Invalid(reason) => {
            CliError::failed(reason).help("`cat` without --rows prints the records that remain")
        }
        error => error.into(),
    }
}
