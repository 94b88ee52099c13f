//! The compatibility policy: the golden logs use every part of version 1 and stay readable, and files of a
//! newer version are left alone.
//!
//! Unlike the logs in `golden`, the ones written here are only read, so the writer may change how it arranges
//! its files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use stratalog::check::{self, Control, FrameKind, InspectItem};
use stratalog::ingest::{Encoding, Operation, OperationRecord, RecordView};
use stratalog::storage::MemoryStorage;
use stratalog::{CompactOptions, Durability, Error, Log, LogOffset, ProducerId, Retention, SeqId};
use testkit::clock::ClockedStorage;
use testkit::{
    batch, forge, in_memory, manual_options, open, open_follower, read_files, segment_names, stream,
};

use crate::golden::{Files, directory, golden};

type Writer = fn() -> Files;

/// Each of these logs has a file `NAME.txt` that lists its contents.
const LOGS: [(&str, Writer); 8] = [
    ("streams", write_streams),
    ("snapshot", write_snapshot),
    ("repaired", write_repaired),
    ("lossy", write_lossy),
    ("recycled", write_recycled),
    ("leftovers", write_leftovers),
    ("killed", write_killed),
    ("salvaged", write_salvaged),
];

fn files(storage: &MemoryStorage) -> Files {
    read_files(storage).into_iter().filter(|(name, _)| name != "spare").collect()
}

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
                    let (len, start) =
                        (record.payload.len(), record.payload.slice(..record.payload.len().min(40)));
                    let (seq_id, log_offset, time) = (record.seq_id, record.log_offset, record.unix_micros);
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
    for (name, _) in LOGS {
        let expected = fs::read_to_string(directory(name).with_extension("txt")).unwrap();
        let storage = in_memory(&golden(name));
        assert!(check::verify(&storage, &mut |_| {}).unwrap().is_clean(), "{name}");
        assert_eq!(describe(&open_follower(&manual_options(), &storage)), expected, "{name}");
        let log = open(&manual_options(), &storage);
        assert_eq!(describe(&log), expected, "{name}");
        log.stream(stream(9)).append(["new"]).unwrap();
        log.close().unwrap();
        assert!(check::verify(&storage, &mut |_| {}).unwrap().is_clean(), "{name}");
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
        ("operations", Operation::ALL.map(Operation::code).into()),
        ("encodings", codes(block("ingest/codec/encode.rs", "match record.encoding {"))),
        ("record fields", codes(block("ingest/codec/mod.rs", "mod flag {"))),
        ("metadata types", codes(block("ingest/codec/mod.rs", "mod tag {"))),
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
            assert!(!check::verify(storage.as_ref(), &mut |_| {}).unwrap().is_clean(), "{context}");
            assert_refused(testkit::repair(storage.as_ref()).expect_err(&context));
            match manual_options().open_storage(storage.clone()) {
                Err(error) => assert_refused(error),
                // Opening does not read the segments that a checkpoint covers.
                Ok(log) => {
                    assert!(name.ends_with(".segment") && *name != last_segment, "{context}: it was opened");
                    let is_newer = |result| matches!(result, Err(Error::UnsupportedVersion { .. }));
                    assert!(log.reader(..).unwrap().any(is_newer), "{context}");
                    let compacted = log.compact(&CompactOptions::new());
                    drop(log);
                    let after = read_files(storage.as_ref());
                    assert!(after.get(name) == before.get(name), "{context}: {compacted:?}");
                }
            }
        }
    }
}

/// Writes the logs that do not exist yet. A released one must never be replaced.
#[test]
#[ignore = "writes golden files"]
fn add_golden_logs() {
    for (name, write) in LOGS.into_iter().filter(|(name, _)| !directory(name).exists()) {
        let files = write();
        fs::create_dir(directory(name)).unwrap();
        files.iter().for_each(|(file, bytes)| fs::write(directory(name).join(file), bytes).unwrap());
        let contents = describe(&open_follower(&manual_options(), &in_memory(&files)));
        fs::write(directory(name).with_extension("txt"), contents).unwrap();
    }
}

