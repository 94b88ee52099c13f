//! Flips bits in, and truncates, every file of a small log. Each change must either be reported with its
//! file and position, or leave all records, cursors and purge points unchanged. A repair must then keep
//! every record that the change has not affected.
//!
//! Set `EVERY=1`, preferably with `--release`, to make the exhaustive tests try every bit and length.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use stratalog::check::{Finding, Severity, VerifyReport};
use stratalog::internal::{AppendOptions, FrameKind};
use stratalog::storage::MemoryStorage;
use stratalog::{
    Batch, Cursor, Durability, Error, Log, LogOffset, Options, ProducerId, PurgePoint, Record, SeqId, check,
};
use testkit::{idempotent, in_memory, segment_frames, with_options};

use super::support::{
    FrameSpan, ScanResult, Sweep, assert_clean, frames, has_finding, image, repair, scan_log, segment_base,
    segments, stream, verify,
};

const SEGMENT_HEADER_BYTES: u64 = 128;
const DATA_START: u64 = 4096;
const PRODUCER: ProducerId = ProducerId::from_u128(5);
const STREAMS: u64 = 5;

fn open(storage: &MemoryStorage) -> stratalog::Result<Log> {
    let options = Options::new().segment_bytes(64 << 10).witness_delay(Duration::from_secs(3600));
    options.durability(Durability::Sync).open_storage(std::sync::Arc::new(storage.clone()))
}

/// Writes every kind of frame. If `free_segments` is set, also purges enough to free the earlier segments.
fn run_session(storage: &MemoryStorage, session: u64, free_segments: bool) -> Log {
    let log = open(storage).unwrap();
    // The previous session may have rolled a cursor back.
    for cursor in log.cursors() {
        log.stream(cursor.stream).cursor(cursor.name).open().unwrap();
    }
    for n in 0..14 {
        let mut batch = Batch::new();
        for k in 0..1 + (n * 5) % 4 {
            batch.push(
                format!("session {session}, batch {n}, record {k}{}", "~".repeat((n * 3 % 11) as usize))
                    .as_bytes(),
            );
        }
        let append_options = idempotent(PRODUCER, log.last_sequence(PRODUCER).unwrap().unwrap_or(0) + 1);
        let append_options = if n % 4 == 1 { append_options } else { AppendOptions::default() };
        let appended = log.stream(stream(n % 3)).append(with_options(&batch, &append_options)).unwrap();
        if n % 5 == 2 {
            log.stream(stream(n % 3)).cursor("reader").advance(appended.first_seq_id).unwrap();
        }
        if n == 8 {
            log.checkpoint().unwrap();
        }
    }
    log.stream(stream(3)).append(["in the deleted stream"]).unwrap();
    let purged = log.stream(stream(4)).append(["purged"]).unwrap();
    log.stream(stream(4)).cursor("dropped").advance(purged.first_seq_id).unwrap();
    log.stream(stream(4)).cursor("dropped").remove().unwrap();
    log.stream(stream(4)).purge(purged.first_seq_id).unwrap();
    log.stream(stream(3)).delete().unwrap();
    if free_segments {
        for n in 0..3 {
            log.stream(stream(n)).cursor("reader").advance(log.committed()).unwrap();
            log.stream(stream(n)).purge_consumed().unwrap().unwrap();
        }
    }
    if let Some(cursor) = log.cursors().first().filter(|_| !free_segments) {
        let target = SeqId(cursor.seq_id.0.saturating_sub(3));
        // This fails if the target has been purged.
        let _ = log.stream(cursor.stream).cursor(&cursor.name).rollback(target);
    }
    log.stream(stream(1)).append(["the last of this session"]).unwrap();
    log
}

/// Returns a closed log with freed segments, cleanly closed sessions and one recovered crash.
fn closed_fixture() -> MemoryStorage {
    let storage = MemoryStorage::new();
    for session in 1..=3 {
        run_session(&storage, session, session == 2).close().unwrap();
    }
    let crashed = run_session(&storage, 4, false);
    let storage = storage.copy().unwrap();
    drop(crashed);
    run_session(&storage, 5, false).close().unwrap();
    storage.copy().unwrap()
}

