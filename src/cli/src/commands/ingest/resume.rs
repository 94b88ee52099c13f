//! Determines where an ingest starts, and validates the records that `--resume` skips.

use std::collections::VecDeque;

use indicatif::ProgressBar;
use stratalog::ingest::Ingest;
use stratalog::{Error, Log, ProducerId, Reader, Record, SeqId, StreamId};
use uuid::Uuid;

use super::Args;
use super::chunks::Chunks;
use super::encoder::Encoder;
use super::input::{Location, STDIN};
use super::position::{InputPosition, RecordsChecksum};
use super::state::{IngestState, InputFile, RESTART_HINT, Run, Session};
use crate::collection::{self, Names};
use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, quantity};
use crate::output;
use crate::reader::{RecordReader, Start};

/// The point at which an ingest starts writing.
pub(super) struct StartPoint {
    pub(super) run: Run,
    /// The position after the records that are already in the log.
    pub(super) position: InputPosition,
    /// The sequence number of `position`, or `None` for a new run.
    pub(super) last_sequence: Option<u64>,
}

impl StartPoint {
    fn new(run: Run) -> StartPoint {
        StartPoint { run, position: InputPosition::default(), last_sequence: None }
    }

    pub(super) fn skipped_records(&self) -> u64 {
        self.position.records()
    }
}

/// Finds the start point and advances `chunks` to it.
///
/// # Errors
/// Fails if these inputs have an interrupted run that is not being resumed, or if they have changed.
pub(super) fn find_start(
    args: &Args,
    log: &Ingest,
    state: &mut IngestState,
    inputs: Vec<InputFile>,
    chunks: &mut Chunks,
    encoder: &mut Encoder,
    progress: &ProgressBar,
) -> Result<StartPoint, CliError> {
    let current = Run::new(ProducerId::from_u128(Uuid::new_v4().as_u128()), inputs, args.collection.clone());
    if args.forget_interrupted {
        state.forget(&current);
    }
    state.claim(&current)?;
    let previous = state.find(&current).cloned();
    let is_running = match &previous {
        Some(previous) => !state.claim(previous)?,
        None => false,
    };
    if !args.resume {
        return match previous {
            Some(previous) if !is_running && !previous.complete && has_records(log, &previous)? => {
                Err(previous.interrupted_error(&args.log.target().describe(log)))
            }
            _ => Ok(StartPoint::new(current)),
        };
    }
    if is_running {
        let message = format!("an ingest of {} is running in another process", current.input_list());
        return Err(CliError::new(Exit::Locked, message).help("wait for it to end"));
    }
    // The runs whose records could be duplicated, newest first.
    let mut runs = Vec::new();
    for run in state.runs().iter().rev() {
        if has_records(log, run)? {
            runs.push(run);
        }
    }
    let Some(previous) = previous else {
        if let Some(other) = runs.iter().find(|run| is_near_match(run, &current)) {
            return Err(other.mismatch_error(&current));
        }
        let stream = check_new_run(&runs, &current, chunks, encoder)?;
        // This input may have been loaded from another machine, or into the log that this one was migrated from.
        if let Some(stream) = stream
            && !runs.iter().any(|run| run.collection == current.collection)
            && let status = log.collection(stream)?
            && collection::exists(&status)
            // A run that was interrupted before its first batch may have set the first offset.
            && args.first_log_offset != Some(status.log_offsets.end.0)
        {
            let name = args.collection.clone().unwrap_or_else(|| stream.to_string());
            let message = format!("collection {name} exists, but there is no record of an ingest into it");
            return Err(CliError::new(Exit::Usage, message).help(
                "nothing was written; resume as the user and on the machine that started the ingest. If the log \
                 was migrated or these are new records, ingest only the missing ones, without --resume",
            ));
        }
        output::note("nothing to resume for these inputs; starting a new ingest");
        return Ok(StartPoint::new(current));
    };
    if let Some(other) = runs.iter().find(|run| overlaps_added_inputs(run, &previous, &current)) {
        return Err(other.mismatch_error(&current));
    }
    for added in current.inputs.iter().skip(previous.inputs.len()) {
        check_not_renamed(&runs, added, added.first_checksum)?;
    }
    let Some(sequence) = log.last_sequence(previous.producer())? else {
        if previous.acknowledged > 0 {
            return Err(missing_run_error(&previous, previous.acknowledged));
        }
        if let Some(stream) = check_new_run(&runs, &current, chunks, encoder)?
            && may_have_first_record(log, &previous, stream)?
        {
            let message = format!(
                "the first batch of {} may have been written, but the log no longer has its producer ID",
                previous.input_list()
            );
            return Err(unknown_progress_error(message));
        }
        return Ok(StartPoint::new(current));
    };
    let ingested = InputPosition::record_count(sequence);
    if ingested < previous.acknowledged {
        output::note(format_args!(
            "{} records were acknowledged but the log has only {}, because it was restored from an older \
             copy or lost unsynced writes; resuming from there",
            count(previous.acknowledged),
            count(ingested)
        ));
    }
    if !previous.complete {
        note_size_changes(&previous, &current);
    }
    match skip(log, &previous, sequence, chunks, encoder, progress)? {
        Some(position) => Ok(StartPoint {
            run: Run { inputs: current.inputs, ..previous },
            position,
            last_sequence: Some(sequence),
        }),
        None => {
            check_new_run(&runs, &current, chunks, encoder)?;
            output::note("the input was replaced since the last completed ingest; starting a new one");
            Ok(StartPoint::new(current))
        }
    }
}

