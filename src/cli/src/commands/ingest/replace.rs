//! `ingest --replace`, which makes each collection in the input equal to it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;

use indicatif::ProgressBar;
use serde::Serialize;
use stratalog::ingest::{Ingest, RecordView, Replacement};
use stratalog::{Bytes, Error, StreamId};

use super::chunks::{ChunkSize, Chunks};
use super::encoder::{Encoder, StreamBatch, derived_id};
use super::input::Lines;
use super::review::{self, Review};
use crate::error::{CliError, Exit};
use crate::formatting::{count, quantity};
use crate::stop_signal::StopSignal;

const CHUNK_LINES: usize = 1024;

/// The numbers of rows, in all collections.
#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    collections: u64,
    added: u64,
    changed: u64,
    unchanged: u64,
    deleted: u64,
    /// The highest SeqId that a consumer has to reach in any of the collections.
    last_seq_id: u64,
}

pub(super) fn run(
    log: &Ingest,
    lines: Lines,
    stop: &StopSignal,
    encoder: Encoder,
    review: Review,
    progress: &ProgressBar,
) -> Result<Summary, CliError> {
    let replacements = read_input(log, lines, stop, encoder, review, progress).map_err(|error| {
        error.help("no row was deleted; running the command again with the whole input finishes its work")
    })?;
    let mut summary = Summary::default();
    for replacement in replacements.into_values() {
        let report = replacement.finish().map_err(explain)?;
        summary.collections += 1;
        summary.added += report.added;
        summary.changed += report.changed;
        summary.unchanged += report.unchanged;
        summary.deleted += report.deleted;
        summary.last_seq_id = summary.last_seq_id.max(report.last_seq_id.0);
    }
    Ok(summary)
}

/// Passes each row to the replacement of its collection. Succeeds only at the end of an input that has rows.
fn read_input(
    log: &Ingest,
    lines: Lines,
    stop: &StopSignal,
    mut encoder: Encoder,
    mut review: Review,
    progress: &ProgressBar,
) -> Result<HashMap<StreamId, Replacement>, CliError> {
    let mut chunks = Chunks::start(lines, ChunkSize::lines(CHUNK_LINES), None)?;
    let mut replacements = HashMap::new();
    while let Some(chunk) = chunks.next_chunk(|| false)? {
        let batches = encoder.encode_chunk(&chunk)?;
        review.admit(&encoder.take_survey())?;
        progress.suspend(|| review::print(&review.news()));
        for batch in &batches {
            if batch.has_derived_id {
                return Err(derived_id(&batch.collection, &batch.first));
            }
            let replacement = match replacements.entry(batch.collection.id()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    entry.insert(log.collection(&batch.collection).begin_replace().map_err(explain)?)
                }
            };
            push(replacement, batch)
                .map_err(|error| error.context(format!("{} to {}", batch.first, batch.last.line)))?;
        }
        progress.set_position(chunks.read_bytes());
    }
    // The signal also ends the program that writes to a pipe, which then looks complete.
    if stop.received() {
        return Err(CliError::new(Exit::Interrupted, "stopped by a signal"));
    }
    if replacements.is_empty() {
        return Err(CliError::new(Exit::BadInput, "the input is empty, which --replace refuses")
            .help("`stratalog delete` removes all rows of a collection"));
    }
    Ok(replacements)
}

fn push(replacement: &mut Replacement, batch: &StreamBatch) -> Result<(), CliError> {
    for payload in batch.batch.iter() {
        let view = RecordView::decode(Bytes::copy_from_slice(payload))
            .map_err(|error| batch.first.invalid(error))?;
        replacement.push(view.to_record()).map_err(|error| match error {
            Error::Invalid(reason) => CliError::new(Exit::BadInput, reason),
            error => explain(error),
        })?;
    }
    Ok(())
}

fn explain(error: Error) -> CliError {
    match error {
        Error::Invalid(reason) => {
            CliError::failed(reason).suggest("cat", "prints the records that the log has")
        }
        Error::Deleted { stream } => CliError::failed(format!("collection {stream} was deleted meanwhile"))
            .help("run the command again only if the collection is to come back"),
        Error::Purged { stream, .. } | Error::IdConflict { stream, .. } => CliError::failed(format!(
            "collection {stream} was squashed, purged or replaced by another program meanwhile"
        ))
        .help("run the command again"),
        error => error.into(),
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [added, changed, unchanged, deleted] =
            [self.added, self.changed, self.unchanged, self.deleted].map(count);
        writeln!(
            f,
            "replaced the rows of {}: {added} added, {changed} changed, {unchanged} unchanged, {deleted} deleted (last SeqId {})",
            quantity(self.collections, "collection"),
            self.last_seq_id
        )
    }
}
