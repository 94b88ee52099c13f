//! Fixtures, fault injection and assertions shared by the corruption tests.

use std::cell::Cell;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use stratalog::check::{self, Severity, VerifyReport};
use stratalog::internal::FrameKind;
use stratalog::storage::{Access, DiskStorage, MemoryStorage, Storage};
use stratalog::{Batch, Error, Log, LogOffset, Options, Record, SeqId, StreamId};
use testkit::segment_frames;
pub(super) use testkit::{
    assert_clean_with as assert_clean, file_size as size, quiet_options as options, read_all, read_file,
    read_files as image, repair, segment_names as segments, write_file as write,
};

/// Selects the cases that a slow test runs. See `sweep_tests!`.
pub(super) struct Sweep {
    pub(super) stride: u64,
    counter: Cell<u64>,
}

impl Sweep {
    pub(super) fn new(stride: u64) -> Sweep {
        Sweep { stride, counter: Cell::new(0) }
    }

    /// Keeps one in `stride` cases. The count carries over between calls, so an inner loop starts at a
    /// different case each time.
    pub(super) fn sample<I: IntoIterator>(&self, cases: I) -> impl Iterator<Item = I::Item> {
        cases.into_iter().filter(|_| self.counter.replace(self.counter.get() + 1).is_multiple_of(self.stride))
    }

    /// Scales a count expected of the full sweep down to the sample.
    pub(super) fn scale(&self, count: u64) -> u64 {
        count / self.stride
    }
}

/// Returns the number of seeds for a randomized test. Set `CORRUPTION_SEEDS` for a longer run.
pub(super) fn seed_count(default: u64) -> u64 {
    std::env::var("CORRUPTION_SEEDS").map_or(default, |seeds| seeds.parse().unwrap())
}

pub(super) fn stream(n: u64) -> StreamId {
    StreamId::from_u128(u128::from(n) + 1)
}

pub(super) fn open(storage: &MemoryStorage) -> stratalog::Result<Log> {
    options().open_storage(Arc::new(storage.clone()))
}

pub(super) fn verify(storage: &dyn Storage) -> VerifyReport {
    check::verify_storage(storage, &mut |_| {}).unwrap()
}

/// Asserts that the log in `directory` passes verification and contains exactly `expected`.
pub(super) fn assert_intact(directory: &Path, options: &Options, expected: &[Record]) {
    assert_clean(&DiskStorage::existing(directory).unwrap(), &directory.to_string_lossy());
    assert_eq!(read_all(&options.open(directory).unwrap()), expected);
}

/// Repairs the log in `directory`, and discards the result.
pub(super) fn repair_directory(directory: &Path) -> stratalog::Result<()> {
    check::repair(directory, tempfile::tempdir().unwrap().path(), &mut |_| {}).map(drop)
}

pub(super) fn payload(n: u64) -> Vec<u8> {
    let mut bytes = format!("record {n} ").into_bytes();
    bytes.resize(10 + (n as usize * 131) % 1_400, (n % 251) as u8);
    bytes
}

/// Appends one batch of `count` records to stream `n` and returns its last SeqId.
pub(super) fn append_records(log: &Log, n: u64, count: u64) -> SeqId {
    let mut batch = Batch::new();
    (0..count).for_each(|k| batch.push(payload(k * 5 + 90)));
    log.stream(stream(n)).append(&batch).unwrap().last_seq_id().unwrap()
}

/// Appends batch number `n`, which has 1 to 7 records, to one of five streams.
pub(super) fn append(log: &Log, n: u64) {
    let mut batch = Batch::new();
    for k in 0..1 + (n * 5) % 7 {
        batch.push(payload(n * 10 + k));
    }
    log.stream(stream((n * 7) % 5)).append(&batch).unwrap();
}

/// Appends the given batches, with occasional checkpoints.
pub(super) fn fill(log: &Log, batches: Range<u64>) {
    for n in batches {
        append(log, n);
        if n % 20 == 7 {
            log.checkpoint().unwrap();
        }
    }
}

/// The number of batches that fills about three segments.
const BATCHES: u64 = 66;

pub(super) fn closed_log() -> MemoryStorage {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    fill(&log, 0..BATCHES);
    log.close().unwrap();
    storage.copy().unwrap()
}

/// Returns a crashed log whose last batches follow its last checkpoint.
pub(super) fn crashed_log() -> MemoryStorage {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    fill(&log, 0..BATCHES);
    storage.copy().unwrap()
}

