//! Runs a log on faulty storage.
//!
//! A program is a list of two-byte operations (see [`Run::step`]). After each crash and at the end, a copy
//! of the files is opened on healthy storage. It must contain every acknowledged batch, no partial batch,
//! and nothing that was not submitted.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;

use stratalog::storage::MemoryStorage;
use stratalog::{Batch, Log, Options, Record, SeqId, StreamId, check};

use crate::faults::FaultyStorage;

const CURSOR: &str = "reader";

const CALLS: [&str; 11] = [
    "list",
    "create",
    "open",
    "rename",
    "remove",
    "sync directory",
    "read",
    "write",
    "set_len",
    "sync",
    "map",
];
const ERRORS: [ErrorKind; 3] = [ErrorKind::Other, ErrorKind::StorageFull, ErrorKind::PermissionDenied];

/// A submitted batch. Each payload starts with the batch number and the record's index.
#[derive(Debug)]
struct SubmittedBatch {
    stream: StreamId,
    count: u32,
    bytes: usize,
    /// The first SeqId, if the batch was acknowledged.
    first: Option<SeqId>,
}

impl SubmittedBatch {
    fn payload(&self, batch: u32, index: u32) -> Vec<u8> {
        let mut payload = [batch.to_le_bytes(), index.to_le_bytes()].concat();
        payload.resize(8 + self.bytes, batch as u8 | 1);
        payload
    }
}

/// A log on faulty storage, and the states it may be in.
#[derive(Debug)]
pub struct Run {
    options: Options,
    storage: FaultyStorage,
    log: Option<Log>,
    follower: Option<Log>,
    batches: Vec<SubmittedBatch>,
    /// An upper bound on each stream's purge point, including purges that returned an error.
    purged: BTreeMap<StreamId, SeqId>,
    /// The valid positions of each cursor: the last acknowledged one and any requested since.
    cursors: BTreeMap<StreamId, BTreeSet<Option<SeqId>>>,
}

impl Run {
    pub fn new(options: Options) -> Run {
        let storage = FaultyStorage::wrap(MemoryStorage::new());
        Run {
            options,
            storage,
            log: None,
            follower: None,
            batches: Vec::new(),
            purged: BTreeMap::new(),
            cursors: BTreeMap::new(),
        }
    }

    /// Runs one operation, first opening the log if necessary.
    pub fn step(&mut self, operation: u8, argument: u8) {
        let size = usize::from(argument);
        if self.log.is_none() {
            self.log = self.options.open_storage(Arc::new(self.storage.clone())).ok();
        }
        match operation % 16 {
            0..=2 => self.append(argument, size % 4 + 1, size),
            3 => self.append(argument, 1, 8_000 + size * 150),
            4 => self.try_call(|log| log.checkpoint()),
            5 => self.try_call(|log| log.run_maintenance()),
            6 => self.move_cursor(argument, size / 4),
            7 => self.purge(argument, size / 4),
            8 => self.follow(argument),
            9 => {
                if let Some(log) = self.log.take() {
                    let _ = log.close();
                }
            }
            10 => self.crash(argument),
            11 => {
                self.storage.fail_nth(self.storage.calls() + 1 + u64::from(argument % 64), argument & 64 != 0)
            }
            12 => self.storage.fail(CALLS[size % 11], ERRORS[size / 11 % 3]),
            13 => self.storage.heal(),
            14 => self.check_reads(),
            _ => self.storage.make_special(match argument % 8 {
                0 => "checkpoint-0",
                1 => "00000000000000000001.segment",
                2 => "spare",
                3 => "notes.txt",
                _ => "",
            }),
        }
    }

    fn try_call(&self, call: impl Fn(&Log) -> stratalog::Result<()>) {
        // Errors are expected here. Their effects are checked by `check_recovery`.
        let _ = self.log.as_ref().map(call);
    }

    fn stream(argument: u8) -> StreamId {
        StreamId::from_u128(u128::from(argument % 4) + 1)
    }

