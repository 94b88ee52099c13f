//! Crafted payloads, file sizes and frame headers cannot exhaust time or memory, or cause wrong reads.

use std::sync::Arc;
use std::time::Duration;

use stratalog::storage::{Access, MemoryStorage, Storage};
use stratalog::{Batch, Log, Options, ReadMode};
use testkit::{TIMEOUT, batch, small_options};

use super::support::{
    FrameSpan, Sweep, assert_only_lost, frames, open, options, read_all, segments, stream, write_at,
};

/// Returns a payload of repeated frame headers that each claim the maximum record count.
fn fake_frame_headers(bytes: usize) -> Vec<u8> {
    let mut header = [0u8; 64];
    header[4] = 1;
    header[8..12].copy_from_slice(&(1u32 << 20).to_le_bytes());
    header[12..16].copy_from_slice(&8u32.to_le_bytes());
    header[16..24].copy_from_slice(&9u64.to_le_bytes());
    header[24..32].copy_from_slice(&8u64.to_le_bytes());
    header.repeat(bytes / 64)
}

/// A crafted payload must not make recovery take quadratic time.
#[test]
fn torn_record_of_fake_headers_is_recovered_quickly() {
    let storage = MemoryStorage::new();
    let options = Options::new().witness_delay(Duration::from_secs(3600));
    let log = options.open_storage(Arc::new(storage.clone())).unwrap();
    log.stream(stream(1)).append(batch(0, 3, 100)).unwrap();
    log.stream(stream(1)).append(Batch::one(fake_frame_headers(12 << 20))).unwrap();
    let crashed = storage.copy().unwrap();
    drop(log);
    let last = crashed.open(&segments(&crashed).pop().unwrap(), Access::Write).unwrap();
    // Simulate losing the first sector of the large frame.
    let mut position = 4096;
    let mut header = [0; 64];
    loop {
        last.read_at(&mut header, position).unwrap();
        if u32::from_le_bytes(header[12..16].try_into().unwrap()) > 1 << 20 {
            break;
        }
        position += 8;
    }
    last.write_at(&[0; 64], position).unwrap();
    let (tx, rx) = std::sync::mpsc::channel();
    std::thread::spawn(move || tx.send(options.open_storage(Arc::new(crashed))));
    let log = rx.recv_timeout(TIMEOUT).expect("recovery timed out").unwrap();
    assert_eq!(log.committed().0, 3);
}

#[test]
fn frame_with_large_table_proves_earlier_frames_durable() {
    let storage = MemoryStorage::new();
    let options = Options::new().witness_delay(Duration::from_secs(3600));
    let log = options.open_storage(Arc::new(storage.clone())).unwrap();
    log.stream(stream(1)).append(batch(0, 1, 100)).unwrap();
    log.stream(stream(1)).append(batch(1, 3, 100)).unwrap();
    log.stream(stream(1)).append(batch(4, 5_000, 10)).unwrap();
    let crashed = storage.copy().unwrap();
    // Overwrites the header of the second frame.
    let corrupt_header =
        |storage: &MemoryStorage| write_at(storage, &segments(storage)[0], 4096 + 64 + 8 + 104, &[0xff; 8]);
    corrupt_header(&crashed);
    let result = options.open_storage(Arc::new(crashed));
    assert!(result.is_err_and(|error| error.is_corruption()));
    corrupt_header(&storage);
    let results: Vec<_> = log.read(..).unwrap().collect();
    assert_eq!(results.iter().filter(|record| record.is_err()).count(), 1);
    assert_eq!(results.iter().filter(|record| record.is_ok()).count(), 5_001);
}

#[test]
fn huge_sparse_checkpoint_or_index_is_ignored() {
    for mode in [ReadMode::Mapped, ReadMode::Positioned] {
        for suffix in ["checkpoint-0", "checkpoint-1", ".index"] {
            let dir = tempfile::tempdir().unwrap();
            let log = small_options().open(dir.path()).unwrap();
            for n in 0..60 {
                log.stream(stream(1)).append(batch(n, 1, 4_000)).unwrap();
            }
            log.checkpoint().unwrap();
            log.checkpoint().unwrap();
            log.close().unwrap();
            for entry in std::fs::read_dir(dir.path()).unwrap() {
                let entry = entry.unwrap();
                if entry.file_name().to_string_lossy().ends_with(suffix) {
                    let file = std::fs::File::options().write(true).open(entry.path()).unwrap();
                    file.set_len(8 << 40).unwrap();
                }
            }
            let log = small_options().read_mode(mode).open(dir.path()).unwrap();
            assert_eq!(read_all(&log).len(), 60);
            assert_eq!(testkit::read_stream(&log, stream(1)).len(), 60);
        }
    }
}

