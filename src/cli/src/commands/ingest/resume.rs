//! Where an ingest begins: at the start of its input, or after what the log has of it.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};

use stratalog::{Error, Log, ProducerId, Reader, Record, SeqId, StreamId};

use super::Args;
use super::chunks::Chunks;
use super::encoder::Encoder;
use super::ingest_state::{IngestState, InputFile, Run, START_AGAIN, Session};
use super::input::STDIN;
use super::lines::InputLine;
use super::place::{Place, RecordsChecksum};
use crate::collection::Names;
use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, counted};
use crate::output;
use crate::progress::Progress;

/// Where to begin.
pub(super) struct Beginning {
    pub(super) run: Run,
    /// After the records that are in the log already.
    pub(super) place: Place,
    /// The sequence number of that place; `None` at the start.
    pub(super) last_sequence: Option<u64>,
}

impl Beginning {
    fn at_start(run: Run) -> Beginning {
        Beginning { run, place: Place::default(), last_sequence: None }
    }

    pub(super) fn skipped_records(&self) -> u64 {
        self.place.records()
    }
}

/// Finds out what is left to write. `chunks` continue after what is in the log.
///
/// # Errors
/// An ingest of these inputs was interrupted and is not resumed, or the input is not what was ingested.
pub(super) fn beginning(
    args: &Args,
    log: &Log,
    state: &mut IngestState,
    inputs: Vec<InputFile>,
    chunks: &mut Chunks,
    encoder: &mut Encoder,
    progress: &Progress,
) -> Result<Beginning, CliError> {
    let now = Run::new(new_producer(), inputs, args.collection.clone());
    if args.forget_interrupted {
        state.forget(&now);
    }
    let Some(known) = state.find(&now).cloned() else {
        if args.resume {
            if let Some(other) = state.runs().iter().rfind(|run| may_be_meant(log, run, &now)) {
                return Err(other.refuse_other(&now));
            }
            output::note("no ingest of these inputs was interrupted here: this is a new one");
        }
        return Ok(Beginning::at_start(now));
    };
    if !args.resume {
        return match is_interrupted(log, &known) {
            true => Err(known.refuse(&args.dir)),
            false => Ok(Beginning::at_start(now)),
        };
    }
    if let Some(other) = state.runs().iter().rfind(|run| has_added(log, run, &known, &now)) {
        return Err(other.refuse_other(&now));
    }
    let Some(sequence) = log.last_sequence(known.producer()) else {
        return match known.acknowledged {
            0 => Ok(Beginning::at_start(now)),
            acknowledged => Err(unknown_to_the_log(&known, acknowledged)),
        };
    };
    let in_log = Place::records_of(sequence);
    if in_log < known.acknowledged {
        output::note(format_args!(
            "{} records of this ingest were acknowledged, the log holds the first {}: it was restored from an older \
             copy, or lost what was not synced; the ingest continues after them",
            count(known.acknowledged),
            count(in_log)
        ));
    }
    if !known.complete {
        note_sizes(&known, &now);
    }
    match skip(log, &known, sequence, chunks, encoder, progress)? {
        Skipped::All(place) => {
            Ok(Beginning { run: Run { inputs: now.inputs, ..known }, place, last_sequence: Some(sequence) })
        }
        Skipped::OtherInput => {
            output::note(
                "the last ingest of these inputs was complete, and this is another input: a new ingest",
            );
            Ok(Beginning::at_start(now))
        }
    }
}

/// Whether the log has records of a run, and not all of them.
fn is_interrupted(log: &Log, run: &Run) -> bool {
    !run.complete && (run.acknowledged > 0 || log.last_sequence(run.producer()).is_some())
}

/// Whether a run may be the one to be resumed, although its inputs are others. What standard input is, only the
/// caller knows.
fn may_be_meant(log: &Log, known: &Run, now: &Run) -> bool {
    let shares = known.has_any(now.names());
    match is_interrupted(log, known) {
        true => shares || [known, now].iter().any(|run| run.names().any(|name| name == STDIN)),
        false => shares && known.complete && known.collection == now.collection,
    }
}

/// Whether another ingest than `known` wrote inputs that were added to those: they would be written twice. What a
/// complete one read from a pipe is gone, and the pipe is another one now.
fn has_added(log: &Log, other: &Run, known: &Run, now: &Run) -> bool {
    let added = now.inputs.iter().skip(known.inputs.len());
    let added = added.filter(|input| !other.complete || input.bytes.is_some());
    other.producer != known.producer
        && other.collection == now.collection
        && (other.complete || is_interrupted(log, other))
        && other.has_any(added.map(|input| input.name.as_str()))
}

fn new_producer() -> ProducerId {
    // The keys of each state are random.
    let [high, low] =
        [RandomState::new(), RandomState::new()].map(|state| u128::from(state.hash_one("ingest")));
    ProducerId::from_u128(high << 64 | low)
}