/// Returns a crashed log, in which only later frames prove that those after the checkpoint are durable.
fn crashed_fixture() -> MemoryStorage {
    let storage = closed_fixture();
    let log = run_session(&storage, 6, false);
    let remaining = storage.copy().unwrap();
    drop(log);
    remaining
}

/// File contents by name, so that every case starts from the same bytes.
type Image = BTreeMap<String, Vec<u8>>;

/// The state of a log as seen through its public API.
#[derive(Debug, PartialEq, Clone)]
struct LogState {
    records: Vec<Record>,
    stream_records: Vec<Vec<Record>>,
    cursors: Vec<Cursor>,
    purged: Vec<Option<PurgePoint>>,
    next: Vec<Option<LogOffset>>,
}

fn read_state(log: &Log) -> (LogState, Vec<Error>) {
    let mut full = scan_log(log);
    let mut stream_records = Vec::new();
    for n in 0..STREAMS {
        let scan = ScanResult::collect(log.stream(stream(n)).read(..).unwrap());
        full.errors.extend(scan.errors);
        stream_records.push(scan.records);
    }
    let state = LogState {
        records: full.records,
        stream_records,
        cursors: log.cursors(),
        purged: (0..STREAMS).map(|n| log.stream(stream(n)).purge_point()).collect(),
        next: (0..STREAMS)
            .map(|n| log.stream(stream(n)).stats().map(|stats| stats.last_log_offset))
            .collect(),
    };
    (state, full.errors)
}

/// The effect of one corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    /// Opening the log failed.
    OpenFailed,
    /// Reads failed for the affected records and returned all others.
    ReadFailed,
    /// Only `verify` detected it, and all reads are unchanged.
    VerifyOnly,
    /// It went undetected, and all reads are unchanged.
    Harmless,
    /// It affected the last commit, which was truncated as a torn tail.
    TornTail,
}

struct Case<'a> {
    before: &'a LogState,
    frames: &'a [FrameSpan],
    context: String,
    file: &'a str,
    /// The corrupt byte range.
    bytes: Range<u64>,
}

