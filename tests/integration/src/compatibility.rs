//! The compatibility policy: the golden logs use every part of version 1 and stay readable, and files of a
//! newer version are left alone.
//!
//! Unlike the logs in `golden`, these are only read, so the writer may change how it arranges
//! its files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::sync::Arc;

use stratalog::check;
use stratalog::ingest::{Operation, OperationRecord, RecordView};
use stratalog::internal::{Control, FrameKind, InspectItem};
use stratalog::{CompactOptions, Error, Log};
use testkit::{forge, in_memory, manual_options, open, open_follower, read_files, segment_names, stream};

use crate::golden::{Files, directory, golden};

/// Each of these logs has a file `NAME.txt` that lists its contents.
const LOGS: [&str; 8] =
    ["streams", "snapshot", "repaired", "lossy", "recycled", "leftovers", "killed", "salvaged"];

fn all_logs() -> BTreeMap<String, Files> {
    let entries = fs::read_dir(directory("")).unwrap().map(|entry| entry.unwrap());
    let directories = entries.filter(|entry| entry.path().is_dir());
    let names = directories.map(|entry| entry.file_name().into_string().unwrap());
    names.map(|name| (name.clone(), golden(&name))).collect()
}

/// Lists the state that a log exposes.
fn describe(log: &Log) -> String {
    let mut text = String::new();
    if let Some(origin) = log.admin().origin() {
        writeln!(text, "snapshot up to {}", origin.seq_id).unwrap();
    }
    for stats in log.streams() {
        let stream = log.stream(stats.stream);
        let purged = stream.purge_point().map(|point| (point.seq_id.0, point.log_offset.0));
        writeln!(text, "stream {}, purged {purged:?}, attributes {:?}", stream.id(), stream.attributes())
            .unwrap();
        for cursor in stream.cursors() {
            writeln!(text, "  cursor {} at {} {}", cursor.name, cursor.seq_id, cursor.log_offset).unwrap();
        }
        for record in stream.read(..).unwrap() {
            match record {
                Ok(record) => {
                    let len = record.payload.len();
                    let start = record.payload.slice(..record.payload.len().min(40));
                    let seq_id = record.seq_id;
                    let log_offset = record.log_offset;
                    let time = record.unix_micros;
                    writeln!(text, "  {seq_id} {log_offset} at {time}, {len} bytes: {start:x}").unwrap();
                }
                Err(error) => writeln!(text, "  error: {:?}", error.kind()).unwrap(),
            }
        }
    }
    text
}

#[test]
fn golden_logs_keep_their_contents() {
    for name in LOGS {
        let expected = fs::read_to_string(directory(name).with_extension("txt")).unwrap();
        let storage = in_memory(&golden(name));
        assert!(check::verify_storage(&storage, &mut |_| {}).unwrap().is_clean(), "{name}");
        assert_eq!(describe(&open_follower(&manual_options(), &storage)), expected, "{name}");
        let log = open(&manual_options(), &storage);
        assert_eq!(describe(&log), expected, "{name}");
        log.stream(stream(9)).append(["new"]).unwrap();
        log.close().unwrap();
        assert!(check::verify_storage(&storage, &mut |_| {}).unwrap().is_clean(), "{name}");
    }
}

