//! Files with valid checksums whose contents contradict the log. Reads must not return wrong records,
//! opening must not delete data, and `verify` must reject any log that fails to open. A repair may fail.

use std::sync::Arc;

use stratalog::storage::MemoryStorage;
use stratalog::{CompactOptions, Record, SeqId};
use testkit::forge::{self, Checkpoint, Control, Index};

use super::support::{
    ScanResult, append, assert_clean, assert_repaired, closed_log, file_names, frames, image, open, options,
    read_all, read_file, records_in, repair, scan_log, segment_base, segments, stream, verify, write,
};

fn forge_checkpoints(storage: &MemoryStorage, change: impl Fn(&mut Checkpoint)) {
    for name in file_names(storage, "").into_iter().filter(|name| name.starts_with("checkpoint-")) {
        let name = name.as_str();
        let mut checkpoint = Checkpoint::parse(&read_file(storage, name));
        change(&mut checkpoint);
        write(storage, name, &checkpoint.bytes());
    }
}

/// Asserts that writable and read-only opens fail without changing any file, and that `verify` agrees.
fn assert_rejected(storage: &MemoryStorage, context: &str) {
    let before = image(storage);
    let Err(error) = open(storage) else { panic!("{context}: opened") };
    assert!(error.is_corruption() && error.to_string().contains("repair"), "{context}: {error}");
    let reader = options().open_storage_read_only(Arc::new(storage.clone()));
    assert!(reader.is_err_and(|error| error.is_corruption()), "{context}: opened read-only");
    let after = image(storage);
    for (name, bytes) in before.iter().filter(|(name, _)| *name != "LOCK") {
        assert!(after.get(name) == Some(bytes), "{context}: opening changed {name}");
    }
    assert!(!verify(storage).is_clean(), "{context}: open failed but verify passed");
}

/// Repairs a log and returns `true`, unless its files contradict each other too much for that.
fn try_repair(storage: &MemoryStorage, context: &str) -> bool {
    let result = repair(storage).inspect(|_| assert_clean(storage, context));
    result.inspect_err(|error| assert!(error.is_corruption(), "{context}: {error}")).is_ok()
}

fn bases(storage: &MemoryStorage) -> Vec<u64> {
    segments(storage).iter().map(|name| segment_base(name)).collect()
}

#[test]
fn forged_index_never_returns_records_of_other_streams() {
    let storage = closed_log();
    let expected = records_in(&storage);
    let mut forged = 0;
    for name in file_names(&storage, ".index") {
        let mut index = Index::parse(&read_file(&storage, &name));
        for k in 1..index.runs.len() {
            index.runs[k - 1].frames = index.runs[k].frames.clone();
            forged += 1;
        }
        write(&storage, &name, &index.bytes());
    }
    assert!(forged > 3);
    assert!(!verify(&storage).is_clean());
    let repaired = storage.copy().unwrap();
    let log = open(&storage).unwrap();
    for n in 0..5 {
        let scan = ScanResult::collect(log.stream(stream(n)).read(..).unwrap());
        let remaining = expected.iter().filter(|record| record.stream == stream(n)).count();
        assert!(scan.records.iter().all(|record| expected.contains(record) && record.stream == stream(n)));
        assert!(
            scan.records.len() == remaining || !scan.errors.is_empty(),
            "stream {n} ends without an error"
        );
    }
    for record in &expected {
        if let Ok(actual) = log.stream(record.stream).record(record.log_offset) {
            assert_eq!(actual.as_ref(), Some(record));
        }
    }
    // A purge that relies on the forged index must not free live records.
    log.stream(stream(1)).purge(SeqId(expected.len() as u64)).unwrap();
    let remaining = |record: &&Record| record.stream != stream(1);
    assert_eq!(
        read_all(&log).iter().collect::<Vec<_>>(),
        expected.iter().filter(remaining).collect::<Vec<_>>()
    );
    _ = repair(&repaired).unwrap();
    assert_repaired(&repaired, &expected, &(0..0), "indexes");
}

