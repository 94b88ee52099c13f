//! The `inspect` command.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use stratalog::check::{self, ControlInfo, FrameInfo, FrameKind, InspectItem};
use stratalog::storage::DiskStorage;
use stratalog::{Cursor, Error, PurgePoint, StreamId};

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, hex, quantity, utc};
use crate::log_directory::parent_dir;
use crate::output::Output;

/// Dump the headers and frames of one log file, for debugging.
///
/// Segments, indexes, checkpoints and their .aside copies are detected by content. A torn tail is shown as
/// corruption; use `verify` to distinguish the two.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A file in a log directory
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
    /// Returns the directory that contains the file.
    pub(crate) fn dir(&self) -> &Path {
        parent_dir(&self.file)
    }
}

pub(crate) fn run(args: &Args, out: &mut Output) -> Result<Exit, CliError> {
    let name = args.file.file_name().and_then(|name| name.to_str());
    let Some(name) = name.filter(|_| !args.file.is_dir()) else {
        let message = format!("{} is not a file", args.file.display());
        return Err(CliError::new(Exit::Usage, message).help("specify a file in a log directory"));
    };
    std::fs::metadata(&args.file).map_err(CliError::io("open", &args.file))?;
    let storage = DiskStorage::existing(args.dir())?;
    let mut write_error = None;
    let result = check::inspect(&storage, name, &mut |item| {
        let result = if args.json {
            out.json(&to_json(&item, args.records))
        } else {
            print_item(&item, args.records, out)
        };
        result.map_err(|error| {
            write_error = Some(error);
            Error::Closed
        })
    });
    write_error.map_or(Ok(()), Err)?;
    result?;
    Ok(Exit::Success)
}

fn print_item(item: &InspectItem, records: bool, out: &mut Output) -> Result<(), CliError> {
    match item {
        InspectItem::Segment(info) => {
            let rewritten = if info.rewritten { " (rewritten)" } else { "" };
            writeln!(
                out,
                "segment{rewritten} of log {}: from SeqId {}, created when SeqId {} was durable, {}, salt \
                 {:08x}, {}",
                info.log_id,
                info.first_seq_id,
                info.durable_upto,
                utc(info.unix_micros),
                info.salt,
                bytes(info.file_bytes)
            )?;
            info.end_seq_id.map_or(Ok(()), |end| writeln!(out, "its SeqIds end before {end}"))
        }
        InspectItem::Frame(info) => print_frame(info, records, out),
        InspectItem::Corruption { position, expected, found, next_valid } => {
            let next = next_valid.map_or("no valid frame follows".to_owned(), |next| {
                format!("the next valid frame is at {next}")
            });
            writeln!(out, "{position:>12}  CORRUPT: expected {expected}, found {found}; {next}")
        }
        InspectItem::Unused { position, bytes, written: 0 } => {
            writeln!(out, "{position:>12}  {bytes} unused bytes, all zero")
        }
        InspectItem::Unused { position, bytes, written } => {
            writeln!(out, "{position:>12}  {bytes} unused bytes ({written} nonzero), no frames")
        }
        InspectItem::Index(info) => writeln!(
            out,
            "index of log {}: SeqIds {}..{}, frames up to {}, salt {:08x}, {} streams",
            info.log_id,
            info.first_seq_id,
            info.end_seq_id,
            info.data_end,
            info.salt,
            count(info.streams)
        ),
        InspectItem::IndexStream { stream, first_log_offset, frames } => {
            let positions = frames.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
            writeln!(out, "stream {stream} from log offset {first_log_offset}, frames at {positions}")
        }
        InspectItem::Checkpoint(info) => writeln!(
            out,
            "checkpoint {} of log {}: next SeqId {}, recovery starts in segment {} at {}, {}, {}, {} \
             streams, {} control records",
            info.generation,
            info.log_id,
            info.next_seq_id,
            info.scan_segment,
            info.scan_position,
            if info.clean { "clean shutdown" } else { "taken while open" },
            utc(info.unix_micros),
            count(info.streams),
            count(info.controls)
        ),
        InspectItem::CheckpointControl(control) => writeln!(out, "{control}"),
        InspectItem::CheckpointSegment(base) => writeln!(out, "segment from SeqId {base}"),
        InspectItem::CheckpointStream(stream) => writeln!(
            out,
            "stream {} with next log offset {}, SeqIds {} to {}",
            stream.stream,
            stream.last_log_offset.next(),
            stream.first_seq_id,
            stream.last_seq_id
        ),
        InspectItem::Other { bytes, written, preview } => {
            write!(out, "not a segment, index or checkpoint: {bytes} bytes ({written} nonzero)")?;
            if preview.is_empty() { writeln!(out) } else { writeln!(out, ", starting with {}", hex(preview)) }
        }
        other => writeln!(out, "{other:?}"),
    }
}