/// Returns whether a run has written any records.
fn has_records(log: &Ingest, run: &Run) -> Result<bool, CliError> {
    Ok(run.complete || run.acknowledged > 0 || log.last_sequence(run.producer())?.is_some())
}

/// Returns whether `stream` may have received the first record of a run that saw no acknowledgement.
fn may_have_first_record(log: &Ingest, run: &Run, stream: StreamId) -> Result<bool, CliError> {
    let after = run.sessions.first().map_or(0, |session| session.after_seq_id);
    let status = log.collection(stream)?;
    if status.newest_seq_id.0 <= after {
        return Ok(false);
    }
    if status.purged.is_some_and(|point| point.seq_id.0 > after) {
        return Ok(true);
    }
    let start = Start::SeqId(SeqId(after + 1));
    let mut reader = RecordReader::open(log, Some(stream), start, Some(status.newest_seq_id))?;
    while let Some(record) = reader.next_record()? {
        if RecordsChecksum::single(stream, &record.payload) == run.first_checksum {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Checks that none of `runs` has loaded an input of `current`. Returns the stream of the first record.
fn check_new_run(
    runs: &[&Run],
    current: &Run,
    chunks: &mut Chunks,
    encoder: &mut Encoder,
) -> Result<Option<StreamId>, CliError> {
    for input in &current.inputs {
        check_not_renamed(runs, input, input.first_checksum)?;
    }
    // The first record of a pipe is not known in advance.
    let (Some(input), Some(chunk)) = (current.inputs.first(), chunks.next_chunk()?) else { return Ok(None) };
    let (stream, checksum) = chunk.lines().next().and_then(|(line, at)| encoder.identify(line, at)).unzip();
    chunks.unread(chunk);
    check_not_renamed(runs, input, checksum)?;
    Ok(stream)
}

/// Fails if an input of `runs` starts with the same record as `input`, whose checksum is given.
fn check_not_renamed(runs: &[&Run], input: &InputFile, checksum: Option<u32>) -> Result<(), CliError> {
    let Some(original) = runs.iter().find_map(|run| run.input_starting_with(checksum?)) else {
        return Ok(());
    };
    let message =
        format!("{} starts with the same record as {original}, an input of an earlier ingest", input.name);
    Err(CliError::new(Exit::Usage, message).help(
        "nothing was written; resume with the original name, or omit --resume to append all its records",
    ))
}

/// Returns whether the user may have meant to resume `previous` despite giving different inputs. Standard
/// input could contain anything, so it matches any interrupted run.
fn is_near_match(previous: &Run, current: &Run) -> bool {
    let shares_input = previous.has_any(current.names());
    match previous.complete {
        true => shares_input && previous.collection == current.collection,
        false => shares_input || [previous, current].iter().any(|run| run.names().any(|name| name == STDIN)),
    }
}

/// Returns whether `other` already wrote an input that `current` adds to `previous`, which would duplicate
/// records. Pipes read by a completed run do not count, because they now carry new data.
fn overlaps_added_inputs(other: &Run, previous: &Run, current: &Run) -> bool {
    let added = current.inputs.iter().skip(previous.inputs.len());
    let added = added.filter(|input| !other.complete || input.bytes.is_some());
    other.producer != previous.producer
        && other.collection == current.collection
        && other.has_any(added.map(|input| input.name.as_str()))
}

fn missing_run_error(run: &Run, acknowledged: u64) -> CliError {
    let message = format!(
        "at least {} records of {} were acknowledged, but the log has no trace of that ingest; it was \
         restored from an older copy or its producers have expired",
        count(acknowledged),
        run.input_list()
    );
    unknown_progress_error(message)
}

fn unknown_progress_error(message: String) -> CliError {
    CliError::failed(message)
        .suggest("cat", "shows the records in the log")
        .help("--forget-interrupted ingests the entire input again")
}

fn note_size_changes(previous: &Run, current: &Run) {
    let format_size = |size: Option<u64>| size.map_or("an unknown size".to_owned(), bytes);
    for (old, new) in previous.inputs.iter().zip(&current.inputs).filter(|(old, new)| old.bytes != new.bytes)
    {
        let (name, old, new) = (&new.name, format_size(old.bytes), format_size(new.bytes));
        output::note(format_args!("{name} changed from {old} to {new}; comparing it with the log"));
    }
}

/// Skips the records that are already in the log and returns the position after them.
///
/// All skipped records are verified by checksum, and unpurged ones in a local log are also compared
/// individually. Returns `None` if the run completed and the first record differs, which indicates a new
/// input.
fn skip(
    log: &Ingest,
    run: &Run,
    sequence: u64,
    chunks: &mut Chunks,
    encoder: &mut Encoder,
    progress: &ProgressBar,
) -> Result<Option<InputPosition>, CliError> {
    let ingested = InputPosition::record_count(sequence);
    let mut reader = log.log().map(|local| RunReader::new(local, &run.sessions));
    let (mut position, mut payload) = (InputPosition::default(), Vec::new());
    while position.records() < ingested {
        let Some(chunk) = chunks.next_chunk()? else {
            return Err(match chunks.is_interrupted() {
                true => CliError::new(Exit::Interrupted, "stopped while comparing the input with the log")
                    .help("nothing was written; run the same command again"),
                false => input_changed_error(format!(
                    "the input ends after {} records, but {} were already ingested",
                    count(position.records()),
                    count(ingested)
                )),
            });
        };
        let mut skipped = 0;
        for (line, location) in chunk.lines() {
            if position.records() == ingested {
                break;
            }
            payload.clear();
            let stream = encoder.encode_line(line, location, &mut payload)?;
            let first_differs =
                position.records() == 0 && RecordsChecksum::single(stream, &payload) != run.first_checksum;
            if first_differs && run.complete {
                chunks.unread(chunk.skip(0));
                return Ok(None);
            }
            if let Some(reader) = &mut reader
                && let Some(record) = reader.next(position.records(), stream)?
                && (record.stream != stream || record.payload != payload)
            {
                return Err(input_changed_error(describe_mismatch(
                    &record,
                    location,
                    stream,
                    &Names::load(log, None)?,
                )));
            }
            if first_differs {
                return Err(input_changed_error(format!(
                    "{location}: record differs from the first one ingested"
                )));
            }
            position.advance(stream, &payload);
            skipped += 1;
        }
        chunks.unread(chunk.skip(skipped));
        progress.set_position(chunks.read_bytes());
        progress.set_message(format!("comparing {}", quantity(position.records(), "record")));
    }
    match position.sequence() == sequence {
        true => Ok(Some(position)),
        false => Err(input_changed_error(format!(
            "checksum mismatch in the first {} records; the input differs from what was ingested",
            count(ingested)
        ))),
    }
}

fn input_changed_error(message: String) -> CliError {
    CliError::new(Exit::BadInput, message)
        .help(format!("the input has changed: resume with the original input, {RESTART_HINT}"))
}

fn describe_mismatch(record: &Record, line: &Location, stream: StreamId, names: &Names) -> String {
    let (seq_id, expected) = (record.seq_id, names.get(record.stream));
    if stream == record.stream {
        format!("{line}: record differs from SeqId {seq_id} in the log")
    } else {
        format!(
            "{line}: expected a record of collection {expected} (SeqId {seq_id}), found collection {}",
            names.get(stream)
        )
    }
}

/// Reads back the records that a run wrote.
///
/// A session holds the write lock, so its records are consecutive. Streams purged since then are skipped.
struct RunReader<'a> {
    log: &'a Log,
    sessions: VecDeque<Session>,
    current: Option<(Session, Reader)>,
}

impl<'a> RunReader<'a> {
    fn new(log: &'a Log, sessions: &[Session]) -> Self {
        RunReader { log, sessions: sessions.iter().copied().collect(), current: None }
    }

    /// Returns the stored record that follows `records` input records, or `None` if it is unavailable.
    fn next(&mut self, records: u64, stream: StreamId) -> Result<Option<Record>, CliError> {
        while let Some(session) = self.sessions.pop_front_if(|session| session.records <= records) {
            self.current = Some((session, self.log.reader(SeqId(session.after_seq_id + 1)..)?));
        }
        let Some((session, reader)) = &mut self.current else { return Ok(None) };
        let after = session.after_seq_id;
        let is_purged = |stream| self.log.purge_point(stream).is_some_and(|point| point.seq_id.0 > after);
        if is_purged(stream) {
            return Ok(None);
        }
        loop {
            match reader.next_record() {
                Ok(Some(record)) if is_purged(record.stream) => {}
                Ok(record) => return Ok(record),
                Err(Error::Gone { .. } | Error::Purged { .. }) => {
                    self.current = None;
                    return Ok(None);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
