//! Builds a small log and its model from a sequence of operations, and corrupts its files.

use std::collections::BTreeMap;

use stratalog::internal::AppendOptions;
use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{
    Appended, Batch, CompactOptions, Error, Log, LogOffset, Options, ProducerId, Record, SeqId, StreamId,
};
use testkit::{idempotent, with_options};

use crate::damage::Damage;

const CURSOR: &str = "reader";
const STREAMS: u8 = 4;
const MAX_MUTATIONS: usize = 8;

fn stream_id(index: u8) -> StreamId {
    StreamId::from_u128(u128::from(index % STREAMS) + 1)
}

fn payload(record: usize, len: usize) -> Vec<u8> {
    let pattern: [u8; 256] = std::array::from_fn(|i| (record * 31 + i * 7 + 1) as u8);
    let mut payload = pattern.repeat(len.div_ceil(pattern.len()));
    payload.truncate(len);
    payload
}

#[derive(Debug)]
struct Entry {
    /// The stream that the record was appended to, followed by the forks that inherited it.
    streams: Vec<StreamId>,
    log_offset: LogOffset,
    payload: Vec<u8>,
}

/// The contents that a reader should see at one point in the log's history.
#[derive(Debug, Default, Clone)]
struct State {
    /// The records that each stream has not purged.
    live: BTreeMap<StreamId, Vec<SeqId>>,
    cursors: BTreeMap<StreamId, SeqId>,
}

impl State {
    /// Describes how `log` differs from this state. A record may be missing only if it was damaged and the
    /// reader reported an error.
    fn compare(&self, log: &Log, damage: &Damage) -> Result<(), String> {
        for stream in (0..STREAMS).map(stream_id) {
            let results: Vec<_> = log.stream(stream).read(..).unwrap().take(10_000).collect();
            let actual: Vec<SeqId> = results.iter().flatten().map(|record| record.seq_id).collect();
            let reported = actual.len() < results.len();
            let mut expected = self.live.get(&stream).cloned().unwrap_or_default();
            expected.retain(|seq_id| actual.contains(seq_id) || !(reported && damage.affects(*seq_id)));
            if actual != expected {
                return Err(format!("stream {stream} returned {actual:?} instead of {expected:?}"));
            }
        }
        let cursors: BTreeMap<_, _> = log.cursors().iter().map(|c| (c.stream, c.seq_id)).collect();
        if cursors != self.cursors {
            return Err(format!("the cursors are {cursors:?} instead of {:?}", self.cursors));
        }
        Ok(())
    }
}

/// The expected contents of the log.
#[derive(Debug, Default)]
pub struct Model {
    /// All appended records, including purged ones. Gaps in the SeqIds are control records.
    records: BTreeMap<SeqId, Entry>,
    next_offsets: BTreeMap<StreamId, u64>,
    state: State,
    /// The state after each operation, and the log's last SeqId at that time.
    history: Vec<(SeqId, State)>,
    purged: BTreeMap<StreamId, SeqId>,
    /// The purge point at which each fork has started.
    fork_starts: BTreeMap<StreamId, SeqId>,
    producers: BTreeMap<u128, (u64, StreamId, Appended)>,
}

impl Model {
    /// Asserts that `record` is the record that was appended with its SeqId.
    pub fn assert_contains(&self, record: &Record) {
        let matches = |entry: &Entry| {
            entry.streams.contains(&record.stream)
                && (entry.log_offset, &entry.payload[..]) == (record.log_offset, &record.payload[..])
        };
        assert!(self.records.get(&record.seq_id).is_some_and(matches), "{record:?} was never appended");
    }

    /// Returns whether `seq_id` belongs to an appended record.
    pub fn is_record(&self, seq_id: SeqId) -> bool {
        self.records.contains_key(&seq_id)
    }