    fn append(&mut self, argument: u8, count: usize, bytes: usize) {
        let Some(log) = &self.log else { return };
        let batch = self.batches.len() as u32;
        let mut submitted =
            SubmittedBatch { stream: Self::stream(argument), count: count as u32, bytes, first: None };
        let mut records = Batch::new();
        (0..submitted.count).for_each(|index| records.push(&submitted.payload(batch, index)));
        if let Ok(appended) = log.stream(submitted.stream).append(&records) {
            assert_eq!(appended.count, submitted.count);
            submitted.first = Some(appended.first_seq_id);
            let record = log.record(appended.first_seq_id);
            if let Ok(actual) = record {
                let actual = actual.unwrap();
                assert_eq!(&actual.payload[..], submitted.payload(batch, 0));
            }
        }
        self.batches.push(submitted);
    }

    fn move_cursor(&mut self, argument: u8, fraction: usize) {
        let Some(log) = &self.log else { return };
        let stream = Self::stream(argument);
        let allowed = self.cursors.entry(stream).or_insert_with(|| BTreeSet::from([None]));
        let to = crate::position_at(log, fraction);
        let result = match fraction % 8 {
            0 => log.stream(stream).cursor(CURSOR).remove().map(|_| None),
            1 => log.stream(stream).cursor(CURSOR).rollback(to).map(|cursor| Some(cursor.seq_id)),
            _ => {
                let cursor = log.stream(stream).cursor(CURSOR);
                // A cursor that has been rolled back must be opened first.
                if cursor.get().is_some() {
                    allowed.extend(log.stream(stream).purge_point().map(|point| Some(point.seq_id)));
                    drop(cursor.skip_deletion());
                }
                cursor.advance(to).map(|cursor| Some(cursor.seq_id))
            }
        };
        match result {
            Ok(position) => *allowed = BTreeSet::from([position]),
            Err(_) => drop(allowed.insert((fraction % 8 != 0).then_some(to))),
        }
    }

    fn purge(&mut self, argument: u8, fraction: usize) {
        let Some(log) = &self.log else { return };
        let stream = Self::stream(argument);
        let target = crate::position_at(log, fraction);
        let bound = match fraction % 8 {
            0 => {
                let allowed = self.cursors.entry(stream).or_insert_with(|| BTreeSet::from([None]));
                // The model checker covers whether a cursor waits at the deletion or is removed.
                if log.stream(stream).delete().is_ok() {
                    allowed.clear();
                }
                allowed.extend([None, Some(SeqId(0))]);
                log.committed()
            }
            1 => {
                let _ = log.stream(stream).purge_consumed();
                self.cursors
                    .get(&stream)
                    .and_then(|allowed| allowed.last().copied().flatten())
                    .unwrap_or_default()
            }
            _ => {
                let _ = log.stream(stream).purge(target);
                target
            }
        };
        let purged = self.purged.entry(stream).or_default();
        *purged = bound.max(*purged);
    }

    fn follow(&mut self, argument: u8) {
        if argument & 1 == 0 || self.follower.is_none() {
            self.follower = self.options.open_storage_read_only(Arc::new(self.storage.clone())).ok();
        }
        if let Some(follower) = &self.follower {
            let _ = follower.refresh();
            for record in self.read(follower) {
                self.identify(&record);
            }
        }
    }

    /// Simulates a process crash, which clears all faults. `argument` selects a fault for the next recovery.
    fn crash(&mut self, argument: u8) {
        let image = self.storage.inner.copy().unwrap();
        (self.log, self.follower) = (None, None);
        self.storage = FaultyStorage::wrap(image);
        self.check_recovery();
        if argument != 0 {
            self.storage.fail_nth(u64::from(argument & 127), argument & 128 != 0);
        }
    }