pub(super) fn file_names(storage: &dyn Storage, suffix: &str) -> Vec<String> {
    let mut names: Vec<String> = storage.list().unwrap().into_iter().map(|entry| entry.name).collect();
    names.retain(|name| name.ends_with(suffix));
    names.sort();
    names
}

pub(super) fn segment_base(name: &str) -> u64 {
    name.trim_end_matches(".segment").parse().unwrap()
}

pub(super) fn remove_checkpoints(storage: &dyn Storage) {
    for name in file_names(storage, "").iter().filter(|name| name.starts_with("checkpoint")) {
        storage.remove(name).unwrap();
    }
}

pub(super) fn copy(storage: &dyn Storage, from: &str, to: &str) {
    write(storage, to, &read_file(storage, from));
}

pub(super) fn flip_bit(storage: &dyn Storage, name: &str, bit: u64) {
    let file = storage.open(name, Access::Write).unwrap();
    let mut byte = [0];
    assert_eq!(file.read_at(&mut byte, bit / 8).unwrap(), 1);
    file.write_at(&[byte[0] ^ (1 << (bit % 8))], bit / 8).unwrap();
}

/// Returns a copy of `storage` with one bit flipped.
pub(super) fn copy_with_flip(storage: &MemoryStorage, name: &str, bit: u64) -> MemoryStorage {
    let corrupt = storage.copy().unwrap();
    flip_bit(&corrupt, name, bit);
    corrupt
}

pub(super) fn write_at(storage: &dyn Storage, name: &str, position: u64, bytes: &[u8]) {
    storage.open(name, Access::Write).unwrap().write_at(bytes, position).unwrap();
}

pub(super) fn zero_range(storage: &dyn Storage, name: &str, range: Range<u64>) {
    let zeros = vec![0; (range.end - range.start) as usize];
    storage.open(name, Access::Write).unwrap().write_at(&zeros, range.start).unwrap();
}

pub(super) fn truncate(storage: &dyn Storage, name: &str, len: u64) {
    storage.open(name, Access::Write).unwrap().set_len(len).unwrap();
}

/// The location of a frame and its records.
#[derive(Debug, Clone)]
pub(super) struct FrameSpan {
    pub(super) file: String,
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) seq_ids: Range<u64>,
    /// The byte range of each record, including padding.
    pub(super) records: Vec<Range<u64>>,
}

impl FrameSpan {
    /// Returns the SeqIds that are lost if the byte at `position` is corrupt.
    pub(super) fn affected(&self, position: u64) -> Range<u64> {
        match self.records.iter().position(|record| record.contains(&position)) {
            Some(k) => self.seq_ids.start + k as u64..self.seq_ids.start + k as u64 + 1,
            None => self.seq_ids.clone(),
        }
    }
}

/// Returns every frame of an intact log, in order.
pub(super) fn frames(storage: &dyn Storage) -> Vec<FrameSpan> {
    let mut frames = Vec::new();
    for file in segments(storage) {
        for info in segment_frames(storage, &file) {
            let count = info.record_bytes.len() as u64;
            assert_eq!(matches!(info.header.kind, FrameKind::Witness | FrameKind::Skip), count == 0);
            let mut position = info.position + info.header.frame_bytes() - u64::from(info.header.body_bytes);
            let records = info.record_bytes.iter().map(|len| {
                let start = position;
                position += u64::from(*len).next_multiple_of(8);
                start..position
            });
            let start = info.position;
            let first = info.header.first_seq;
            let records = records.collect();
            let seq_ids = first..first + count;
            frames.push(FrameSpan {
                file: file.clone(),
                start,
                end: start + info.header.frame_bytes(),
                seq_ids,
                records,
            });
        }
    }
    frames
}

/// Returns all records in `storage` without modifying it.
pub(super) fn records_in(storage: &MemoryStorage) -> Vec<Record> {
    let log = open(&storage.copy().unwrap()).unwrap();
    read_all(&log)
}

/// Reads the whole log, continuing past errors.
pub(super) fn scan_log(log: &Log) -> ScanResult {
    ScanResult::collect(log.read(..).unwrap())
}

/// The records and errors returned by a reader.
pub(super) struct ScanResult {
    pub(super) records: Vec<Record>,
    pub(super) errors: Vec<Error>,
}

impl ScanResult {
    pub(super) fn collect(reader: stratalog::Reader) -> ScanResult {
        let mut scan = ScanResult { records: Vec::new(), errors: Vec::new() };
        for item in reader {
            match item {
                Ok(record) => scan.records.push(record),
                Err(error) => scan.errors.push(error),
            }
            assert!(scan.errors.len() < 10_000, "reading never ends: {:?}", scan.errors.last());
        }
        scan
    }
}