    /// Asserts that each cursor is at a former position or at the purge point (where a repair resets it), and
    /// that no purge point is past a cursor or the requested position.
    pub fn assert_valid_metadata(&self, log: &Log) {
        for cursor in log.cursors() {
            let purged = log.stream(cursor.stream).purge_point().map_or(SeqId(0), |point| point.seq_id);
            let valid = self
                .history
                .iter()
                .any(|(_, state)| state.cursors.get(&cursor.stream) == Some(&cursor.seq_id));
            assert!(valid || cursor.seq_id == purged, "{cursor:?} was never at this position");
        }
        self.assert_no_overrun(log);
        for n in 0..8 {
            let stream = StreamId::from_u128(n);
            let purged = log.stream(stream).purge_point().map_or(SeqId(0), |purged| purged.seq_id);
            let requested = self.purged.get(&stream).copied().unwrap_or_default();
            assert!(
                purged <= requested,
                "stream {stream} is purged to {purged}, but only {requested} was requested"
            );
        }
    }

    /// Asserts that no purge has passed a cursor. One that waits at a deletion stays at 0, even in a fork that starts later.
    fn assert_no_overrun(&self, log: &Log) {
        for overrun in log.admin().overrun_cursors() {
            let is_at_fork_start =
                self.fork_starts.get(&overrun.cursor.stream) == Some(&overrun.purged.seq_id);
            assert!(
                overrun.cursor.seq_id == SeqId(0) && is_at_fork_start,
                "a purge has passed a cursor: {overrun:?}"
            );
        }
    }

    /// Asserts that the log has exactly the records and cursors that it had when it last ended where it ends
    /// now, apart from damaged records that it reports.
    pub fn assert_complete(&self, log: &Log, damage: &Damage) {
        let end = log.committed();
        let next = self.history.partition_point(|(seq_id, _)| *seq_id <= end);
        let (seq_id, state) = &self.history[next - 1];
        let Err(difference) = state.compare(log, damage) else { return };
        // An operation takes effect in one frame, but maintenance may write others before and after it.
        let pending = self.history.get(next).filter(|_| *seq_id < end);
        let matches = pending.is_some_and(|(_, state)| state.compare(log, damage).is_ok());
        assert!(matches, "the log ends at SeqId {end}, but {difference}");
    }

    fn append(
        &mut self,
        log: &Log,
        options: &AppendOptions,
        stream: u8,
        count: usize,
        len: usize,
    ) -> Appended {
        let stream = stream_id(stream);
        let mut batch = Batch::new();
        let n = self.records.len();
        let payloads: Vec<Vec<u8>> = (n..n + count).map(|n| payload(n, len)).collect();
        payloads.iter().for_each(|payload| batch.push(payload));
        let next_offset = self.next_offsets.entry(stream).or_insert(1);
        let appended = log.stream(stream).append(with_options(&batch, options)).unwrap();
        assert_eq!(appended.first_log_offset, LogOffset(*next_offset));
        let last_seq_id = self.records.keys().next_back().copied().unwrap_or_default();
        assert!(appended.first_seq_id > last_seq_id, "a SeqId was reused");
        for (i, payload) in (0..).zip(payloads) {
            let entry = Entry { streams: vec![stream], log_offset: LogOffset(*next_offset + i), payload };
            let seq_id = SeqId(appended.first_seq_id.0 + i);
            self.records.insert(seq_id, entry);
            self.state.live.entry(stream).or_default().push(seq_id);
        }
        *next_offset += count as u64;
        appended
    }

    fn produce(&mut self, log: &Log, argument: u8) {
        let producer = u128::from(argument % 2);
        let last = self.producers.get(&producer).copied();
        let options = |sequence| idempotent(ProducerId::from_u128(producer), sequence);
        if let Some((sequence, stream, appended)) = last.filter(|_| argument & 0x80 != 0) {
            let retry =
                |payload: &[u8]| log.stream(stream).append(with_options([payload], &options(sequence)));
            assert!(matches!(retry(b"different"), Err(Error::SequenceReused { .. })));
            match retry(&self.records[&appended.first_seq_id].payload) {
                // The model does not tell deletions from purges.
                Err(Error::SequenceReused { .. }) => assert!(self.purged[&stream] >= appended.first_seq_id),
                result => assert_eq!(result.unwrap(), appended, "a retry"),
            }
            return;
        }
        let sequence = last.map_or(1, |(sequence, ..)| sequence + 1);
        let appended = self.append(log, &options(sequence), argument, 1, usize::from(argument));
        self.producers.insert(producer, (sequence, stream_id(argument), appended));
    }