#[test]
fn live_segments_marked_as_freed_are_not_removed() {
    let original = closed_log();
    let expected = records_in(&original);
    let bases = bases(&original);
    let last = *bases.last().unwrap();
    for (first, end) in [(1, last), (1, bases[1]), (bases[1], last), (1, expected.len() as u64 + 1)] {
        let storage = original.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| checkpoint.controls.push(Control::freed(first, end)));
        let context = format!("freed {first} to {end}");
        assert_rejected(&storage, &context);
        let findings = format!("{:?}", verify(&storage).findings);
        assert!(!findings.contains("no records will be lost"), "{context}: {findings}");
        assert_eq!(repair(&storage).unwrap().lost_records(), end - first, "{context}");
    }
}

/// Unless `verify` catches this, it goes unnoticed until the next append to the stream.
#[test]
fn wrong_first_seq_id_of_freed_stream_is_detected() {
    let storage = MemoryStorage::new();
    let session = |n: u64, purges: bool| {
        let log = open(&storage).unwrap();
        log.stream(stream(n)).append(["one"]).unwrap();
        purges.then(|| log.stream(stream(2)).purge(log.committed()).unwrap());
        log.close().unwrap();
    };
    session(1, false);
    session(2, false);
    session(1, false);
    session(1, true);
    assert!(verify(&storage).is_clean() && !bases(&storage).contains(&2), "{:?}", bases(&storage));
    forge_checkpoints(&storage, |checkpoint| {
        let freed_stream = checkpoint.streams.iter_mut().find(|entry| entry.id == *stream(2).as_bytes());
        freed_stream.unwrap().first_seq = 1;
    });
    assert!(!verify(&storage).is_clean());
    try_repair(&storage, "first SeqId");
}

/// Applies `change` to the first control record and fixes its checksum.
fn forge_first_control(storage: &MemoryStorage, change: impl Fn(&mut [u8])) {
    for name in segments(storage) {
        let mut bytes = read_file(storage, &name);
        if let Some(position) =
            forge::frames(&bytes).into_iter().find(|position| forge::kind(&bytes, *position) == 3)
        {
            let body = forge::body(&bytes, position);
            change(&mut bytes[body..]);
            forge::update_frame_checksums(&mut bytes, position);
            return write(storage, &name, &bytes);
        }
    }
    panic!("the log has no control record");
}

/// Returns a crashed log that contains a cursor update and a purge, and its records.
fn log_with_controls() -> (MemoryStorage, Vec<Record>) {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    (0..40).for_each(|n| append(&log, n));
    log.checkpoint().unwrap();
    log.stream(stream(0)).cursor("reader").advance(SeqId(9)).unwrap();
    log.stream(stream(3)).purge(SeqId(3)).unwrap();
    (40..60).for_each(|n| append(&log, n));
    let storage = storage.copy().unwrap();
    let expected = records_in(&storage);
    (storage, expected)
}

#[test]
fn control_record_with_future_seq_id_is_rejected() {
    let (original, expected) = log_with_controls();
    for kind in 1..8 {
        for (seq, log_offset) in [(1 << 62, 1), (1 << 62, (1 << 62) + 9), (40_000, 40_001), (9, 1 << 62)] {
            if kind == 3 || (kind == forge::FREED && seq == 9) {
                continue;
            }
            let storage = original.copy().unwrap();
            forge_first_control(&storage, |body| {
                let has_name = u16::from_le_bytes([body[2], body[3]]) > 0;
                body[0] = if has_name && kind > 2 { 1 } else { kind };
                forge::put(body, 8, seq);
                forge::put(body, 16, log_offset);
            });
            let context = format!("kind {kind}, SeqId {seq}, log offset {log_offset}");
            assert_rejected(&storage, &context);
            assert!(repair(&storage).unwrap().warning().is_some(), "{context}");
            let remaining = scan_log(&open(&storage).unwrap()).records;
            assert!(expected.iter().all(|record| remaining.contains(record)), "{context}");
        }
    }
}