/// Asserts that every read method fails for the SeqIds in `affected` and returns all other records unchanged.
/// The errors must be `Gone` if `repaired` is set, and corruption errors otherwise.
pub(super) fn assert_only_lost(
    log: &Log,
    expected: &[Record],
    affected: &Range<u64>,
    repaired: bool,
    context: &str,
) {
    let remaining: Vec<&Record> =
        expected.iter().filter(|record| !affected.contains(&record.seq_id.0)).collect();
    let scan = ScanResult::collect(log.read(..).unwrap());
    assert_eq!(scan.records.iter().collect::<Vec<_>>(), remaining, "{context}: reading all");
    assert!(affected.is_empty() || !scan.errors.is_empty(), "{context}: reading all returned no error");
    let is_expected_error =
        |error: &Error| if repaired { matches!(error, Error::Gone { .. }) } else { error.is_corruption() };
    assert!(scan.errors.iter().all(is_expected_error), "{context}: {:?}", scan.errors);
    for n in 0..5 {
        let scan = ScanResult::collect(log.stream(stream(n)).read(..).unwrap());
        let remaining: Vec<&Record> =
            remaining.iter().copied().filter(|record| record.stream == stream(n)).collect();
        assert_eq!(scan.records.iter().collect::<Vec<_>>(), remaining, "{context}: reading stream {n}");
        let stream_affected =
            expected.iter().any(|record| record.stream == stream(n) && affected.contains(&record.seq_id.0));
        assert!(
            !stream_affected || !scan.errors.is_empty(),
            "{context}: reading stream {n} returned no error"
        );
        assert!(scan.errors.iter().all(is_expected_error), "{context}: {:?}", scan.errors);
    }
    let is_sampled = |record: &&Record| {
        record.seq_id.0.is_multiple_of(23)
            || (record.seq_id.0 + 9 >= affected.start && record.seq_id.0 < affected.end + 9)
    };
    for record in expected.iter().filter(is_sampled) {
        let by_seq = log.record(record.seq_id);
        let by_offset = log.stream(record.stream).record(record.log_offset);
        if affected.contains(&record.seq_id.0) {
            assert!(
                by_seq.as_ref().is_err_and(is_expected_error),
                "{context}: {} returned {by_seq:?}",
                record.seq_id
            );
            assert!(
                by_offset.as_ref().is_err_and(is_expected_error),
                "{context}: {} returned {by_offset:?}",
                record.seq_id
            );
        } else {
            assert_eq!(by_seq.unwrap().as_ref(), Some(record), "{context}: by SeqId");
            assert_eq!(by_offset.unwrap().as_ref(), Some(record), "{context}: by log_offset");
        }
    }
}

/// Returns whether `report` has a warning or worse within `range` of `file`.
pub(super) fn has_finding(report: &VerifyReport, file: &str, range: Range<u64>) -> bool {
    report.findings.iter().any(|finding| {
        finding.severity > Severity::Note
            && finding.file == file
            && finding.position.is_none_or(|position| range.contains(&position))
    })
}

/// Asserts that the log is clean, has lost only `affected`, and reuses no SeqId and no surviving log offset.
pub(super) fn assert_repaired(
    storage: &MemoryStorage,
    expected: &[Record],
    affected: &Range<u64>,
    context: &str,
) {
    assert_clean(storage, context);
    let log = open(storage).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_only_lost(&log, expected, affected, true, context);
    for n in 0..5 {
        let appended = log.stream(stream(n)).append(["later"]).unwrap();
        assert!(appended.first_seq_id.0 > expected.len() as u64, "{context}: {appended:?}");
        let kept = expected.iter().filter(|record| !affected.contains(&record.seq_id.0));
        let newest = kept.filter(|record| record.stream == stream(n)).map(|record| record.log_offset).max();
        assert!(appended.first_log_offset > newest.unwrap_or_default(), "{context}: stream {n} {appended:?}");
        let read = log.stream(stream(n)).record(appended.first_log_offset).unwrap().unwrap();
        assert_eq!((read.seq_id, &read.payload[..]), (appended.first_seq_id, &b"later"[..]), "{context}");
    }
    let next = SeqId(expected.len() as u64 + 1);
    assert_eq!(log.read(next..).unwrap().filter_map(Result::ok).count(), 5, "{context}");
    assert_eq!(log.stream(stream(0)).record(LogOffset(1_000_000)).unwrap(), None, "{context}");
    log.close().unwrap();
    assert_clean(storage, &format!("{context}, after appends"));
}