    fn check_reads(&self) {
        let Some(log) = &self.log else { return };
        for record in self.read(log) {
            self.identify(&record);
        }
        for record in log.stream(StreamId::from_u128(1)).read(..).into_iter().flatten().map_while(Result::ok)
        {
            self.identify(&record);
        }
        let _ = (log.stats(), log.admin().directory_stats(), log.streams());
    }

    /// Reads up to the first error, because a reader does not advance past a failed storage call.
    fn read(&self, log: &Log) -> Vec<Record> {
        let max_records = self.batches.len() * 4;
        let records: Vec<Record> =
            log.read(..).into_iter().flatten().map_while(Result::ok).take(max_records + 1).collect();
        assert!(records.len() <= max_records, "the reader did not terminate");
        records
    }

    /// Asserts that `record` matches a submitted record, and returns its batch number and index.
    fn identify(&self, record: &Record) -> (u32, u32) {
        let (batch, rest) = record.payload.split_first_chunk().unwrap();
        let index = rest.first_chunk().copied().map(u32::from_le_bytes).unwrap();
        let batch = u32::from_le_bytes(*batch);
        let submitted = self.batches.get(batch as usize).unwrap();
        assert_eq!(record.stream, submitted.stream);
        assert!(
            index < submitted.count && record.payload[..] == submitted.payload(batch, index),
            "{record:?}"
        );
        let first = submitted.first.map(|first| first.0 + u64::from(index));
        assert!(
            first.is_none_or(|expected| expected == record.seq_id.0),
            "{record:?} was acknowledged as {first:?}"
        );
        (batch, index)
    }

    /// Opens a copy of the files on healthy storage and checks its contents.
    pub fn check_recovery(&self) {
        let copy = self.storage.inner.copy().unwrap();
        let log = crate::open(&self.options, &copy).unwrap();
        let records: Vec<Record> = log.read(..).unwrap().map(|record| record.unwrap()).collect();
        let mut batches: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        let mut offsets = BTreeMap::new();
        for (previous, record) in [None].into_iter().chain(records.iter().map(Some)).zip(&records) {
            assert!(previous.is_none_or(|previous| previous.seq_id < record.seq_id));
            let increasing = offsets
                .insert(record.stream, record.log_offset)
                .is_none_or(|offset| offset < record.log_offset);
            assert!(increasing, "{record:?} reuses a log offset");
            let (batch, index) = self.identify(record);
            batches.entry(batch).or_default().push(index);
        }
        for (batch, submitted) in (0..).zip(&self.batches) {
            let indices = batches.remove(&batch).unwrap_or_default();
            let purged = self.purged.get(&submitted.stream).copied().unwrap_or_default();
            let last = submitted.first.map(|first| first.0 + u64::from(submitted.count) - 1);
            // A purge point may fall inside a batch.
            if last.is_some_and(|last| last <= purged.0) || submitted.first.is_none() && purged > SeqId(0) {
                continue;
            }
            let first = submitted.first.unwrap_or_default();
            let first_live =
                (0..submitted.count).find(|index| first.0 + u64::from(*index) > purged.0).unwrap_or(0);
            let expected: Vec<u32> = (first_live..submitted.count).collect();
            let complete = indices.ends_with(&expected) && indices.len() <= submitted.count as usize;
            let absent = submitted.first.is_none() && indices.is_empty();
            assert!(complete || absent, "batch {batch} ({submitted:?}) is incomplete: {indices:?}");
        }
        for (stream, allowed) in &self.cursors {
            let position = log.stream(*stream).cursor(CURSOR).get().map(|cursor| cursor.seq_id);
            assert!(
                allowed.contains(&position),
                "cursor of {stream}: expected one of {allowed:?}, found {position:?}"
            );
        }
        assert_eq!(log.admin().overrun_cursors(), [], "a purge has passed a cursor");
        let has_records = log.committed() > SeqId(0);
        log.close().unwrap();
        if has_records {
            let report = check::verify_storage(&copy, &mut |_| {}).unwrap();
            assert!(report.is_clean(), "{:#?}", report.findings);
        }
    }
}