fn print_frame(info: &FrameInfo, records: bool, out: &mut Output) -> Result<(), CliError> {
    let record_count = info.record_bytes.len() as u64;
    let (seq, offset) = (info.first_seq_id.0, info.first_log_offset.0);
    let (position, time) = (info.position, utc(info.unix_micros));
    let committed = if info.committed_when_written { ", committed when written" } else { "" };
    let (durable, size) = (info.durable_upto, info.bytes);
    let state = format!("durable up to {durable}, {time}, {size} bytes{committed}");
    let (last, last_offset) = (seq + record_count.saturating_sub(1), offset + record_count.saturating_sub(1));
    match info.kind {
        FrameKind::Witness => {
            writeln!(out, "{position:>12}  witness: records before SeqId {seq} are durable, {time}")?;
        }
        FrameKind::Control => {
            writeln!(
                out,
                "{position:>12}  control: {} from SeqId {seq}, {state}",
                quantity(record_count, "record")
            )?;
        }
        _ => writeln!(
            out,
            "{position:>12}  batch: SeqIds {seq} to {last}, stream {} log offsets {offset} to \
             {last_offset}, {state}",
            info.stream
        )?,
    }
    for (seq_id, control) in &info.controls {
        writeln!(out, "{:>12}  SeqId {seq_id}: {control}", "")?;
    }
    if let Some(producer_info) = &info.producer {
        writeln!(out, "{:>12}  {producer_info}", "")?;
    }
    for (seq_id, len) in (seq..).zip(&info.record_bytes).filter(|_| records) {
        writeln!(out, "{:>12}  record: SeqId {seq_id}, {len} bytes", "")?;
    }
    for error in &info.corrupt_records {
        let (position, seq_id) = (error.position, seq + u64::from(error.index));
        let (expected, found) = (&error.expected, &error.found);
        writeln!(out, "{position:>12}  CORRUPT record: SeqId {seq_id}, expected {expected}, found {found}")?;
    }
    if let Some(error) = &info.corrupt_producer_sequence {
        let (position, expected, found) = (error.position, &error.expected, &error.found);
        writeln!(out, "{position:>12}  CORRUPT producer sequence: expected {expected}, found {found}")?;
    }
    Ok(())
}

fn to_json(item: &InspectItem, records: bool) -> Value {
    match item {
        InspectItem::Segment(info) => json!({
            "type": "segment", "log_id": info.log_id.to_string(), "first_seq_id": info.first_seq_id.0,
            "durable_upto": info.durable_upto.0, "unix_micros": info.unix_micros, "salt": info.salt,
            "rewritten": info.rewritten, "end_seq_id": info.end_seq_id.map(|end| end.0),
            "file_bytes": info.file_bytes,
        }),
        InspectItem::Frame(info) => frame_to_json(info, records),
        InspectItem::Corruption { position, expected, found, next_valid } => json!({
            "type": "corruption", "position": position, "expected": expected, "found": found,
            "next_valid": next_valid,
        }),
        InspectItem::Unused { position, bytes, written } => json!({
            "type": "unused", "position": position, "bytes": bytes, "written": written,
        }),
        InspectItem::Index(info) => json!({
            "type": "index", "log_id": info.log_id.to_string(), "first_seq_id": info.first_seq_id.0,
            "end_seq_id": info.end_seq_id.0, "data_end": info.data_end, "salt": info.salt,
            "streams": info.streams,
        }),
        InspectItem::IndexStream { stream, first_log_offset, frames } => json!({
            "type": "index_stream", "stream": stream.to_string(), "first_log_offset": first_log_offset.0,
            "frames": frames,
        }),
        InspectItem::Checkpoint(info) => json!({
            "type": "checkpoint", "log_id": info.log_id.to_string(), "generation": info.generation,
            "next_seq_id": info.next_seq_id.0, "scan_segment": info.scan_segment.0,
            "scan_position": info.scan_position, "unix_micros": info.unix_micros, "clean": info.clean,
            "streams": info.streams, "tombstones": info.tombstones, "controls": info.controls,
        }),
        InspectItem::CheckpointControl(control) => {
            with_fields(control_to_json(control), [("type", json!("checkpoint_control"))])
        }
        InspectItem::CheckpointSegment(base) => {
            json!({ "type": "checkpoint_segment", "first_seq_id": base.0 })
        }
        InspectItem::CheckpointStream(stream) => json!({
            "type": "checkpoint_stream", "stream": stream.stream.to_string(),
            "next_log_offset": stream.last_log_offset.next().0, "first_seq_id": stream.first_seq_id.0,
            "last_seq_id": stream.last_seq_id.0,
        }),
        InspectItem::Other { bytes, written, preview } => json!({
            "type": "other", "bytes": bytes, "written": written, "preview": hex(preview),
        }),
        other => json!({ "type": "other", "debug": format!("{other:?}") }),
    }
}