fn source(file: &str) -> String {
    fs::read_to_string(format!("{}/../../src/stratalog/src/{file}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// Returns the code lines of the block that starts with `opening` in a file of the library.
fn block(file: &str, opening: &str) -> Vec<String> {
    let text = source(file);
    let lines = text.split_once(opening).unwrap().1.lines().skip(1).map(str::trim);
    let lines = lines.take_while(|line| !line.starts_with('}')).filter(|line| !line.starts_with("//"));
    lines.map(str::to_owned).collect()
}

/// Returns the numbers with which lines end, as in `Batch = 1,`.
fn codes(lines: impl IntoIterator<Item = impl AsRef<str>>) -> BTreeSet<u8> {
    let code = |line: &str| line.trim_end_matches([',', ';']).rsplit(' ').next()?.parse().ok();
    lines.into_iter().filter_map(|line| code(line.as_ref())).collect()
}

fn bits(flags: u8) -> impl Iterator<Item = u8> {
    (0..8).map(|bit| 1 << bit).filter(move |bit| flags & bit != 0)
}

/// The codes of each kind that the golden logs contain.
#[derive(Default)]
struct Used(BTreeMap<&'static str, BTreeSet<u8>>);

impl Used {
    fn add(&mut self, kind: &'static str, codes: impl IntoIterator<Item = u8>) {
        self.0.entry(kind).or_default().extend(codes);
    }

    fn add_item(&mut self, file: &[u8], item: InspectItem) {
        match item {
            InspectItem::Segment(_) => self.add("segment flags", bits(file[60])),
            InspectItem::Checkpoint(_) => self.add("checkpoint flags", bits(file[72])),
            InspectItem::Control(Control::Produced(_)) => {
                self.add("control kinds", [forge::PRODUCED]);
            }
            InspectItem::Frame(frame) => {
                let bytes = &file[frame.position as usize..];
                self.add("frame kinds", [bytes[4]]);
                self.add("frame flags", bits(bytes[5]));
                let is_loss = frame.header.kind == FrameKind::Witness
                    && frame.header.durable_upto + 1 < frame.header.first_seq;
                self.add("loss markers", is_loss.then_some(1));
                let mut body = &bytes[forge::body(bytes, 0)..];
                for len in frame.record_bytes.into_iter().map(|len| len as usize) {
                    match frame.header.kind {
                        FrameKind::Control => self.add("control kinds", [body[0]]),
                        _ => self.add_payload(&body[..len]),
                    }
                    body = &body[len.next_multiple_of(8)..];
                }
            }
            _ => {}
        }
    }

    fn add_payload(&mut self, payload: &[u8]) {
        let Ok(record) = RecordView::decode(payload.to_vec().into()) else { return };
        self.add("operations", [payload[1]]);
        self.add("encodings", [payload[2]]);
        self.add("record fields", bits(payload[3]));
        for (_, value) in record.to_record().metadata.unwrap_or_default().iter() {
            let mut alone = Vec::new();
            OperationRecord::add("").metadata_entry("", value.clone()).encode_into(&mut alone).unwrap();
            self.add("metadata types", [alone[30]]);
        }
    }
}

#[test]
fn golden_logs_use_every_code() {
    let mut used = Used::default();
    for files in all_logs().into_values() {
        let storage = in_memory(&files);
        for (name, bytes) in &files {
            testkit::inspect(&storage, name).into_iter().for_each(|item| used.add_item(bytes, item));
        }
    }
    let flags = |file| codes(source(file).lines().filter(|line| line.contains("const FLAG_")));
    let declared = [
        ("segment flags", flags("format/segment_header.rs")),
        ("checkpoint flags", flags("format/checkpoint.rs")),
        ("frame flags", flags("format/frame.rs")),
        ("frame kinds", codes(block("format/frame.rs", "enum Kind {"))),
        ("loss markers", [1].into()),
        ("control kinds", codes(block("format/control.rs", "enum ControlKind {"))),
        ("operations", Operation::ALL.iter().copied().map(Operation::code).collect()),
        ("encodings", codes(block("ingest/record/codec/encode.rs", "match record.encoding {"))),
        ("record fields", codes(block("ingest/record/codec/mod.rs", "mod flag {"))),
        ("metadata types", codes(block("ingest/record/codec/mod.rs", "mod tag {"))),
    ];
    assert_eq!(used.0, declared.into(), "a new code needs a new format version and a golden log");
}

#[test]
fn golden_logs_have_every_kind_of_file() {
    let patterns = [
        ("Segment(u64)", ".segment"),
        ("Index(u64)", ".index"),
        ("Checkpoint", "checkpoint-"),
        ("Lock", "LOCK"),
        ("Spare", "spare"),
        ("Reserve", "stratalog.reserve"),
        ("Ages", "stratalog.ages"),
        ("Witness", "stratalog.witness"),
        ("Recycled", ".free"),
        ("Quarantined", ".aside"),
        ("Origin", "ORIGIN"),
        ("Temporary", ".tmp"),
        ("Foreign", "notes"),
    ];
    assert_eq!(block("segment/names.rs", "enum FileKind {"), patterns.map(|(kind, _)| format!("{kind},")));
    let names: Vec<String> = all_logs().into_values().flat_map(Files::into_keys).collect();
    for (kind, pattern) in patterns {
        assert!(names.iter().any(|name| name.contains(pattern)), "no golden file of kind {kind}");
    }
}

/// Returns the log with `name` as a later version might write it: a common header and then anything.
fn with_newer_file(files: &Files, name: &str, len: usize) -> Files {
    let mut files = files.clone();
    let bytes = files.get_mut(name).unwrap();
    bytes.truncate(len);
    bytes[8] = 2;
    let covered = if name.ends_with(".segment") { bytes.len().min(128) } else { bytes.len() };
    forge::update_checksum(&mut bytes[..covered]);
    files
}

#[test]
fn newer_files_are_refused_and_left_unchanged() {
    // Indexes, ages and the witness file are omitted, since they are derived from the segments and can always be replaced.
    let is_primary = |name: &&String| {
        name.ends_with(".segment") || ["checkpoint-0", "checkpoint-1", "ORIGIN"].contains(&name.as_str())
    };
    for (log_name, original) in all_logs() {
        let last_segment = segment_names(&in_memory(&original)).pop().unwrap();
        for (name, len) in original.keys().filter(is_primary).flat_map(|n| [(n, 32), (n, usize::MAX)]) {
            let context = format!("{log_name}/{name}, up to {len} bytes");
            let storage = Arc::new(in_memory(&with_newer_file(&original, name, len)));
            let before = read_files(storage.as_ref());
            let assert_refused = |error: Error| {
                let is_newer =
                    matches!(&error, Error::UnsupportedVersion { file, found: 2, .. } if file == name);
                assert!(is_newer, "{context}: {error}");
                assert!(read_files(storage.as_ref()) == before, "{context}: the log was modified");
            };
            assert_refused(check::verify_storage(storage.as_ref(), &mut |_| {}).expect_err(&context));
            assert_refused(testkit::repair(storage.as_ref()).expect_err(&context));
            match manual_options().open_storage(storage.clone()) {
                Err(error) => assert_refused(error),
                // Opening does not read the segments that a checkpoint covers.
                Ok(log) => {
                    assert!(name.ends_with(".segment") && *name != last_segment, "{context}: it was opened");
                    let is_newer = |result| matches!(result, Err(Error::UnsupportedVersion { .. }));
                    assert!(log.read(..).unwrap().any(is_newer), "{context}");
                    let compacted = log.compact(&CompactOptions::new());
                    drop(log);
                    let after = read_files(storage.as_ref());
                    assert!(after.get(name) == before.get(name), "{context}: {compacted:?}");
                }
            }
        }
    }
}