impl Case<'_> {
    /// Returns the SeqIds that may be lost.
    fn affected(&self) -> Vec<u64> {
        let in_file = self.frames.iter().filter(|frame| frame.file == self.file);
        let mut affected = Vec::new();
        for frame in in_file.filter(|frame| frame.start < self.bytes.end && self.bytes.start < frame.end) {
            match self.bytes.end - self.bytes.start {
                1 => affected.extend(frame.affected(self.bytes.start)),
                _ => affected.extend(frame.seq_ids.clone()),
            }
        }
        // No frame of a segment can be trusted without its header.
        if self.file.ends_with(".segment") && self.bytes.start < SEGMENT_HEADER_BYTES {
            let in_file = self.frames.iter().filter(|frame| frame.file == self.file);
            affected.extend(in_file.flat_map(|frame| frame.seq_ids.clone()));
        }
        affected
    }

    /// Verifies, opens and reads the corrupt image, and panics if a guarantee is violated.
    fn classify(&self, corrupt: &Image) -> Effect {
        let storage = in_memory(corrupt);
        let report = match check::verify_storage(&storage, &mut |_| ()) {
            // Damage to both the version and the checksum looks like a newer format.
            Err(error @ Error::UnsupportedVersion { .. }) => {
                assert!(
                    self.points_to(&error) && self.points_to(&repair(&storage).unwrap_err()),
                    "{}",
                    self.context
                );
                return Effect::OpenFailed;
            }
            result => result.expect(&self.context),
        };
        let detected = self.is_reported(&report);
        self.check_repair(&in_memory(corrupt), &report);
        let log = match open(&storage) {
            Err(error) => {
                assert!(self.points_to(&error), "{}: {error}", self.context);
                assert!(detected, "{}: open returned {error}, verify {report:#?}", self.context);
                return Effect::OpenFailed;
            }
            Ok(log) => log,
        };
        let (current, errors) = read_state(&log);
        // Truncation at a frame boundary is indistinguishable from a shorter log.
        let at_frame_boundary = self.bytes.end - self.bytes.start > 1 && !log.recovery().clean;
        if !detected && (log.recovery().torn_tail.is_some() || (at_frame_boundary && current != *self.before))
        {
            return self.check_torn_tail(&current, &errors);
        }
        // Later frames of a stream also report the gap, so only one error must have the exact position.
        let reported =
            errors.iter().all(Error::is_corruption) && errors.iter().any(|error| self.points_to(error));
        assert!(errors.is_empty() || reported, "{}: {errors:?}", self.context);
        assert_eq!(
            (&current.cursors, &current.purged, &current.next),
            (&self.before.cursors, &self.before.purged, &self.before.next),
            "{}",
            self.context
        );
        if errors.is_empty() {
            assert_eq!(&current, self.before, "{}: state changed without an error", self.context);
            return if detected { Effect::VerifyOnly } else { Effect::Harmless };
        }
        assert!(detected, "{}: reads returned {errors:?}, verify {report:#?}", self.context);
        let affected = self.affected();
        let remaining = |records: &[Record]| -> Vec<Record> {
            records.iter().filter(|record| !affected.contains(&record.seq_id.0)).cloned().collect()
        };
        let ids = |records: &[Record]| records.iter().map(|record| record.seq_id.0).collect::<Vec<_>>();
        assert_eq!(
            ids(&current.records),
            ids(&remaining(&self.before.records)),
            "{}: {errors:?}",
            self.context
        );
        assert_eq!(current.records, remaining(&self.before.records), "{}", self.context);
        for (current, before) in current.stream_records.iter().zip(&self.before.stream_records) {
            assert_eq!(*current, remaining(before), "{}", self.context);
        }
        for record in &self.before.records {
            for result in [log.record(record.seq_id), log.stream(record.stream).record(record.log_offset)] {
                match result {
                    Ok(found) => assert_eq!(found.as_ref(), Some(record), "{}", self.context),
                    Err(error) => {
                        let is_affected = affected.contains(&record.seq_id.0);
                        let is_loss = error.is_corruption() || matches!(error, Error::Gone { .. });
                        assert!(is_affected && is_loss, "{}: {error}", self.context);
                    }
                }
            }
        }
        Effect::ReadFailed
    }

    /// Repairs `storage`, for which `verify` has returned `report`, and checks what remains of the log.
    fn check_repair(&self, storage: &MemoryStorage, report: &VerifyReport) {
        let context = &self.context;
        let repaired = repair(storage).expect(context);
        assert_eq!(repaired.findings, report.findings, "{context}");
        if report.is_clean() {
            return;
        }
        assert_clean(storage, context);
        let log = open(storage).expect(context);
        let (current, errors) = read_state(&log);
        assert!(errors.iter().all(|error| matches!(error, Error::Gone { .. })), "{context}: {errors:?}");
        // A repair can restore a segment header that has one flipped bit.
        let is_header_flip =
            self.bytes.end - self.bytes.start == 1 && self.bytes.start < SEGMENT_HEADER_BYTES;
        let affected = if is_header_flip { Vec::new() } else { self.affected() };
        for record in &self.before.records {
            let is_kept = current.records.contains(record);
            assert!(is_kept || affected.contains(&record.seq_id.0), "{context}: {}", record.seq_id);
            let loss = repaired.streams.iter().find(|loss| loss.id == record.stream);
            let is_listed = loss
                .is_some_and(|loss| loss.lost_offsets.iter().any(|lost| lost.contains(&record.log_offset)));
            let is_possible =
                loss.and_then(|loss| loss.possibly_lost_from).is_some_and(|from| from <= record.log_offset);
            assert_eq!(is_kept, !is_listed && !is_possible, "{context}: {record:?}, {repaired:?}");
        }
        let last_seq_id = self.before.records.last().unwrap().seq_id;
        for n in 0..STREAMS {
            assert!(
                log.stream(stream(n)).append(["later"]).expect(context).first_seq_id > last_seq_id,
                "{context}"
            );
        }
    }

    /// Asserts that only the end of the log was treated as a torn tail.
    fn check_torn_tail(&self, current: &LogState, errors: &[Error]) -> Effect {
        let last = self.frames.last().unwrap();
        assert!(errors.is_empty(), "{}: {errors:?}", self.context);
        assert!(
            self.file == last.file && self.bytes.end > last.start,
            "{}: mistaken for a torn tail",
            self.context
        );
        // Truncation also removes the proof that the preceding frames were durable.
        let lost = self.frames.iter().find(|frame| frame.file == last.file && frame.end > self.bytes.start);
        let first = lost.map_or(u64::MAX, |frame| frame.seq_ids.start);
        let expected = self.before.records.iter().filter(|record| record.seq_id.0 < first);
        // Records reappear if their purge was truncated.
        let hidden = [stream(3), stream(4)];
        let remaining = current
            .records
            .iter()
            .filter(|record| self.before.records.contains(record) || !hidden.contains(&record.stream));
        assert!(remaining.eq(expected), "{}: {:#?}", self.context, current.records);
        assert!(current.records.last().is_none_or(|record| record.seq_id.0 < first), "{}", self.context);
        Effect::TornTail
    }

    /// Returns the positions that findings and errors may report.
    fn allowed_positions(&self) -> Range<u64> {
        let frame = self
            .frames
            .iter()
            .find(|frame| frame.file == self.file && (frame.start..frame.end).contains(&self.bytes.start));
        match frame {
            Some(frame) => frame.start..frame.end.max(self.bytes.end) + 1,
            None => 0..u64::MAX,
        }
    }

    /// Returns whether `report` has a problem, and asserts that it has the right position.
    fn is_reported(&self, report: &VerifyReport) -> bool {
        let has_problem = report.findings.iter().any(|finding| finding.severity > Severity::Note);
        assert_eq!(report.is_clean(), !has_problem);
        // A sealed segment truncated at a frame boundary looks as if its successor were missing.
        let is_truncation = |finding: &Finding| {
            self.bytes.end - self.bytes.start > 1 && finding.found.contains("truncated predecessor")
        };
        assert!(
            !has_problem
                || has_finding(report, self.file, self.allowed_positions())
                || report.findings.iter().any(is_truncation),
            "{}: {:#?}",
            self.context,
            report.findings
        );
        has_problem
    }

    fn points_to(&self, error: &Error) -> bool {
        let text = error.to_string();
        match error {
            Error::UnsupportedVersion { .. } => text.contains(self.file),
            Error::Corrupt(info) => {
                info.file == self.file && self.allowed_positions().contains(&info.position)
            }
            _ => false,
        }
    }
}

