//! Corruption of cursors, purge points, forks and producer sequences. Repair must keep all intact state,
//! and must never advance a cursor or purge point.

use std::ops::Range;
use std::sync::Arc;

use stratalog::check::Severity;
use stratalog::ingest::IngestOptions;
use stratalog::internal::{CollectionStart, Frame, FrameKind, InspectItem};
use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Batch, Cursor, Log, LogOffset, ProducerId, PurgePoint, Record, SeqId, StreamId};
use testkit::{idempotent, inspect, segment_frames, with_options, with_timeout};

use super::support::{
    ScanResult, Sweep, append, append_records, assert_clean, copy_with_flip, file_names, fill, flip_bit,
    frames, open, read_file, remove_checkpoints, repair, segment_base, segments, stream, verify, write,
};

const PRODUCER: ProducerId = ProducerId::from_u128(0x77);

fn run_workload(log: &Log) {
    free_segments(log);
    write_control_records(log);
}

/// Sets cursors and purges, so that segments are freed at the start and in the middle of the log.
fn free_segments(log: &Log) {
    for round in 0..40 {
        append_records(log, 0, 9);
        if (12..14).contains(&round) {
            append_records(log, 1, 1);
        }
    }
    let up_to = log.committed();
    log.stream(stream(0)).cursor("reader").advance(up_to).unwrap();
    log.stream(stream(1)).cursor("slow").advance(SeqId(3)).unwrap();
    log.stream(stream(0)).purge_consumed().unwrap().unwrap();
}

/// Frees a segment, which both checkpoints record, then writes one control record of every other kind
/// and a batch with a producer sequence.
fn write_control_records(log: &Log) {
    for _ in 0..30 {
        append_records(log, 0, 9);
    }
    log.stream(stream(0)).cursor("reader").advance(log.committed()).unwrap();
    log.stream(stream(0)).purge_consumed().unwrap().unwrap();
    let first = append_records(log, 2, 3);
    let append_options = idempotent(PRODUCER, 1);
    log.stream(stream(2)).append(with_options(["by a producer"], &append_options)).unwrap();
    let up_to = append_records(log, 0, 3);
    log.stream(stream(0)).cursor("reader").advance(up_to).unwrap();
    log.stream(stream(2)).cursor("gone").advance(up_to).unwrap();
    log.stream(stream(2)).purge(first).unwrap();
    log.stream(stream(2)).cursor("gone").remove().unwrap();
    log.stream(stream(1)).cursor("slow").rollback(SeqId(1)).unwrap();
    append_records(log, 3, 2);
    log.stream(stream(3)).delete().unwrap();
    append_records(log, 2, 2);
}

/// The cursors, purge points and readable records of a log.
#[derive(Debug, PartialEq, Clone)]
struct LogState {
    cursors: Vec<Cursor>,
    purged: Vec<Option<PurgePoint>>,
    records: Vec<Record>,
}

const STREAMS: u64 = 5;

fn read_state(storage: &MemoryStorage) -> LogState {
    let log = open(storage).unwrap();
    let records = log.read(..).unwrap().filter_map(Result::ok).collect();
    let purged = (0..STREAMS).map(|n| log.stream(stream(n)).purge_point()).collect();
    LogState { cursors: log.cursors(), purged, records }
}

