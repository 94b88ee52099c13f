//! Builds a small log and its model from a sequence of operations, and corrupts its files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{
    AppendOptions, Appended, Batch, Log, LogOffset, Options, ProducerId, Record, SeqId, StreamId,
};

const CURSOR: &str = "reader";
const MAX_MUTATIONS: usize = 8;

#[derive(Debug, PartialEq, Eq)]
struct Entry {
    stream: StreamId,
    log_offset: LogOffset,
    payload: Vec<u8>,
}

/// The expected contents of the log.
#[derive(Debug, Default)]
pub struct Model {
    /// All appended records, including purged ones. Gaps in the SeqIds are control records.
    records: BTreeMap<SeqId, Entry>,
    next_offsets: BTreeMap<StreamId, u64>,
    cursors: BTreeMap<StreamId, SeqId>,
    /// Every position that each cursor has had.
    cursor_history: BTreeMap<StreamId, BTreeSet<SeqId>>,
    purged: BTreeMap<StreamId, SeqId>,
    producers: BTreeMap<u128, (u64, StreamId, Appended)>,
}

impl Model {
    /// Asserts that `record` is the record that was appended with its SeqId.
    pub fn assert_contains(&self, record: &Record) {
        let actual =
            Entry { stream: record.stream, log_offset: record.log_offset, payload: record.payload.to_vec() };
        assert_eq!(Some(&actual), self.records.get(&record.seq_id), "SeqId {}", record.seq_id);
    }

    /// Returns whether `seq_id` belongs to an appended record.
    pub fn is_record(&self, seq_id: SeqId) -> bool {
        self.records.contains_key(&seq_id)
    }

    /// Asserts that each cursor is at a former position or at the purge point (where a repair resets it), and
    /// that no purge point is past a cursor or the requested position. A tombstone may also cover the
    /// offsets that a repair skipped because of the `lost` SeqIds.
    pub fn assert_valid_metadata(&self, log: &Log, lost: &[RangeInclusive<SeqId>]) {
        for cursor in log.cursors() {
            let purged = log.stream(cursor.stream).purge_point().map_or(SeqId(0), |point| point.seq_id);
            let valid = self
                .cursor_history
                .get(&cursor.stream)
                .is_some_and(|positions| positions.contains(&cursor.seq_id));
            assert!(valid || cursor.seq_id == purged, "{cursor:?} was never at this position");
            assert!(purged <= cursor.seq_id, "{cursor:?} is behind the purge point {purged}");
        }
        for n in 0..8 {
            let stream = StreamId::from_u128(n);
            let purged = log.stream(stream).purge_point().map_or(SeqId(0), |purged| purged.seq_id);
            let requested = self.purged.get(&stream).copied().unwrap_or_default();
            let is_lost = |seq_id: &SeqId| lost.iter().any(|range| range.contains(seq_id));
            let mut hidden = self
                .records
                .range(..=purged)
                .filter(|(seq_id, entry)| entry.stream == stream && **seq_id > requested);
            let is_deleted = log.stream(stream).stats().is_none();
            assert!(
                purged <= requested
                    || is_deleted && is_lost(&purged) && hidden.all(|(seq_id, _)| is_lost(seq_id)),
                "stream {stream} is purged to {purged}, but only {requested} was requested"
            );
        }
    }

    /// Asserts that the log has exactly the expected records and cursors.
    pub fn assert_complete(&self, log: &Log, records: &[Record]) {
        let live = self
            .records
            .iter()
            .filter(|(seq_id, entry)| self.purged.get(&entry.stream).is_none_or(|point| *seq_id > point));
        let actual: Vec<SeqId> = records.iter().map(|record| record.seq_id).collect();
        assert_eq!(actual, live.map(|(seq_id, _)| *seq_id).collect::<Vec<_>>(), "live records differ");
        let cursors: BTreeMap<StreamId, SeqId> =
            log.cursors().into_iter().map(|cursor| (cursor.stream, cursor.seq_id)).collect();
        assert_eq!(cursors, self.cursors);
    }