/// Asserts that the log contains every kind of frame and file.
fn assert_complete(storage: &MemoryStorage, image: &Image) {
    let frames: Vec<_> = segments(storage).iter().flat_map(|file| segment_frames(storage, file)).collect();
    let count = |kind: FrameKind| frames.iter().filter(|frame| frame.header.kind == kind).count();
    let producer_frames = frames.iter().filter(|frame| frame.producer.is_some()).count();
    let counts =
        [count(FrameKind::Batch), count(FrameKind::Control), count(FrameKind::Witness), producer_frames];
    assert!(counts.iter().zip([50, 20, 3, 8]).all(|(count, min)| *count >= min), "{counts:?}");
    let files = |suffix: &str| image.keys().filter(|name| name.ends_with(suffix)).count();
    assert!(files(".segment") >= 3 && files(".index") >= 2, "{:?}", image.keys());
    assert!(!image.contains_key("00000000000000000001.segment"), "nothing was freed");
}

/// Returns `default`, or 1 if `EVERY` is set.
fn stride(default: usize) -> usize {
    if std::env::var_os("EVERY").is_some() { 1 } else { default }
}

fn for_each_image(check: impl Fn(&str, &Image, &LogState, &[FrameSpan]) -> BTreeMap<Effect, u64>) {
    for (name, storage) in [("closed", closed_fixture()), ("killed", crashed_fixture())] {
        let image: Image = image(&storage).into_iter().filter(|(file, _)| file != "spare").collect();
        assert_complete(&storage, &image);
        let log = open(&in_memory(&image)).unwrap();
        let (before, errors) = read_state(&log);
        assert!(errors.is_empty() && log.recovery().torn_tail.is_none());
        assert!(verify(&in_memory(&image)).is_clean());
        let frames = live_frames(&in_memory(&image));
        let effects = check(name, &image, &before, &frames);
        let bytes: usize = image.values().map(Vec::len).sum();
        println!("{name}: {} frames, {} files, {bytes} bytes: {effects:?}", frames.len(), image.len());
    }
}