/// Asserts that no cursor or purge point has advanced, that no purge point is past a cursor, and that
/// every record outside `affected` is still readable.
fn assert_safe(current: &LogState, before: &LogState, affected: &Range<u64>, context: &str) {
    for cursor in &current.cursors {
        let same = |other: &&Cursor| (other.stream, &other.name) == (cursor.stream, &cursor.name);
        // A dropped cursor may reappear.
        let previous = before.cursors.iter().find(same).map_or(SeqId::MAX, |other| other.seq_id);
        assert!(cursor.seq_id <= previous, "{context}: {cursor:?} was at {previous}");
    }
    for (n, (current_point, up_to)) in current.purged.iter().zip(&before.purged).enumerate() {
        assert!(
            current_point <= up_to,
            "{context}: stream {n} purged up to {current_point:?}, before {up_to:?}"
        );
        let cursors = current.cursors.iter().filter(|cursor| cursor.stream == stream(n as u64));
        for cursor in cursors {
            assert!(current_point.is_none_or(|up_to| up_to.seq_id <= cursor.seq_id), "{context}: {cursor:?}");
        }
    }
    for record in before.records.iter().filter(|record| !affected.contains(&record.seq_id.0)) {
        assert!(current.records.contains(record), "{context}: missing {}", record.seq_id);
    }
}

fn closed_log_with_holes() -> MemoryStorage {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    run_workload(&log);
    log.close().unwrap();
    storage.copy().unwrap()
}

/// Returns a closed log whose checkpoints predate its last control records.
fn log_with_stale_checkpoints() -> MemoryStorage {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    run_workload(&log);
    let old = storage.copy().unwrap();
    log.close().unwrap();
    let storage = storage.copy().unwrap();
    for name in ["checkpoint-0", "checkpoint-1"] {
        write(&storage, name, &read_file(&old, name));
    }
    storage
}

/// Returns the next SeqId recorded in the newest checkpoint.
fn checkpoint_seq_id(storage: &MemoryStorage) -> SeqId {
    let items = ["checkpoint-0", "checkpoint-1"].into_iter().flat_map(|name| inspect(storage, name));
    let next_seq = |item| if let InspectItem::Checkpoint(info) = item { Some(info.next_seq) } else { None };
    SeqId(items.filter_map(next_seq).max().unwrap())
}

/// Returns the frames that contain control records or a producer sequence, with their file names.
fn control_frames(storage: &MemoryStorage) -> Vec<(String, Frame)> {
    let mut frames = Vec::new();
    for file in segments(storage) {
        frames.extend(segment_frames(storage, &file).into_iter().map(|info| (file.clone(), info)));
    }
    frames.retain(|(_, info)| info.header.kind == FrameKind::Control || info.producer.is_some());
    frames
}

fn seq_ids(info: &Frame) -> Range<u64> {
    let first = info.header.first_seq;
    first..first + info.record_bytes.len() as u64
}

fn corrupt_control_record_never_advances_state(sweep: &Sweep) {
    for storage in [log_with_stale_checkpoints(), closed_log_with_holes()] {
        let checkpoint_end = checkpoint_seq_id(&storage);
        let before = read_state(&storage.copy().unwrap());
        for (n, (file, info)) in control_frames(&storage).iter().enumerate() {
            let after_checkpoint = SeqId(info.header.first_seq) >= checkpoint_end;
            let bits = info.position * 8 + n as u64 % 7..(info.position + info.header.frame_bytes()) * 8;
            for bit in sweep.sample(bits.step_by(7)) {
                let context =
                    format!("bit {bit} of {file}, after a checkpoint {after_checkpoint}, {:?}", info.header);
                let corrupt = copy_with_flip(&storage, file, bit);
                if after_checkpoint {
                    assert!(open(&corrupt).is_err_and(|error| error.is_corruption()), "{context}");
                } else {
                    assert_eq!(read_state(&corrupt.copy().unwrap()).cursors, before.cursors, "{context}");
                }
                let report = repair(&corrupt).unwrap();
                assert_clean(&corrupt, &context);
                let current = read_state(&corrupt);
                let affected = if info.header.kind == FrameKind::Batch { seq_ids(info) } else { 0..0 };
                assert_safe(&current, &before, &affected, &context);
                if !after_checkpoint {
                    assert_eq!(
                        (&current.cursors, &current.purged),
                        (&before.cursors, &before.purged),
                        "{context}"
                    );
                } else if (&current.cursors, &current.purged) != (&before.cursors, &before.purged) {
                    assert!(report.warning().is_some(), "{context}: {report:#?}");
                }
                assert_usable(&corrupt, &context, &before);
            }
        }
    }
}
sweep_tests!(corrupt_control_record_never_advances_state, 53);

