//! Recovers a log after a crash and checks it against the workload's history.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use anyhow::{Context, Result};
use stratalog::check::{self, Severity};
use stratalog::storage::{DiskStorage, Storage};
use stratalog::{Error, Log, StreamId};

use crate::history::{Bounds, Expected};
use crate::payload::{self, BatchId, RecordId};
use crate::workload::{self, CURSOR, STREAMS};

/// The stream and producer of the batch that is appended after recovery.
const PROBE_STREAM: u128 = 1;
const PROBE_PRODUCER: u64 = u64::MAX;

/// The result of [`check_log`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Report {
    /// Violations of the log's guarantees.
    pub(crate) violations: Vec<String>,
    /// Corruption reported by `check::verify`.
    pub(crate) corruption: Vec<String>,
    pub(crate) records: u64,
    pub(crate) torn_tail: bool,
    pub(crate) rewritten: u64,
}

impl Report {
    // One defect can affect thousands of records, so only the first few findings are kept.
    fn add_violation(&mut self, description: impl Into<String>) {
        if self.violations.len() < 8 {
            self.violations.push(description.into());
        }
    }

    fn add_corruption(&mut self, description: String) {
        if self.corruption.len() < 4 {
            self.corruption.push(description);
        }
    }

    pub(crate) fn passed(&self) -> bool {
        self.violations.is_empty() && self.corruption.is_empty()
    }
}

/// Verifies and recovers the log, compares it with `expected`, appends to it, then verifies and reopens it.
///
/// # Errors
///
/// Fails only if the check itself cannot run. Problems with the log are listed in the report.
pub(crate) fn check_log(directory: &Path, expected: &Expected) -> Result<Report> {
    let mut report = Report::default();
    if directory.is_dir() {
        verify(directory, "before recovery", expected, &mut report)?;
    } else if expected.opened {
        report.add_violation("the log directory is missing");
    }
    match workload::options(1 << 20).open(directory) {
        Ok(log) => {
            let recovery = log.recovery();
            (report.torn_tail, report.rewritten) = (recovery.torn_tail.is_some(), recovery.rewritten_records);
            compare(&log, expected, &mut report);
            let last = append(&log, expected, &mut report);
            if let Err(error) = log.close() {
                report.add_violation(format!("close after recovery: {error}"));
            }
            verify(directory, "after recovery", expected, &mut report)?;
            reopen(directory, last, &mut report);
        }
        Err(error) => report.add_violation(format!("open: {error}")),
    }
    Ok(report)
}