/// Recovery discards the checkpoint and rebuilds its state from the frames.
#[test]
fn checkpoint_with_impossible_seq_id_is_ignored() {
    let (original, expected) = log_with_controls();
    for seq in [1 << 62, 1 << 40] {
        let storage = original.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| {
            let control = Control::freed(seq, 1);
            checkpoint.controls.push(Control { kind: forge::PURGE, stream: [9; 16], ..control });
        });
        assert!(!verify(&storage).is_clean(), "{seq}");
        assert_eq!(records_in(&storage), expected);
        _ = repair(&storage).unwrap();
        assert!(verify(&storage).is_clean(), "{:#?}", verify(&storage).findings);
        assert_eq!(records_in(&storage), expected);
    }
}

#[test]
fn segment_omitted_from_checkpoints_is_detected() {
    let original = closed_log();
    let expected = records_in(&original);
    for omitted in 0..bases(&original).len() - 1 {
        let storage = original.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| {
            checkpoint.bases.remove(omitted);
        });
        let context = format!("without base {omitted}");
        assert_rejected(&storage, &context);
        _ = repair(&storage).unwrap();
        assert_repaired(&storage, &expected, &(0..0), &context);
    }
}

#[test]
fn stream_omitted_from_checkpoints_is_restored() {
    let original = closed_log();
    let expected = records_in(&original);
    for omitted in 0..5 {
        let storage = original.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| {
            checkpoint.streams.remove(omitted);
        });
        assert!(!verify(&storage).is_clean(), "without stream {omitted}");
        _ = repair(&storage).unwrap();
        assert_repaired(&storage, &expected, &(0..0), &format!("without stream {omitted}"));
    }
}

#[test]
fn repaired_log_does_not_reuse_ids() {
    let (storage, expected) = log_with_controls();
    forge_first_control(&storage, |body| forge::put(body, 8, 1 << 62));
    _ = repair(&storage).unwrap();
    let log = open(&storage).unwrap();
    let appended = log.stream(stream(0)).append(["later"]).unwrap();
    assert!(appended.first_seq_id > expected.last().unwrap().seq_id);
    let newest =
        expected.iter().filter(|record| record.stream == stream(0)).map(|record| record.log_offset).max();
    assert!(appended.first_log_offset > newest.unwrap());
}

/// A gap can explain an inflated log offset only for a stream that has no records after the gap.
#[test]
fn inflated_log_offset_is_detected_despite_gap() {
    let (original, _) = log_with_controls();
    open(&original).unwrap().close().unwrap();
    forge_first_control(&original, |body| {
        forge::put(body, 8, 150);
        forge::put(body, 16, 140);
    });
    for n in 0..5 {
        let storage = original.copy().unwrap();
        forge_checkpoints(&storage, |checkpoint| {
            let entry = checkpoint.streams.iter_mut().find(|entry| entry.id == *stream(n).as_bytes());
            entry.unwrap().next_log_offset += 13;
        });
        assert!(!verify(&storage).is_clean(), "stream {n}");
        try_repair(&storage, &format!("stream {n}"));
    }
}

#[test]
fn frame_with_wrong_log_offset_is_detected() {
    let original = closed_log();
    let frames = frames(&original).into_iter().filter(|frame| !frame.seq_ids.is_empty());
    for (k, frame) in frames.enumerate().filter(|(k, _)| k % 13 == 5) {
        let storage = original.copy().unwrap();
        let mut bytes = read_file(&storage, &frame.file);
        let position = frame.start as usize;
        let log_offset = forge::u64_at(&bytes, position + 48);
        forge::put(&mut bytes, position + 48, [log_offset + 1, 1 << 62, log_offset + 9][k % 3]);
        forge::update_frame_checksums(&mut bytes, position);
        write(&storage, &frame.file, &bytes);
        assert!(!verify(&storage).is_clean(), "{frame:?}");
        try_repair(&storage, &format!("{frame:?}"));
    }
}