    /// Forks a stream from one of its live records. The log rejects a target that is already in use.
    fn fork(&mut self, log: &Log, argument: u8) {
        let source = stream_id(argument);
        let target = stream_id(argument / 4);
        let live = self.state.live.get(&source).cloned().unwrap_or_default();
        let Some(skipped) = usize::from(argument / 16).checked_rem(live.len()) else { return };
        if log.stream(source).fork(target, self.records[&live[skipped]].log_offset).is_err() {
            return;
        }
        for (_, entry) in self.records.iter_mut().filter(|(_, entry)| entry.streams.contains(&source)) {
            entry.streams.push(target);
        }
        self.next_offsets.insert(target, self.next_offsets[&source]);
        self.state.live.insert(target, live[skipped..].to_vec());
        // The model checker covers where a fork's cursor and purge point start.
        let fork = log.stream(target);
        self.state.cursors.extend(fork.cursors().iter().map(|cursor| (target, cursor.seq_id)));
        let start = fork.purge_point().map_or(SeqId(0), |point| point.seq_id);
        self.purged.insert(target, start);
        self.fork_starts.insert(target, start);
    }

    /// Runs a cursor or purge operation. The log may reject the randomly chosen position.
    fn consume(&mut self, log: &Log, operation: u8, argument: u8) {
        let stream = stream_id(argument);
        let target = crate::position_at(log, usize::from(argument / 4));
        match operation {
            8 | 9 => {
                let current = self.state.cursors.get(&stream).copied().unwrap_or_default();
                if let Ok(cursor) = log.stream(stream).cursor(CURSOR).advance(target.max(current)) {
                    self.state.cursors.insert(stream, cursor.seq_id);
                }
            }
            10 => {
                if let Ok(cursor) = log.stream(stream).cursor(CURSOR).rollback(target) {
                    log.stream(stream).cursor(CURSOR).open().unwrap();
                    self.state.cursors.insert(stream, cursor.seq_id);
                }
            }
            11 => {
                let existed = log.stream(stream).cursor(CURSOR).remove().unwrap();
                assert_eq!(existed, self.state.cursors.remove(&stream).is_some());
            }
            12 => {
                log.stream(stream).delete().unwrap();
                // The model checker covers whether a cursor waits at the deletion or is removed.
                let had_cursor = self.state.cursors.remove(&stream).is_some();
                if had_cursor && log.stream(stream).cursor(CURSOR).get().is_some() {
                    self.state.cursors.insert(stream, SeqId(0));
                }
                self.record_purge(stream, log.committed());
            }
            13 => {
                if let Ok(point) = log.stream(stream).purge(target) {
                    self.assert_no_overrun(log);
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
        self.state.live.entry(stream).or_default().retain(|seq_id| *seq_id > point);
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
    model.history.push((SeqId(0), State::default()));
    for &[operation, argument] in operations.as_chunks::<2>().0 {
        let size = usize::from(argument);
        let operation = operation % 18;
        match operation {
            0..=3 => {
                model.append(&log, &AppendOptions::default(), operation, 1 + size % 4, size * 3);
            }
            4 => {
                model.append(&log, &AppendOptions::default(), argument, 1, 8000 + size * 150);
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
            16 => model.fork(&log, argument),
            17 => drop(log.compact(&CompactOptions::new()).unwrap()),
            _ => model.consume(&log, operation, argument),
        }
        model.history.push((log.committed(), model.state.clone()));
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
    let mut names = crate::file_names(storage);
    names.retain(|name| name.ends_with(".segment") || name.starts_with("checkpoint"));
    let pick = |i: u8| names.get(usize::from(i).checked_rem(names.len())?);
    let Some(name) = pick(file) else { return };
    let mut bytes = crate::read_file(storage, name);
    let used = crate::used_len(&bytes);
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