/// Asserts that the log accepts appends and purges, and reuses no SeqId and no log offset that it knows of.
fn assert_usable(storage: &MemoryStorage, context: &str, before: &LogState) {
    let current = read_state(&storage.copy().unwrap());
    let log = open(storage).unwrap();
    let last = before.records.iter().map(|record| record.seq_id).max().unwrap();
    for n in 0..STREAMS {
        let newest = current.records.iter().filter(|record| record.stream == stream(n));
        let newest = newest.map(|record| record.log_offset).max().unwrap_or_default();
        let newest = newest.max(current.purged[n as usize].map(|up_to| up_to.log_offset).unwrap_or_default());
        let appended = log.stream(stream(n)).append(["later"]).unwrap();
        assert!(
            appended.first_seq_id > last && appended.first_log_offset > newest,
            "{context}: {n} {appended:?}"
        );
    }
    let up_to = log.committed();
    log.stream(stream(0)).cursor("reader").advance(up_to).unwrap();
    log.stream(stream(0)).purge_consumed().unwrap();
    log.close().unwrap();
    assert_clean(storage, context);
}

#[test]
fn missing_live_segment_is_corruption() {
    let storage = closed_log_with_holes();
    let before = read_state(&storage.copy().unwrap());
    for name in segments(&storage) {
        let corrupt = storage.copy().unwrap();
        corrupt.remove(&name).unwrap();
        let report = verify(&corrupt);
        let finding =
            report.findings.iter().find(|finding| finding.severity == Severity::Corruption).unwrap();
        assert_eq!(finding.file, name);
        assert!(open(&corrupt).is_err_and(|error| error.is_corruption()), "{name}");
        _ = repair(&corrupt).unwrap();
        assert_clean(&corrupt, &name);
        let current = read_state(&corrupt);
        assert_safe(&current, &before, &(segment_base(&name)..next_segment_base(&corrupt, &name)), &name);
        assert_eq!((&current.cursors, &current.purged), (&before.cursors, &before.purged), "{name}");
        assert_usable(&corrupt, &name, &before);
    }
}

#[test]
fn leftover_freed_segment_is_removed_on_open() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    free_segments(&log);
    for _ in 0..30 {
        append_records(&log, 0, 9);
    }
    let full = storage.copy().unwrap();
    log.stream(stream(0)).cursor("reader").advance(log.committed()).unwrap();
    log.stream(stream(0)).purge_consumed().unwrap().unwrap();
    let freed: Vec<String> =
        segments(&full).into_iter().filter(|name| !segments(&storage).contains(name)).collect();
    assert!(!freed.is_empty());
    let crashed = storage.copy().unwrap();
    let before = read_state(&crashed.copy().unwrap());
    for name in &freed {
        write(&crashed, name, &read_file(&full, name));
    }
    let report = verify(&crashed);
    assert!(report.is_clean(), "{:#?}", report.findings);
    for name in &freed {
        assert!(report.findings.iter().any(|finding| finding.file == *name), "{:#?}", report.findings);
        // Corruption in a freed segment loses nothing.
        flip_bit(&crashed, name, 5);
        assert!(verify(&crashed).is_clean());
    }
    assert_eq!(read_state(&crashed), before);
    assert!(segments(&crashed).iter().all(|name| !freed.contains(name)));
    assert_clean(&crashed, "opened");
}

/// Returns the base SeqId of the segment after `file`.
fn next_segment_base(storage: &MemoryStorage, file: &str) -> u64 {
    let next = segments(storage).into_iter().find(|name| name.as_str() > file);
    next.map_or(u64::MAX, |name| segment_base(&name))
}