#[test]
fn header_with_wrong_base_is_detected() {
    let original = closed_log();
    for (k, name) in segments(&original).into_iter().enumerate().take(2) {
        for base in [2, bases(&original)[1 - k], 1 << 40] {
            let storage = original.copy().unwrap();
            let mut bytes = read_file(&storage, &name);
            forge::put(&mut bytes[..128], 32, base);
            forge::update_checksum(&mut bytes[..128]);
            write(&storage, &name, &bytes);
            let context = format!("{name} with base {base}");
            assert!(!verify(&storage).is_clean(), "{context}");
            try_repair(&storage, &context);
        }
    }
}

/// The first append creates the segment into which the checkpoint of an empty log points.
#[test]
fn checkpoint_without_segments_cannot_point_past_the_first_frame() {
    for scan_position in [4_104, 8_192, 1 << 62] {
        let storage = MemoryStorage::new();
        open(&storage).unwrap().checkpoint().unwrap();
        forge_checkpoints(&storage, |checkpoint| forge::put(&mut checkpoint.header, 56, scan_position));
        assert!(!verify(&storage).is_clean(), "position {scan_position}");

        let log = open(&storage).unwrap();
        append(&log, 0);
        assert_eq!(read_all(&open(&storage.copy().unwrap()).unwrap()), read_all(&log));
    }
}

#[test]
fn compacted_segment_with_a_forged_end_supersedes_no_live_segment() {
    let storage = MemoryStorage::new();
    let options = testkit::manual_options().checkpoint_bytes(1 << 30);
    let log = testkit::open(&options, &storage);
    (0..66).for_each(|n| append(&log, n));
    (1..5).for_each(|n| log.stream(stream(n)).delete().unwrap());
    log.compact(&CompactOptions::new()).unwrap();
    (66..120).for_each(|n| append(&log, n));
    let storage = storage.copy().unwrap();

    let name = &segments(&storage)[0];
    let mut bytes = read_file(&storage, name);
    forge::put(&mut bytes, 64, 1 << 40);
    forge::update_checksum(&mut bytes[..128]);
    write(&storage, name, &bytes);
    assert_eq!(records_in(&storage), read_all(&log));
    assert_clean(&storage, "forged end");
}

#[test]
fn clean_checkpoint_before_durable_frames_is_rejected() {
    let storage = MemoryStorage::new();
    let log = testkit::open(&testkit::manual_options().checkpoint_bytes(1 << 30), &storage);
    append(&log, 0);
    log.checkpoint().unwrap();
    (1..40).for_each(|n| append(&log, n));
    let storage = storage.copy().unwrap();
    forge_checkpoints(&storage, |checkpoint| checkpoint.header[72] = 1);

    assert!(!verify(&storage).is_clean());
    let reader = options().open_storage_read_only(Arc::new(storage.clone()));
    assert!(reader.is_err_and(|error| error.is_corruption()));
    _ = repair(&storage).unwrap();
    assert_repaired(&storage, &read_all(&log), &(0..0), "clean flag");
}

/// The forged frame takes the SeqIds of a later one, so a repair drops the frames between the two.
#[test]
fn deletion_does_not_excuse_records_that_are_missing_before_it() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    let batches = [(1, 2), (1, 1), (2, 4), (2, 1)];
    let appended = batches.map(|(id, count)| log.stream(stream(id)).append(vec!["record"; count]).unwrap());
    log.stream(stream(1)).delete().unwrap();
    log.close().unwrap();

    let first = appended[0].first_seq_id.0;
    let name = &segments(&storage)[0];
    let mut bytes = read_file(&storage, name);
    let frame =
        forge::frames(&bytes).into_iter().find(|frame| forge::u64_at(&bytes, frame + 16) == first).unwrap();
    forge::put(&mut bytes, frame + 16, appended[3].first_seq_id.0 - 2);
    forge::update_frame_checksums(&mut bytes, frame);
    write(&storage, name, &bytes);

    assert!(!verify(&storage).is_clean());
    if try_repair(&storage, "repaired") {
        let log = open(&storage).unwrap();
        log.stream(stream(1)).append(["one more"]).unwrap();
        log.close().unwrap();
        assert_clean(&storage, "after an append");
    }
}
