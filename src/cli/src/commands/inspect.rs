//! `inspect`: the content of one file of a log, with positions, for people.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use stratalog::check::{self, ControlFacts, FrameFacts, FrameKind, Inspected};
use stratalog::storage::DiskStorage;
use stratalog::{Cursor, Error, PurgePoint, StreamId};

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, hex, utc};
use crate::output::Output;

/// Show the content of one file of a log: frames with positions, damage, headers.
///
/// The first bytes of the file tell what it is: a segment, an index or a checkpoint, also a copy
/// that a repair kept aside. A torn end of a segment is shown as damage too; `verify` tells the two
/// apart.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A file in the directory of a log
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Also show the length of each record
    #[arg(long)]
    records: bool,
    /// Print one JSON object for each line of text
    #[arg(long)]
    json: bool,
}

impl Args {
    /// The directory of the file.
    pub(crate) fn dir(&self) -> &Path {
        self.file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let name = args.file.file_name().and_then(|name| name.to_str());
    let Some(name) = name.filter(|_| !args.file.is_dir()) else {
        let message = format!("expected a file, found something else: {}", args.file.display());
        return Err(CliError::new(Exit::Usage, message).help("name a file in the directory of a log"));
    };
    std::fs::metadata(&args.file).map_err(CliError::on("open", &args.file))?;
    let storage = DiskStorage::existing(args.dir())?;
    let mut write_error = None;
    let inspected = check::inspect(&storage, name, &mut |item| {
        let written = match args.json {
            true => out.json(&object(&item, args.records)),
            false => text(&item, args.records, out),
        };
        written.map_err(|error| {
            write_error = Some(error);
            Error::Closed
        })
    });
    write_error.map_or(Ok(()), Err)?;
    inspected?;
    Ok(Exit::Success)
}

fn text(item: &Inspected, records: bool, out: &mut Output) -> Result<(), CliError> {
    match item {
        Inspected::Segment(facts) => {
            let rewritten = if facts.rewritten { ", rewritten without some of its records" } else { "" };
            writeln!(
                out,
                "segment{rewritten} of log {}: from SeqId {}, created when SeqId {} was durable, {}, salt {:08x}, {}",
                hex(&facts.log_id),
                facts.first_seq_id,
                facts.durable_upto,
                utc(facts.unix_micros),
                facts.salt,
                bytes(facts.file_bytes)
            )?;
            facts.end_seq_id.map_or(Ok(()), |end| writeln!(out, "its SeqIds end before {end}"))
        }
        Inspected::Frame(facts) => frame(facts, records, out),
        Inspected::Damage { position, expected, found, next_valid } => {
            let next = next_valid
                .map_or("no valid frame follows".to_owned(), |at| format!("the next valid frame is at {at}"));
            writeln!(out, "{position:>12}  DAMAGED: expected {expected}, found {found}; {next}")
        }
        Inspected::Unused { position, bytes, written: 0 } => {
            writeln!(out, "{position:>12}  {bytes} unused bytes, all zero")
        }
        Inspected::Unused { position, bytes, written } => {
            writeln!(out, "{position:>12}  {bytes} unused bytes, {written} of them not zero, no frames")
        }
        Inspected::Index(facts) => writeln!(
            out,
            "index of log {}: SeqIds {} to before {}, frames up to {}, salt {:08x}, {} streams",
            hex(&facts.log_id),
            facts.first_seq_id,
            facts.end_seq_id,
            facts.data_end,
            facts.salt,
            count(facts.streams)
        ),
        Inspected::IndexStream { stream, first_log_offset, frames } => {
            let positions = frames.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
            writeln!(out, "stream {stream} from log_offset {first_log_offset}, frames at {positions}")
        }
        Inspected::Checkpoint(facts) => writeln!(
            out,
            "checkpoint {} of log {}: next SeqId {}, recovery starts in segment {} at {}, {}, {}, {} streams, \
             {} cursors, purges, freed ranges and producers",
            facts.generation,
            hex(&facts.log_id),
            facts.next_seq_id,
            facts.scan_segment,
            facts.scan_position,
            if facts.clean { "closed" } else { "not closed" },
            utc(facts.unix_micros),
            count(facts.streams),
            count(facts.controls)
        ),
        Inspected::CheckpointControl(control) => writeln!(out, "{control}"),
        Inspected::CheckpointSegment(base) => writeln!(out, "segment from SeqId {base}"),
        Inspected::CheckpointStream(stream) => writeln!(
            out,
            "stream {} with next log_offset {}, SeqIds {} to {}",
            stream.stream,
            stream.last_log_offset.next(),
            stream.first_seq_id,
            stream.last_seq_id
        ),
        Inspected::Other { bytes, written, head } => {
            write!(out, "no segment, index or checkpoint: {bytes} bytes, {written} of them not zero")?;
            if head.is_empty() { writeln!(out) } else { writeln!(out, "; the first ones are {}", hex(head)) }
        }
        other => writeln!(out, "{other:?}"),
    }
}

fn frame(facts: &FrameFacts, records: bool, out: &mut Output) -> Result<(), CliError> {
    let number = facts.record_bytes.len() as u64;
    let (seq, offset) = (facts.first_seq_id.0, facts.first_log_offset.0);
    let (position, time) = (facts.position, utc(facts.unix_micros));
    let committed = if facts.committed_when_written { ", committed when written" } else { "" };
    let (durable, size) = (facts.durable_upto, facts.bytes);
    let state = format!("durable up to {durable}, {time}, {size} bytes{committed}");
    let (last, last_offset) = (seq + number.saturating_sub(1), offset + number.saturating_sub(1));
    match facts.kind {
        FrameKind::Witness => {
            writeln!(out, "{position:>12}  witness: all before SeqId {seq} is durable, {time}")?;
        }
        FrameKind::Control => {
            let plural = if number == 1 { "" } else { "s" };
            writeln!(out, "{position:>12}  control: {number} record{plural} from SeqId {seq} on, {state}")?;
        }
        _ => writeln!(
            out,
            "{position:>12}  batch: SeqIds {seq} to {last}, stream {} log_offsets {offset} to {last_offset}, {state}",
            facts.stream
        )?,
    }
    for (seq_id, control) in &facts.controls {
        writeln!(out, "{:>12}  SeqId {seq_id}: {control}", "")?;
    }
    if let Some(note) = &facts.note {
        writeln!(out, "{:>12}  {note}", "")?;
    }
    for (seq_id, len) in (seq..).zip(&facts.record_bytes).filter(|_| records) {
        writeln!(out, "{:>12}  record: SeqId {seq_id}, {len} bytes", "")?;
    }
    for bad in &facts.damaged {
        let (position, seq_id) = (bad.position, seq + u64::from(bad.number));
        let (expected, found) = (&bad.expected, &bad.found);
        writeln!(out, "{position:>12}  DAMAGED record: SeqId {seq_id}, expected {expected}, found {found}")?;
    }
    if let Some(bad) = &facts.damaged_note {
        let (position, expected, found) = (bad.position, &bad.expected, &bad.found);
        writeln!(out, "{position:>12}  DAMAGED producer note: expected {expected}, found {found}")?;
    }
    Ok(())
}

fn object(item: &Inspected, records: bool) -> Value {
    match item {
        Inspected::Segment(facts) => json!({
            "type": "segment", "log_id": hex(&facts.log_id), "first_seq_id": facts.first_seq_id.0,
            "durable_upto": facts.durable_upto.0, "unix_micros": facts.unix_micros, "salt": facts.salt,
            "rewritten": facts.rewritten, "end_seq_id": facts.end_seq_id.map(|end| end.0),
            "file_bytes": facts.file_bytes,
        }),
        Inspected::Frame(facts) => frame_object(facts, records),
        Inspected::Damage { position, expected, found, next_valid } => json!({
            "type": "damage", "position": position, "expected": expected, "found": found, "next_valid": next_valid,
        }),
        Inspected::Unused { position, bytes, written } => json!({
            "type": "unused", "position": position, "bytes": bytes, "written": written,
        }),
        Inspected::Index(facts) => json!({
            "type": "index", "log_id": hex(&facts.log_id), "first_seq_id": facts.first_seq_id.0,
            "end_seq_id": facts.end_seq_id.0, "data_end": facts.data_end, "salt": facts.salt,
            "streams": facts.streams,
        }),
        Inspected::IndexStream { stream, first_log_offset, frames } => json!({
            "type": "index_stream", "stream": stream.to_string(), "first_log_offset": first_log_offset.0,
            "frames": frames,
        }),
        Inspected::Checkpoint(facts) => json!({
            "type": "checkpoint", "log_id": hex(&facts.log_id), "generation": facts.generation,
            "next_seq_id": facts.next_seq_id.0, "scan_segment": facts.scan_segment.0,
            "scan_position": facts.scan_position, "unix_micros": facts.unix_micros, "clean": facts.clean,
            "streams": facts.streams, "controls": facts.controls,
        }),
        Inspected::CheckpointControl(control) => {
            with(control_object(control), [("type", json!("checkpoint_control"))])
        }
        Inspected::CheckpointSegment(base) => json!({ "type": "checkpoint_segment", "first_seq_id": base.0 }),
        Inspected::CheckpointStream(stream) => json!({
            "type": "checkpoint_stream", "stream": stream.stream.to_string(),
            "next_log_offset": stream.last_log_offset.next().0, "first_seq_id": stream.first_seq_id.0,
            "last_seq_id": stream.last_seq_id.0,
        }),
        Inspected::Other { bytes, written, head } => json!({
            "type": "other", "bytes": bytes, "written": written, "head": hex(head),
        }),
        other => json!({ "type": "other", "shown": format!("{other:?}") }),
    }
}

fn frame_object(facts: &FrameFacts, records: bool) -> Value {
    let damaged = facts.damaged.iter().map(|bad| {
        json!({
            "seq_id": facts.first_seq_id.0 + u64::from(bad.number), "position": bad.position,
            "expected": bad.expected, "found": bad.found,
        })
    });
    let kind = match facts.kind {
        FrameKind::Witness => "witness",
        FrameKind::Control => "control",
        _ => "batch",
    };
    let batch = facts.kind == FrameKind::Batch;
    let object = json!({
        "type": kind, "position": facts.position, "bytes": facts.bytes,
        "stream": batch.then(|| facts.stream.to_string()), "first_seq_id": facts.first_seq_id.0,
        "records": facts.record_bytes.len(), "first_log_offset": batch.then_some(facts.first_log_offset.0),
        "durable_upto": facts.durable_upto.0, "committed_when_written": facts.committed_when_written,
        "unix_micros": facts.unix_micros, "damaged": damaged.collect::<Vec<_>>(),
    });
    let controls = facts.controls.iter();
    let controls = controls.map(|(id, control)| with(control_object(control), [("seq_id", json!(id.0))]));
    let lengths = records.then(|| ("record_bytes", json!(facts.record_bytes)));
    let controls = (facts.kind == FrameKind::Control).then(|| ("controls", controls.collect()));
    let note = facts.note.as_ref();
    let producer = note.map(|note| ("producer", json!(note.producer.to_string())));
    let sequence = note.map(|note| ("sequence", json!(note.sequence)));
    let damaged_note = facts.damaged_note.as_ref().map(|bad| {
        ("damaged_note", json!({ "position": bad.position, "expected": bad.expected, "found": bad.found }))
    });
    with(object, [lengths, controls, producer, sequence, damaged_note].into_iter().flatten())
}

/// The object with more fields.
fn with(object: Value, more: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    let Value::Object(mut fields) = object else { return object };
    fields.extend(more.into_iter().map(|(name, value)| (name.to_owned(), value)).collect::<Map<_, _>>());
    Value::Object(fields)
}

fn control_object(control: &ControlFacts) -> Value {
    let cursor = |what: &str, cursor: &Cursor| {
        json!({
            "what": what, "stream": cursor.stream.to_string(), "cursor": cursor.name,
            "at_seq_id": cursor.seq_id.0, "at_log_offset": cursor.log_offset.0,
        })
    };
    let purge = |what: &str, stream: &StreamId, upto: &PurgePoint| {
        json!({
            "what": what, "stream": stream.to_string(), "upto_seq_id": upto.seq_id.0,
            "upto_log_offset": upto.log_offset.0,
        })
    };
    match control {
        ControlFacts::Advanced(at) => cursor("advanced", at),
        ControlFacts::RolledBack(at) => cursor("rolled back", at),
        ControlFacts::Dropped { stream, name } => {
            json!({ "what": "dropped", "stream": stream.to_string(), "cursor": name })
        }
        ControlFacts::Purged { stream, upto } => purge("purged", stream, upto),
        ControlFacts::Deleted { stream, upto } => purge("deleted", stream, upto),
        ControlFacts::Named { stream, name } => {
            json!({ "what": "named", "stream": stream.to_string(), "name": name })
        }
        ControlFacts::Freed(freed) => {
            json!({ "what": "freed", "first_seq_id": freed.start().0, "last_seq_id": freed.end().0 })
        }
        ControlFacts::Produced { note, stream, first_seq_id, first_log_offset, records } => json!({
            "what": "produced", "producer": note.producer.to_string(), "sequence": note.sequence,
            "stream": stream.to_string(), "first_seq_id": first_seq_id.0,
            "first_log_offset": first_log_offset.0, "records": records,
        }),
        ControlFacts::Forked { stream, source, seq_id, log_offset } => json!({
            "what": "forked", "stream": stream.to_string(), "source": source.to_string(),
            "upto_seq_id": seq_id.0, "upto_log_offset": log_offset.0,
        }),
        other => json!({ "what": other.to_string() }),
    }
}