/// Returns all frames except those superseded by the next segment.
fn live_frames(storage: &MemoryStorage) -> Vec<FrameSpan> {
    let files = segments(storage);
    let mut frames = frames(storage);
    frames.retain(|frame| {
        let next = files.iter().find(|name| **name > frame.file);
        next.is_none_or(|name| frame.seq_ids.start < segment_base(name))
    });
    frames
}

/// Returns the byte ranges of `file` that hold data.
fn used(file: &str, len: u64, frames: &[FrameSpan]) -> Vec<Range<u64>> {
    let full = 0..len;
    if file == "stratalog.ages" {
        // Only an age limit reads this file, and ignores it if it is invalid.
        return Vec::new();
    }
    if !file.ends_with(".segment") {
        return vec![full];
    }
    let end = frames.iter().filter(|frame| frame.file == file).map(|frame| frame.end).max();
    vec![0..SEGMENT_HEADER_BYTES, DATA_START..end.unwrap_or(DATA_START)]
}

fn bit_flip_is_detected_or_harmless(sweep: &Sweep) {
    for_each_image(|log, image, before, frames| {
        let mut effects = BTreeMap::new();
        for (file, bytes) in image {
            let used = used(file, bytes.len() as u64, frames);
            let is_used = |position: u64| used.iter().any(|range| range.contains(&position));
            let stride = stride(127);
            let mut corrupt = image.clone();
            for bit in sweep.sample((bytes.len() % stride..bytes.len() * 8).step_by(stride)) {
                let position = bit as u64 / 8;
                if !is_used(position) && bit % (stride * 61) >= stride && stride > 1 {
                    continue;
                }
                corrupt.get_mut(file).unwrap()[bit / 8] ^= 1 << (bit % 8);
                let context = format!("{log}: bit {bit} of {file}");
                let case = Case { before, frames, context, file, bytes: position..position + 1 };
                let effect = case.classify(&corrupt);
                corrupt.get_mut(file).unwrap()[bit / 8] ^= 1 << (bit % 8);
                let is_allowed = match effect {
                    Effect::Harmless => !is_used(position),
                    // A nonzero byte after the last frame looks like a torn write.
                    Effect::TornTail => is_used(position) || case.allowed_positions().end == u64::MAX,
                    _ => is_used(position),
                };
                assert!(is_allowed, "{}: {effect:?}", case.context);
                *effects.entry(effect).or_insert(0) += 1;
            }
        }
        effects
    });
}
sweep_tests!(bit_flip_is_detected_or_harmless, 11);

fn truncation_is_detected_or_harmless(sweep: &Sweep) {
    for_each_image(|log, image, before, frames| {
        let mut effects = BTreeMap::new();
        for (file, bytes) in image {
            let stride = stride(31);
            let mut corrupt = image.clone();
            for len in sweep.sample((bytes.len() % stride..bytes.len()).step_by(stride)) {
                let context = format!("{log}: {file} truncated to {len}");
                corrupt.get_mut(file).unwrap().truncate(len);
                let range = len as u64..bytes.len() as u64;
                let case = Case { before, frames, context, file, bytes: range };
                let effect = case.classify(&corrupt);
                assert!(
                    log == "killed" || effect != Effect::TornTail,
                    "{}: a closed log has no torn tail",
                    case.context
                );
                corrupt.insert(file.clone(), bytes.clone());
                *effects.entry(effect).or_insert(0) += 1;
            }
        }
        effects
    });
}
sweep_tests!(truncation_is_detected_or_harmless, 23);