#[test]
fn retry_is_deduplicated_after_repair() {
    let storage = closed_log_with_holes();
    let (producer_file, producer_frame) =
        control_frames(&storage).into_iter().find(|(_, info)| info.producer.is_some()).unwrap();
    let retry = |storage: &MemoryStorage| {
        let append_options = idempotent(PRODUCER, 1);
        open(storage)
            .unwrap()
            .stream(stream(2))
            .append(with_options(["by a producer"], &append_options))
            .unwrap()
    };
    let first = retry(&storage.copy().unwrap());
    assert_eq!(first.first_seq_id.0, producer_frame.header.first_seq);
    // Corrupting another frame makes repair rewrite the segment, including the producer sequence.
    for without_checkpoints in [false, true] {
        let corrupt = storage.copy().unwrap();
        let other = control_frames(&corrupt)
            .into_iter()
            .find(|(file, info)| *file == producer_file && info.producer.is_none());
        let (file, info) = other.unwrap();
        flip_bit(&corrupt, &file, info.position * 8 + 700);
        _ = repair(&corrupt).unwrap();
        assert!(control_frames(&corrupt).iter().any(|(_, info)| info.producer == producer_frame.producer));
        if without_checkpoints {
            remove_checkpoints(&corrupt);
            assert!(open(&corrupt).is_err());
            _ = repair(&corrupt).unwrap();
        }
        assert_eq!(retry(&corrupt), first, "without checkpoints: {without_checkpoints}");
    }
}

#[test]
fn repair_rebuilds_metadata_without_checkpoints() {
    let storage = closed_log_with_holes();
    let before = read_state(&storage.copy().unwrap());
    remove_checkpoints(&storage);
    assert_ne!(segment_base(&segments(&storage)[0]), 1, "the first segment was not freed");
    let message = open(&storage).unwrap_err().to_string();
    assert!(message.contains("checkpoint") && message.contains("repair"), "{message}");
    assert!(!verify(&storage).is_clean());
    let report = repair(&storage).unwrap();
    assert_clean(&storage, "repaired");
    let current = read_state(&storage);
    assert_safe(&current, &before, &(0..0), "without checkpoints");
    assert!(current.records == before.records, "purged records reappeared");
    assert_eq!(
        current.cursors.iter().map(|cursor| &cursor.name).collect::<Vec<_>>(),
        ["reader", "slow"],
        "{report:#?}"
    );
    assert!(report.warning().is_some(), "{report:#?}");
    assert_usable(&storage, "without checkpoints", &before);
}

/// Returns a log without indexes in which the last of stream 1's three records (SeqIds 1 to 3) is corrupt.
fn log_with_corrupt_record(at_log_end: bool) -> MemoryStorage {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    for n in 1..=3 {
        log.stream(stream(1)).append(Batch::one(format!("record number {n}").as_bytes())).unwrap();
    }
    if !at_log_end {
        log.stream(stream(2)).append(["another stream"]).unwrap();
    }
    log.close().unwrap();
    drop(log);
    let first = segments(&storage)[0].clone();
    let position =
        read_file(&storage, &first).windows(15).position(|bytes| bytes == b"record number 3").unwrap();
    let header = position as u64 - 8 - 64;
    flip_bit(&storage, &first, (header + 60) * 8);
    for name in file_names(&storage, ".index") {
        storage.remove(&name).unwrap();
    }
    storage
}

#[test]
fn cursor_and_purge_stop_before_lost_record() {
    for (at_log_end, run_repair) in [(false, false), (true, false), (false, true), (true, true)] {
        let storage = log_with_corrupt_record(at_log_end);
        if run_repair {
            _ = repair(&storage).unwrap();
        }
        let log = open(&storage.copy().unwrap()).unwrap();
        let cursor = with_timeout(move || log.stream(stream(1)).cursor("c").advance(SeqId(2))).unwrap();
        assert_eq!(cursor.log_offset, LogOffset(2));
        let log = open(&storage).unwrap();
        let purge_point = with_timeout(move || log.stream(stream(1)).purge(SeqId(2))).unwrap();
        assert_eq!(purge_point.log_offset, LogOffset(2));
    }
}