fn verify(directory: &Path, phase: &str, expected: &Expected, report: &mut Report) -> Result<()> {
    let storage = DiskStorage::existing(directory).context("failed to open the log directory")?;
    match check::verify_storage(&storage, &mut |_| {}) {
        Ok(verification) if verification.is_clean() => {}
        Ok(verification) => {
            let findings = verification.findings.iter().filter(|finding| finding.severity != Severity::Note);
            findings.for_each(|finding| report.add_corruption(format!("verify {phase}: {finding}")));
        }
        // The crash interrupted the creation of the log, before the first append created a segment.
        Err(Error::NotALog { .. }) if expected.acknowledged.is_empty() && storage.list()?.len() <= 1 => {}
        Err(error) => report.add_corruption(format!("verify {phase}: {error}")),
    }
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StoredRecord {
    id: RecordId,
    stream: u128,
    log_offset: u64,
}

fn compare(log: &Log, expected: &Expected, report: &mut Report) {
    let last = log.committed().0;
    let mut records: BTreeMap<u64, StoredRecord> = BTreeMap::new();
    let reader = match log.read(..) {
        Ok(reader) => reader,
        Err(error) => return report.add_violation(format!("read: {error}")),
    };
    for record in reader {
        let record = match record {
            Ok(record) => record,
            Err(Error::Gone { .. }) => continue,
            Err(error) => return report.add_violation(format!("read: {error}")),
        };
        match payload::decode(&record.payload) {
            Ok(id) => {
                let stream = u128::from_be_bytes(*record.stream.as_bytes());
                let log_offset = record.log_offset.0;
                records.insert(record.seq_id.0, StoredRecord { id, stream, log_offset });
            }
            Err(error) => report.add_violation(format!("SeqId {}: {error:#}", record.seq_id)),
        }
    }
    report.records = records.len() as u64;
    let purged = check_purge_points(log, expected, report);
    check_cursors(log, expected, report);
    check_durability(&records, expected, &purged, report);
    check_atomicity(&records, expected, &purged, report);
    check_order(&records, &purged, report);
    if last < expected.last_read {
        report.add_violation(format!(
            "lost: a reader received SeqId {}, but the log ends at {last}",
            expected.last_read
        ));
    }
}

fn check_bounds(description: &str, stream: u128, position: u64, bounds: Bounds, report: &mut Report) {
    if position < bounds.acknowledged {
        report.add_violation(format!(
            "lost: {description} of stream {stream} is at {position}, but {} was acknowledged",
            bounds.acknowledged
        ));
    }
    if position > bounds.requested {
        report.add_violation(format!(
            "{description} of stream {stream} is at {position}, but at most {} was requested",
            bounds.requested
        ));
    }
}

/// Checks and returns the purge point of each stream.
fn check_purge_points(log: &Log, expected: &Expected, report: &mut Report) -> HashMap<u128, u64> {
    let mut purged = HashMap::new();
    for stream in 1..=STREAMS {
        let position =
            log.stream(StreamId::from_u128(stream)).purge_point().map_or(0, |point| point.seq_id.0);
        let bounds = expected.purges.get(&stream).copied().unwrap_or_default();
        check_bounds("the purge point", stream, position, bounds, report);
        purged.insert(stream, position);
    }
    purged
}

fn check_cursors(log: &Log, expected: &Expected, report: &mut Report) {
    for stream in 1..=STREAMS {
        let position =
            log.stream(StreamId::from_u128(stream)).cursor(CURSOR).get().map_or(0, |cursor| cursor.seq_id.0);
        let bounds = expected.cursors.get(&stream).copied().unwrap_or_default();
        check_bounds("the cursor", stream, position, bounds, report);
        if position > log.committed().0 {
            report.add_violation(format!("the cursor of stream {stream} is ahead of the log: {position}"));
        }
    }
}

fn check_durability(
    records: &BTreeMap<u64, StoredRecord>,
    expected: &Expected,
    purged: &HashMap<u128, u64>,
    report: &mut Report,
) {
    for (first_seq, acknowledged) in &expected.acknowledged {
        let Some((count, stream)) = expected.submitted.get(&acknowledged.batch).copied() else {
            report.add_violation(format!("{:?} was acknowledged but never submitted", acknowledged.batch));
            continue;
        };
        let purged = purged.get(&stream).copied().unwrap_or(0);
        for index in 0..count {
            let seq = first_seq + u64::from(index);
            let record = StoredRecord {
                id: RecordId { batch: acknowledged.batch, index, count },
                stream,
                log_offset: acknowledged.first_offset + u64::from(index),
            };
            match records.get(&seq) {
                None if seq <= purged => {}
                None => report.add_violation(format!("lost: SeqId {seq}, {record:?} was acknowledged")),
                Some(_) if seq <= purged => {
                    report.add_violation(format!("SeqId {seq} is readable after being purged"))
                }
                Some(actual) if *actual == record => {}
                Some(actual) => {
                    report.add_violation(format!("lost: SeqId {seq}: expected {record:?}, found {actual:?}"))
                }
            }
        }
    }
}

/// Checks that each batch was submitted, appears once, and is complete except for purged records.
fn check_atomicity(
    records: &BTreeMap<u64, StoredRecord>,
    expected: &Expected,
    purged: &HashMap<u128, u64>,
    report: &mut Report,
) {
    let mut batches: HashMap<BatchId, Vec<(u64, StoredRecord)>> = HashMap::new();
    for (seq, record) in records {
        batches.entry(record.id.batch).or_default().push((*seq, *record));
    }
    for (batch, members) in batches {
        let Some((seq, first)) = members.first().copied() else { continue };
        let purged = purged.get(&first.stream).copied().unwrap_or(0);
        let first_seq = seq - u64::from(first.id.index);
        if expected.submitted.get(&batch) != Some(&(first.id.count, first.stream)) {
            report.add_violation(format!("{batch:?} at SeqId {seq} does not match a submitted batch"));
        }
        let unpurged = (0..first.id.count).filter(|index| first_seq + u64::from(*index) > purged);
        let present = members.iter().map(|(_, record)| record.id.index);
        if !unpurged.eq(present) {
            report.add_violation(format!("{batch:?} at SeqId {first_seq} is incomplete or duplicated"));
        }
    }
}

/// Checks that the log offsets of each stream are consecutive.
fn check_order(records: &BTreeMap<u64, StoredRecord>, purged: &HashMap<u128, u64>, report: &mut Report) {
    let mut next: HashMap<u128, u64> = HashMap::new();
    for (seq, record) in records {
        if let Some(expected) = next.insert(record.stream, record.log_offset + 1)
            && expected != record.log_offset
        {
            let StoredRecord { stream, log_offset, .. } = record;
            report.add_violation(format!(
                "SeqId {seq}: expected log offset {expected} of stream {stream}, found {log_offset}"
            ));
        }
        if purged.get(&record.stream).is_some_and(|purged| seq <= purged) {
            report.add_violation(format!("SeqId {seq} is readable after being purged"));
        }
    }
}

/// Appends a batch, checks that it reuses no acknowledged SeqId, and returns its last SeqId.
fn append(log: &Log, expected: &Expected, report: &mut Report) -> u64 {
    let batch = BatchId { producer: PROBE_PRODUCER, number: 1 };
    match log.stream(StreamId::from_u128(PROBE_STREAM)).append(payload::batch(batch, 2)) {
        Ok(appended) => {
            let last_acked = expected.acknowledged.last_key_value().map_or(0, |(first, acknowledged)| {
                let count = expected.submitted.get(&acknowledged.batch).map_or(1, |(count, _)| *count);
                first + u64::from(count) - 1
            });
            if appended.first_seq_id.0 <= last_acked {
                report.add_violation(format!("SeqId {} was assigned twice", appended.first_seq_id));
            }
            appended.first_seq_id.0 + 1
        }
        Err(error) => {
            report.add_violation(format!("append after recovery: {error}"));
            0
        }
    }
}

fn reopen(directory: &Path, last: u64, report: &mut Report) {
    match workload::options(1 << 20).open(directory) {
        Ok(log) => {
            let actual = log.read(..).into_iter().flatten().filter_map(|record| record.ok()).last();
            let actual = actual.map_or(0, |record| record.seq_id.0);
            if actual != last {
                report.add_violation(format!("reopen: expected last SeqId {last}, found {actual}"));
            }
            if let Err(error) = log.close() {
                report.add_violation(format!("close: {error}"));
            }
        }
        Err(error) => report.add_violation(format!("reopen: {error}")),
    }
}