fn frame_to_json(info: &FrameInfo, records: bool) -> Value {
    let corrupt = info.corrupt_records.iter().map(|error| {
        json!({
            "seq_id": info.first_seq_id.0 + u64::from(error.index), "position": error.position,
            "expected": error.expected, "found": error.found,
        })
    });
    let kind = match info.kind {
        FrameKind::Witness => "witness",
        FrameKind::Control => "control",
        _ => "batch",
    };
    let is_batch = info.kind == FrameKind::Batch;
    let object = json!({
        "type": kind, "position": info.position, "bytes": info.bytes,
        "stream": is_batch.then(|| info.stream.to_string()), "first_seq_id": info.first_seq_id.0,
        "records": info.record_bytes.len(), "first_log_offset": is_batch.then_some(info.first_log_offset.0),
        "durable_upto": info.durable_upto.0, "committed_when_written": info.committed_when_written,
        "unix_micros": info.unix_micros, "corrupt": corrupt.collect::<Vec<_>>(),
    });
    let controls = info.controls.iter();
    let controls =
        controls.map(|(id, control)| with_fields(control_to_json(control), [("seq_id", json!(id.0))]));
    let lengths = records.then(|| ("record_bytes", json!(info.record_bytes)));
    let controls = (info.kind == FrameKind::Control).then(|| ("controls", controls.collect()));
    let producer_info = info.producer.as_ref();
    let producer = producer_info.map(|producer_info| ("producer", json!(producer_info.producer.to_string())));
    let sequence = producer_info.map(|producer_info| ("sequence", json!(producer_info.sequence)));
    let corrupt_sequence = info.corrupt_producer_sequence.as_ref().map(|error| {
        (
            "corrupt_producer_sequence",
            json!({ "position": error.position, "expected": error.expected, "found": error.found }),
        )
    });
    with_fields(object, [lengths, controls, producer, sequence, corrupt_sequence].into_iter().flatten())
}

/// Adds fields to a JSON object.
fn with_fields(object: Value, extra: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    let Value::Object(mut fields) = object else { return object };
    fields.extend(extra.into_iter().map(|(name, value)| (name.to_owned(), value)));
    Value::Object(fields)
}

fn control_to_json(control: &ControlInfo) -> Value {
    let cursor = |action: &str, cursor: &Cursor| {
        json!({
            "action": action, "stream": cursor.stream.to_string(), "cursor": cursor.name,
            "at_seq_id": cursor.seq_id.0, "at_log_offset": cursor.log_offset.0,
        })
    };
    let purge = |action: &str, stream: &StreamId, upto: &PurgePoint| {
        json!({
            "action": action, "stream": stream.to_string(), "upto_seq_id": upto.seq_id.0,
            "upto_log_offset": upto.log_offset.0,
        })
    };
    match control {
        ControlInfo::Advanced(target) => cursor("advanced", target),
        ControlInfo::RolledBack(target) => cursor("rolled back", target),
        ControlInfo::Dropped { stream, name } => {
            json!({ "action": "dropped", "stream": stream.to_string(), "cursor": name })
        }
        ControlInfo::Purged { stream, upto } => purge("purged", stream, upto),
        ControlInfo::Deleted { stream, upto } => purge("deleted", stream, upto),
        ControlInfo::Named { stream, name } => {
            json!({ "action": "named", "stream": stream.to_string(), "name": name })
        }
        ControlInfo::Attribute { stream, key, value } => json!({
            "action": "attribute", "stream": stream.to_string(), "key": key,
            "value": value.as_ref().map(|value| value.escape_ascii().to_string()),
        }),
        ControlInfo::Freed(freed) => {
            json!({ "action": "freed", "first_seq_id": freed.start().0, "last_seq_id": freed.end().0 })
        }
        ControlInfo::Produced { producer: info, stream, first_seq_id, first_log_offset, records } => json!({
            "action": "produced", "producer": info.producer.to_string(), "sequence": info.sequence,
            "stream": stream.to_string(), "first_seq_id": first_seq_id.0,
            "first_log_offset": first_log_offset.0, "records": records,
        }),
        ControlInfo::Forked { stream, source, seq_id, log_offset } => json!({
            "action": "forked", "stream": stream.to_string(), "source": source.to_string(),
            "upto_seq_id": seq_id.0, "upto_log_offset": log_offset.0,
        }),
        other => json!({ "action": other.to_string() }),
    }
}