    fn append(
        &mut self,
        log: &Log,
        options: &AppendOptions,
        stream: u8,
        count: usize,
        len: usize,
    ) -> Appended {
        let stream = StreamId::from_u128(u128::from(stream) + 1);
        let mut batch = Batch::new();
        let n = self.records.len();
        let payloads: Vec<Vec<u8>> =
            (n..n + count).map(|n| (0..len).map(|i| (n * 31 + i * 7 + 1) as u8).collect()).collect();
        payloads.iter().for_each(|payload| batch.push(payload));
        let next_offset = self.next_offsets.entry(stream).or_insert(1);
        let appended = log.stream(stream).append_with(&batch, options).unwrap();
        assert_eq!(appended.first_log_offset, LogOffset(*next_offset));
        let last_seq_id = self.records.keys().next_back().copied().unwrap_or_default();
        assert!(appended.first_seq_id > last_seq_id, "a SeqId was reused");
        for (i, payload) in (0..).zip(payloads) {
            let entry = Entry { stream, log_offset: LogOffset(*next_offset + i), payload };
            self.records.insert(SeqId(appended.first_seq_id.0 + i), entry);
        }
        *next_offset += count as u64;
        appended
    }

    fn produce(&mut self, log: &Log, argument: u8) {
        let producer = u128::from(argument % 2);
        let stream = argument % 4;
        let last = self.producers.get(&producer).copied();
        let options = |sequence| AppendOptions::new().producer(ProducerId::from_u128(producer), sequence);
        if let Some((sequence, stream, appended)) = last.filter(|_| argument & 0x80 != 0) {
            let retry = log.stream(stream).append_with(["again"], &options(sequence));
            assert_eq!(retry.unwrap(), appended, "a retry");
            return;
        }
        let sequence = last.map_or(1, |(sequence, ..)| sequence + 1);
        let appended = self.append(log, &options(sequence), stream, 1, usize::from(argument));
        let stream = StreamId::from_u128(u128::from(stream) + 1);
        self.producers.insert(producer, (sequence, stream, appended));
    }

    /// Runs a cursor or purge operation. The log may reject the randomly chosen position.
    fn consume(&mut self, log: &Log, operation: u8, argument: u8) {
        let stream = StreamId::from_u128(u128::from(argument % 4) + 1);
        let target = SeqId(log.committed().0 * u64::from(argument / 4) / 63);
        let mut record_move = |cursors: &mut BTreeMap<_, _>, to| {
            cursors.insert(stream, to);
            self.cursor_history.entry(stream).or_default().insert(to);
        };
        match operation {
            8 | 9 => {
                let current = self.cursors.get(&stream).copied().unwrap_or_default();
                if let Ok(cursor) = log.stream(stream).cursor(CURSOR).advance(target.max(current)) {
                    record_move(&mut self.cursors, cursor.seq_id);
                }
            }
            10 => {
                if let Ok(cursor) = log.stream(stream).cursor(CURSOR).rollback(target) {
                    record_move(&mut self.cursors, cursor.seq_id);
                }
            }
            11 => {
                let existed = log.stream(stream).cursor(CURSOR).remove().unwrap();
                assert_eq!(existed, self.cursors.remove(&stream).is_some());
            }
            12 => {
                log.stream(stream).delete().unwrap();
                self.cursors.remove(&stream);
                self.purged.insert(stream, log.committed());
            }
            13 => {
                if let Ok(point) = log.stream(stream).purge(target) {
                    assert!(self.cursors.get(&stream).is_none_or(|cursor| point.seq_id <= *cursor));
                    self.record_purge(stream, point.seq_id);
                }
            }
            _ => {
                if let Some(point) = log.stream(stream).purge_consumed().unwrap() {
                    self.record_purge(stream, point.seq_id);
                }
            }
        }
    }

    fn record_purge(&mut self, stream: StreamId, point: SeqId) {
        let purged = self.purged.entry(stream).or_default();
        *purged = point.max(*purged);
    }
}