/// The service purges up to this SeqId when Chroma reports an offset as compacted.
#[test]
fn offset_of_lost_record_never_maps_to_later_record() {
    for run_repair in [false, true] {
        let storage = log_with_corrupt_record(false);
        if run_repair {
            _ = repair(&storage).unwrap();
        }
        let ingest = IngestOptions::new().open_storage(Arc::new(storage)).unwrap();
        let seq_id = ingest.collection(stream(1)).seq_id_at(LogOffset(3)).unwrap();
        assert_eq!(seq_id, Some(SeqId(2)), "run_repair: {run_repair}");
    }
}

#[test]
fn purge_is_idempotent() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    for n in 1..=3u64 {
        log.stream(stream(1)).append(Batch::one(n.to_le_bytes())).unwrap();
    }
    for n in 4..=9u64 {
        log.stream(stream(2)).append(Batch::one(n.to_le_bytes())).unwrap();
    }
    log.stream(stream(1)).append(["tenth"]).unwrap();
    let first_purge = log.stream(stream(1)).purge(SeqId(9)).unwrap();
    // A reader positioned after the last purged record is unaffected.
    let mut reader = log.stream(stream(1)).read(SeqId(5)..).unwrap();
    let second_purge = log.stream(stream(1)).purge(SeqId(9)).unwrap();
    let first = reader.next_record();
    assert_eq!(first.unwrap().unwrap().seq_id, SeqId(10));
    assert_eq!(first_purge, second_purge);
}

/// A corrupt stream must not block the consumers of other streams.
#[test]
fn backlogs_include_corrupt_stream() {
    let log = open(&log_with_corrupt_record(false)).unwrap();
    log.stream(stream(1)).purge(SeqId(2)).unwrap();
    let backlogs = with_timeout(move || log.backlogs("c", 1)).unwrap();
    let backlogs: Vec<_> =
        backlogs.iter().map(|backlog| (backlog.stream, backlog.first_log_offset, backlog.records)).collect();
    assert_eq!(backlogs, [(stream(1), LogOffset(3), 1), (stream(2), LogOffset(1), 1)]);
}

const FORK: u64 = 60;

/// Returns a log in which stream 1 was forked and both streams grew, and the SeqId of the fork record.
fn forked_log() -> (MemoryStorage, u64) {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    fill(&log, 0..30);
    log.stream(stream(1)).fork(stream(FORK), LogOffset(1)).unwrap();
    let fork = log.committed().0;
    log.stream(stream(FORK)).append(["its own"]).unwrap();
    (30..50).for_each(|n| append(&log, n));
    log.close().unwrap();
    (storage.copy().unwrap(), fork)
}

/// Returns the readable SeqIds and payloads of `stream`, and the number of errors.
fn read_stream(log: &Log, stream: StreamId) -> (Vec<(u64, Vec<u8>)>, usize) {
    let scan = ScanResult::collect(log.stream(stream).read(..).unwrap());
    let records = scan.records.iter().map(|record| (record.seq_id.0, record.payload.to_vec()));
    (records.collect(), scan.errors.len())
}

fn repair_and_open(storage: &MemoryStorage, context: &str) -> Log {
    _ = repair(storage).unwrap();
    let report = verify(storage);
    assert!(report.is_clean(), "{context}: {report:#?}");
    open(storage).unwrap()
}