/// Writes a deleted stream, a fork, every operation, skipped SeqIds and the ages.
fn write_streams() -> Files {
    let storage = MemoryStorage::new();
    let retention = Retention::new().max_age(Duration::from_secs(3600));
    let options = manual_options().durability(Durability::Buffered(None)).retention_up_to_cursors(retention);
    let log = open(&options, &storage);
    log.stream(stream(2)).append(["deleted"]).unwrap();
    log.stream(stream(2)).delete().unwrap();
    let source = log.stream(stream(3));
    for operation in Operation::ALL {
        let mut record = OperationRecord::new(operation, "id");
        if operation == Operation::Add {
            record = record.embedding(vec![1i32, -2]).encoding(Encoding::Int32);
        }
        let mut payload = Vec::new();
        record.encode_into(&mut payload).unwrap();
        source.append([payload]).unwrap();
    }
    source.cursor("reader").advance(source.seq_id_at(LogOffset(4)).unwrap().unwrap()).unwrap();
    source.cursor("reader").rollback(source.seq_id_at(LogOffset(2)).unwrap().unwrap()).unwrap();
    source.set_attribute("key", "value").unwrap();
    source.fork(stream(4), LogOffset(2)).unwrap();
    log.admin().continue_at(SeqId(1000)).unwrap();
    log.stream(stream(4)).append(["in the fork"]).unwrap();
    log.run_maintenance().unwrap();
    log.close().unwrap();
    files(&storage)
}

fn write_snapshot() -> Files {
    let snapshot = MemoryStorage::new();
    open(&manual_options(), &in_memory(&golden("closed"))).snapshot_to(&snapshot).unwrap();
    files(&snapshot)
}

/// Returns the closed golden log with a corrupt record in its first segment.
fn corrupt_log() -> MemoryStorage {
    let mut files = golden("closed");
    let segment = files.get_mut("00000000000000000001.segment").unwrap();
    let position = segment.windows(5).position(|bytes| bytes == b"third").unwrap();
    segment[position] ^= 1;
    in_memory(&files)
}

fn write_repaired() -> Files {
    let storage = corrupt_log();
    assert_eq!(testkit::repair(&storage).unwrap().lost_records(), 1);
    files(&storage)
}

/// Writes a repaired log that has lost a frame of an unknown stream, and the end of a producer's batch.
fn write_salvaged() -> Files {
    let storage = MemoryStorage::new();
    let log = open(&manual_options(), &storage);
    log.stream(stream(1)).append(batch(0, 2, 8).producer(ProducerId::from_u128(1), 1)).unwrap();
    for n in [2, 1] {
        log.stream(stream(n)).append(["record"]).unwrap();
    }
    let (mut damaged, name) = (files(&storage), segment_names(&storage).remove(0));
    let bytes = damaged.get_mut(&name).unwrap();
    let second = forge::frames(bytes)[1];
    bytes[second - 8..second + 64].fill(0);
    let storage = in_memory(&damaged);
    assert!(testkit::repair(&storage).unwrap().has_unknown_loss);
    files(&storage)
}

/// Writes a compacted segment with a loss marker.
fn write_lossy() -> Files {
    let storage = in_memory(&write_repaired());
    let log = open(&manual_options(), &storage);
    log.compact(&CompactOptions::new()).unwrap();
    log.close().unwrap();
    files(&storage)
}

/// Writes a log whose last segment ends in the frames of the file's earlier use.
fn write_recycled() -> Files {
    let storage = MemoryStorage::new();
    let log = open(&manual_options().recycle(true), &storage);
    let is_recycled = |name: &String| testkit::read_file(&storage, name)[60] == 2;
    for n in 0..100 {
        let appended = log.stream(stream(1)).append(batch(n, 1, 10_000)).unwrap();
        if segment_names(&storage).last().is_some_and(is_recycled) {
            break;
        }
        // The pool holds fewer files than the log has segments.
        log.stream(stream(1)).purge(SeqId(appended.first_seq_id.0.saturating_sub(16))).unwrap();
        log.run_maintenance().unwrap();
    }
    log.close().unwrap();
    files(&storage)
}

/// Writes a log that has a witness file, and no checkpoint.
fn write_killed() -> Files {
    let storage = ClockedStorage::at(0);
    let log = open(&manual_options(), &storage);
    log.stream(stream(1)).append(["witnessed"]).unwrap();
    storage.advance(10_000_000);
    log.run_maintenance().unwrap();
    let mut files = files(&storage.inner);
    files.values_mut().for_each(|bytes| bytes.truncate(4_608));
    files
}

/// Adds the files whose contents mean nothing to the closed golden log.
fn write_leftovers() -> Files {
    let mut files = golden("closed");
    let lock = format!("{:63}\n", "stratalog, process 7 in pid:[4026531836]");
    files.insert("LOCK".into(), lock.into_bytes());
    files.insert("00000000000000000002.free".into(), files["00000000000000000005.segment"].clone());
    for name in ["spare", "stratalog.reserve", "checkpoint-0.tmp", "00000000000000000001-9000.aside", "notes"]
    {
        files.insert(name.into(), vec![0; 64]);
    }
    files
}