/// Splits fuzzer input into flags, operations and trailing mutations.
///
/// ```text
/// input = flags u8 | operation count u8 | operations | mutations
/// ```
pub fn split_input(data: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[flags, count], data) = data.split_first_chunk()?;
    let (operations, mutations) = data.split_at((usize::from(count % 24) * 2).min(data.len()));
    Some((flags, operations, mutations))
}

/// Runs two-byte operations on a new log, then closes it or simulates a process crash.
pub fn build(options: &Options, operations: &[u8], crash: bool) -> (MemoryStorage, Model) {
    let mut storage = MemoryStorage::new();
    let mut model = Model::default();
    let mut log = crate::open(options, &storage).unwrap();
    for &[operation, argument] in operations.as_chunks::<2>().0 {
        let size = usize::from(argument);
        let operation = operation % 16;
        match operation {
            0..=3 => {
                model.append(&log, &AppendOptions::new(), operation, 1 + size % 4, size * 3);
            }
            4 => {
                model.append(&log, &AppendOptions::new(), argument % 4, 1, 8000 + size * 150);
            }
            5 if argument & 1 == 0 => log.checkpoint().unwrap(),
            5 => log.run_maintenance().unwrap(),
            6 => {
                log.close().unwrap();
                log = crate::open(options, &storage).unwrap();
            }
            7 => {
                storage = storage.copy().unwrap();
                log = crate::open(options, &storage).unwrap();
            }
            15 => model.produce(&log, argument),
            _ => model.consume(&log, operation, argument),
        }
    }
    if crash {
        storage = storage.copy().unwrap();
    } else {
        log.close().unwrap();
    }
    (storage, model)
}

/// Applies the mutations in `data` and returns whether there were any.
///
/// ```text
/// mutation = action u8 | file u8 | position u16 | length u8 | pattern u8
/// ```
pub fn corrupt(storage: &MemoryStorage, data: &[u8]) -> bool {
    let (mutations, _) = data.as_chunks();
    mutations.iter().take(MAX_MUTATIONS).for_each(|mutation| mutate(storage, *mutation));
    !mutations.is_empty()
}

fn mutate(storage: &MemoryStorage, mutation: [u8; 6]) {
    let [action, file, low, high, len, pattern] = mutation;
    // Skip files whose existence depends on the timing of background threads.
    let mut names: Vec<String> = crate::files(storage).into_iter().map(|(name, _)| name).collect();
    names.retain(|name| name.ends_with(".segment") || name.starts_with("checkpoint"));
    let pick = |i: u8| names.get(usize::from(i).checked_rem(names.len())?);
    let Some(name) = pick(file) else { return };
    let mut bytes = crate::read_file(storage, name);
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    // The high bit extends the range of positions to the zero padding after the data.
    let space = if action & 0x80 == 0 { used } else { bytes.len() };
    let wrap = |position: usize| position.checked_rem(space).unwrap_or(0);
    let start = wrap(usize::from(u16::from_le_bytes([low, high])));
    let end = (start + 1 + usize::from(len)).min(bytes.len());
    match action % 8 {
        0 => {
            if let Some(byte) = bytes.get_mut(start) {
                *byte ^= 1 << (pattern % 8);
            }
        }
        1 => bytes.truncate(start),
        2 => bytes.get_mut(start..end).unwrap_or_default().fill(0),
        3 => bytes.get_mut(start..end).unwrap_or_default().fill(pattern),
        4 => {
            let target =
                wrap(usize::from(pattern) * 64).min(bytes.len().saturating_sub(end.saturating_sub(start)));
            if start < end {
                bytes.copy_within(start..end, target);
            }
        }
        5 => return storage.remove(name).unwrap(),
        6 => {
            let Some(other) = pick(pattern) else { return };
            crate::write_file(storage, name, &crate::read_file(storage, other));
            return crate::write_file(storage, other, &bytes);
        }
        _ => bytes.resize(bytes.len() + usize::from(len) * 64, pattern),
    }
    crate::write_file(storage, name, &bytes);
}