#[test]
fn corrupt_shared_record_is_lost_from_both_streams() {
    let (storage, _) = forked_log();
    let original = open(&storage.copy().unwrap()).unwrap();
    let expected = [1, FORK].map(|n| read_stream(&original, stream(n)).0);
    let (affected, _) = expected[1][expected[1].len() / 2].clone();
    let frame = frames(&storage).into_iter().find(|frame| frame.seq_ids.contains(&affected)).unwrap();
    flip_bit(&storage, &frame.file, frame.records[(affected - frame.seq_ids.start) as usize].start * 8);
    let check = |log: &Log, phase: &str| {
        for (n, expected) in [1, FORK].into_iter().zip(&expected) {
            let remaining = expected.iter().filter(|(seq, _)| *seq != affected).cloned().collect();
            assert_eq!(read_stream(log, stream(n)), (remaining, 1), "stream {n}, {phase}");
        }
    };
    check(&open(&storage.copy().unwrap()).unwrap(), "corrupt");
    check(&repair_and_open(&storage, "a record"), "repaired");
}

#[test]
fn fork_survives_lost_checkpoints_and_fork_record() {
    let (storage, fork) = forked_log();
    let original = open(&storage.copy().unwrap()).unwrap();
    let expected = [1, FORK].map(|n| read_stream(&original, stream(n)).0);
    let without_checkpoints = storage.copy().unwrap();
    remove_checkpoints(&without_checkpoints);
    for log in [
        open(&without_checkpoints.copy().unwrap()).unwrap(),
        repair_and_open(&without_checkpoints, "no checkpoint"),
    ] {
        assert_eq!(
            [1, FORK].map(|n| read_stream(&log, stream(n))),
            expected.clone().map(|expected| (expected, 0))
        );
    }

    let frame = frames(&storage).into_iter().find(|frame| frame.seq_ids.contains(&fork)).unwrap();
    remove_checkpoints(&storage);
    flip_bit(&storage, &frame.file, frame.records[0].start * 8);
    let log = repair_and_open(&storage, "the fork");
    assert_eq!(read_stream(&log, stream(1)).0, expected[0]);
    let fork_records = read_stream(&log, stream(FORK)).0;
    assert_eq!(fork_records.last(), expected[1].last());
    let next = log.stream(stream(FORK)).append(["next"]).unwrap().first_log_offset.0;
    assert!(next > expected[1].len() as u64, "{next} was reused");
}

#[test]
fn corrupt_gap_record_does_not_discredit_checkpoints() {
    let storage = MemoryStorage::new();
    let ids = ["a", "b"].map(StreamId::named);
    let ingest = IngestOptions::new().wrap(open(&storage).unwrap()).unwrap();
    ingest
        .admin()
        .continue_logs(ids.map(|id| (id, CollectionStart { next: LogOffset(50), cursor: None })).into())
        .unwrap();
    ingest.close().unwrap();
    let name = segments(&storage).pop().unwrap();
    let position =
        read_file(&storage, &name).windows(16).position(|bytes| bytes == ids[0].as_bytes()).unwrap();
    flip_bit(&storage, &name, 8 * position as u64);
    let findings = verify(&storage).findings;
    assert_eq!(findings.len(), 1, "{findings:?}");
    _ = repair(&storage).unwrap();
    let streams = open(&storage).unwrap().streams();
    assert_eq!(streams.iter().map(|stats| stats.last_log_offset.0).collect::<Vec<_>>(), [49, 49]);
}

#[test]
fn repair_takes_no_stream_or_offset_from_a_corrupt_fork_record() {
    let (storage, fork) = forked_log();
    let state = |log: &Log| {
        let ends = log.streams().into_iter().map(|stats| stats.last_log_offset);
        let records = read_stream(log, stream(FORK)).0.into_iter().map(|(seq, _)| seq);
        (ends.collect::<Vec<_>>(), records.collect::<Vec<_>>())
    };
    let expected = state(&open(&storage.copy().unwrap()).unwrap());
    let frame = frames(&storage).into_iter().find(|frame| frame.seq_ids.contains(&fork)).unwrap();
    for position in frame.records[0].clone().step_by(4) {
        let copy = storage.copy().unwrap();
        flip_bit(&copy, &frame.file, position * 8 + 6);
        assert_eq!(state(&repair_and_open(&copy, "the fork")), expected, "byte {position}");
    }
}