const BATCHES: u64 = 24;

/// Appends frames so small that one index entry covers several.
fn append_small_frames(log: &Log) {
    for n in 0..BATCHES {
        let mut batch = Batch::new();
        for k in 0..1 + n % 3 {
            batch.push((n * 10 + k).to_le_bytes());
        }
        log.stream(stream(n % 2)).append(&batch).unwrap();
    }
}

fn record_frames(storage: &MemoryStorage) -> Vec<FrameSpan> {
    frames(storage).into_iter().filter(|frame| !frame.seq_ids.is_empty()).collect()
}

/// Returns forged `(record count, body length)` pairs for the header of frame `k`.
fn forged_lengths(frames: &[FrameSpan], k: usize) -> Vec<(u32, u32)> {
    let frame = &frames[k];
    let records = (frame.seq_ids.end - frame.seq_ids.start) as u32;
    let body = (frame.end - frame.start) as u32 - 64 - 8 * records;
    let mut forged_lengths =
        vec![(records, 0), (0, body), (u32::MAX, body), (records, u32::MAX), (records + 3, body)];
    // Make the frame end where a later one does, with and without counting the records in between.
    for later in frames.iter().skip(k + 1).take(6).filter(|later| later.file == frame.file) {
        let bytes = (later.end - frame.start) as u32;
        forged_lengths.push((records, bytes - 64 - 8 * records));
        let total = (later.seq_ids.end - frame.seq_ids.start) as u32;
        forged_lengths.extend(bytes.checked_sub(64 + 8 * total).map(|body| (total, body)));
    }
    forged_lengths
}

fn write_lengths(storage: &MemoryStorage, frame: &FrameSpan, (count, body): (u32, u32)) {
    write_at(storage, &frame.file, frame.start + 8, &[count.to_le_bytes(), body.to_le_bytes()].concat());
}

/// A point read skips over frames using unverified headers, so a forged length must not mislead it.
fn forged_frame_length_does_not_hide_later_records(sweep: &Sweep) {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    append_small_frames(&log);
    let expected = read_all(&log);
    log.close().unwrap();
    let frames = record_frames(&storage);
    assert_eq!(frames.len() as u64, BATCHES);
    for (k, frame) in frames.iter().enumerate() {
        for lengths in sweep.sample(forged_lengths(&frames, k)) {
            for mode in [ReadMode::Mapped, ReadMode::Positioned] {
                let context = format!("frame {k} claims {lengths:?}, {mode:?}");
                let corrupt = storage.copy().unwrap();
                write_lengths(&corrupt, frame, lengths);
                let log = options().read_mode(mode).open_storage(Arc::new(corrupt)).unwrap();
                assert_only_lost(&log, &expected, &frame.seq_ids, false, &context);
            }
        }
    }
}
sweep_tests!(forged_frame_length_does_not_hide_later_records, 7);

/// The index was built before the corruption, so reads still pass through the corrupt header.
#[test]
fn forged_frame_length_does_not_mislead_open_log() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    append_small_frames(&log);
    let expected = read_all(&log);
    let frames = record_frames(&storage);
    assert!(expected.iter().all(|record| log.record(record.seq_id).unwrap().as_ref() == Some(record)));
    for (k, frame) in frames.iter().enumerate() {
        let records = (frame.seq_ids.end - frame.seq_ids.start) as u32;
        let body = (frame.end - frame.start) as u32 - 64 - 8 * records;
        for lengths in forged_lengths(&frames, k) {
            write_lengths(&storage, frame, lengths);
            assert_only_lost(
                &log,
                &expected,
                &frame.seq_ids,
                false,
                &format!("frame {k} claims {lengths:?}"),
            );
        }
        write_lengths(&storage, frame, (records, body));
    }
}