fn unknown_to_the_log(run: &Run, acknowledged: u64) -> CliError {
    let message = format!(
        "expected a log with at least {} records of {}, found one that knows none of them: it was restored from a \
         copy that was made before, or has forgotten the ingest",
        count(acknowledged),
        run.shown_inputs()
    );
    CliError::new(Exit::Failed, message)
        .help_run("cat", "shows what is there")
        .help("--forget-interrupted then ingests all of the input again")
}

fn note_sizes(last: &Run, now: &Run) {
    let shown = |size: Option<u64>| size.map_or("no known size".to_owned(), bytes);
    for (was, is) in last.inputs.iter().zip(&now.inputs).filter(|(was, is)| was.bytes != is.bytes) {
        let (name, was, is) = (&is.name, shown(was.bytes), shown(is.bytes));
        output::note(format_args!(
            "{name} had {was} when the ingest was interrupted and has {is} now; its lines are compared"
        ));
    }
}

enum Skipped {
    /// The input begins with all records that the log has of it.
    All(Place),
    /// Its first record is another one than that of a complete ingest.
    OtherInput,
}

/// Reads over the records that are in the log. All of them are compared: by their checksum, and one by one
/// where the log still has them.
fn skip(
    log: &Log,
    run: &Run,
    sequence: u64,
    chunks: &mut Chunks,
    encoder: &mut Encoder,
    progress: &Progress,
) -> Result<Skipped, CliError> {
    let in_log = Place::records_of(sequence);
    let mut written = Written::new(log, &run.sessions);
    let (mut place, mut payload) = (Place::default(), Vec::new());
    while place.records() < in_log {
        let Some(chunk) = chunks.next_chunk()? else {
            return Err(match chunks.is_cut() {
                true => CliError::new(Exit::Interrupted, "stopped while it compared the input with the log")
                    .help("nothing was written; run the same command again"),
                false => changed(format!(
                    "the input ends after {} records, but the log has {} of it",
                    count(place.records()),
                    count(in_log)
                )),
            });
        };
        let mut passed = 0;
        for (line, at) in chunk.lines() {
            if place.records() == in_log {
                break;
            }
            payload.clear();
            let stream = encoder.line(line, at, &mut payload)?;
            let is_other =
                place.records() == 0 && RecordsChecksum::of(stream, &payload) != run.first_checksum;
            if is_other && run.complete {
                chunks.unread(chunk.after(0));
                return Ok(Skipped::OtherInput);
            }
            if let Some(record) = written.next(place.records(), stream)?
                && (record.stream != stream || record.payload != payload)
            {
                return Err(changed(difference(&record, at, stream, &Names::of(log, None))));
            }
            if is_other {
                return Err(changed(format!(
                    "{at}: expected the record that was ingested first, found another one"
                )));
            }
            place.pass(stream, &payload);
            passed += 1;
        }
        chunks.unread(chunk.after(passed));
        progress.set_position(chunks.read_bytes());
        progress.set_message(format!("comparing {}", counted(place.records(), "record")));
    }
    match place.sequence() == sequence {
        true => Ok(Skipped::All(place)),
        false => Err(changed(format!(
            "expected the {} records that were ingested, found others by their checksum; those that differ are purged",
            count(in_log)
        ))),
    }
}

fn changed(message: String) -> CliError {
    CliError::new(Exit::BadInput, message)
        .help(format!("the input changed: resume with the unchanged input, {START_AGAIN}"))
}

fn difference(record: &Record, line: &InputLine, stream: StreamId, names: &Names) -> String {
    let (seq_id, expected) = (record.seq_id, names.shown(record.stream));
    if stream == record.stream {
        format!("{line}: expected the record that the log has at SeqId {seq_id}, found another one")
    } else {
        format!(
            "{line}: expected a record of collection {expected}, which the log has at SeqId {seq_id}, found one of {}",
            names.shown(stream)
        )
    }
}

/// The records of an ingest that the log still has.
///
/// In a session nobody else appends, so its records follow one another. A stream that was purged since is left
/// out.
struct Written<'a> {
    log: &'a Log,
    sessions: VecDeque<Session>,
    current: Option<(Session, Reader)>,
}

impl<'a> Written<'a> {
    fn new(log: &'a Log, sessions: &[Session]) -> Self {
        Written { log, sessions: sessions.iter().copied().collect(), current: None }
    }

    /// The record that was written after `records` others; `None` if it can't be found any more.
    fn next(&mut self, records: u64, stream: StreamId) -> Result<Option<Record>, CliError> {
        while let Some(session) = self.sessions.pop_front_if(|session| session.records <= records) {
            self.current = Some((session, self.log.reader(SeqId(session.after_seq_id + 1)..)?));
        }
        let Some((session, reader)) = &mut self.current else { return Ok(None) };
        let after = session.after_seq_id;
        let purged = |stream| self.log.purge_point(stream).is_some_and(|point| point.seq_id.0 > after);
        if purged(stream) {
            return Ok(None);
        }
        loop {
            match reader.next_record() {
                Ok(Some(record)) if purged(record.stream) => {}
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
