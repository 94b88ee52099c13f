//! Sessions that run several producers, a follower and a subscriber concurrently.
//!
//! The operating system chooses the interleaving, so these sessions are not deterministic. The checks hold
//! for every interleaving.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use stratalog::storage::SimulatedStorage;
use stratalog::{CompactOptions, Error, Log, LogOffset, SeqId, Start, SubscribeOptions, check};

use crate::observe::identify;
use crate::payload::{Codec, RecordId};
use crate::program::{Op, STREAMS, Session, SyncMode};
use crate::run::{Run, options};
use crate::state::{State, cursor_name, stream_id};
use crate::violation::{CheckResult, Violation};

#[derive(Debug, Clone)]
struct AckedBatch {
    stream: u64,
    first_offset: u64,
    first_seq: u64,
    ids: Vec<RecordId>,
}

impl AckedBatch {
    fn last_seq(&self) -> u64 {
        self.first_seq + self.ids.len() as u64 - 1
    }
}

/// The writes and reads of a concurrent session.
#[derive(Debug, Default)]
pub(crate) struct ConcurrentHistory {
    base: State,
    acknowledged: Vec<AckedBatch>,
    /// The stream and records of every submitted batch, keyed by its first record number.
    submitted: BTreeMap<u64, (u64, Vec<RecordId>)>,
    /// The ID and SeqId of every record that was read, keyed by stream and log offset.
    reads: BTreeMap<(u64, u64), (RecordId, u64)>,
    /// Every position requested for each cursor.
    requested_cursors: BTreeMap<(u64, u64), Vec<u64>>,
    /// The highest acknowledged position of each cursor.
    acked_cursors: BTreeMap<(u64, u64), u64>,
    /// The highest acknowledged purge point of each stream.
    purged: BTreeMap<u64, u64>,
    /// The highest SeqId that the log reported as durable, or showed to the subscriber.
    durable: u64,
    /// Whether every acknowledged write is durable.
    sync_on_commit: bool,
    first_error: Option<String>,
    violation: Option<Violation>,
}

impl ConcurrentHistory {
    /// Like [`Result::ok`], but records the error.
    fn ok_or_record<T>(&mut self, result: Result<T, Error>) -> Option<T> {
        result.inspect_err(|error| self.record_error(error)).ok()
    }

    fn record_error(&mut self, error: &Error) {
        self.first_error.get_or_insert(error.to_string());
    }

    fn record_read(&mut self, codec: Codec, record: &stratalog::Record) {
        match identify(codec, record) {
            Ok((stream, entry)) => {
                let actual = (entry.id, record.seq_id.0);
                let previous = self.reads.insert((stream, record.log_offset.0), actual);
                if let Some(previous) = previous.filter(|previous| *previous != actual) {
                    let expected =
                        format!("{previous:?} at log offset {} of stream {stream}", record.log_offset);
                    self.violation.get_or_insert(Violation::new("P5", expected, format!("{actual:?}")));
                }
            }
            Err(violation) => drop(self.violation.get_or_insert(violation)),
        }
    }

    /// Records a clean close, which makes every write durable.
    pub(crate) fn mark_all_durable(&mut self) {
        self.durable = u64::MAX;
    }

    /// Returns the state that the next session starts from.
    pub(crate) fn next_state(&self, mut observed: State) -> State {
        observed.producers = self.base.producers.clone();
        for (stream, before) in observed.streams.iter_mut().zip(&self.base.streams) {
            (stream.last_deleted, stream.before_fork) = (before.last_deleted, before.before_fork);
        }
        observed
    }

    /// Checks that `observed` is a valid state after the crash.
    pub(crate) fn check(&self, observed: &State, power_lost: bool) -> CheckResult {
        let must_survive =
            |batch: &&AckedBatch| !power_lost || self.sync_on_commit || batch.last_seq() <= self.durable;
        for batch in self.acknowledged.iter().filter(must_survive) {
            self.check_present(
                observed,
                batch.stream,
                batch.first_offset,
                &batch.ids,
                Some(batch.first_seq),
                "P1",
            )?;
        }
        self.check_batches(observed)?;
        self.check_no_gaps(observed)?;
        for ((stream, offset), (id, seq)) in &self.reads {
            if self.sync_on_commit || !power_lost || *seq <= self.durable {
                self.check_present(observed, *stream, *offset, &[*id], Some(*seq), "P5")?;
            }
        }
        self.check_cursors(observed, power_lost)
    }

    /// Checks that the records `ids` are stored from `first_offset` onwards, unless they were purged.
    fn check_present(
        &self,
        observed: &State,
        stream: u64,
        first_offset: u64,
        ids: &[RecordId],
        first_seq: Option<u64>,
        guarantee: &'static str,
    ) -> CheckResult {
        let contents = observed.stream(stream);
        for (index, id) in ids.iter().enumerate() {
            let offset = first_offset + index as u64;
            let seq = first_seq.map(|first| first + index as u64);
            let entry = contents.get(offset);
            let same = entry.is_some_and(|entry| entry.id == *id && entry.seq == seq);
            if !same && offset > contents.purged {
                let expected = format!("{id:?} at log offset {offset} of stream {stream}, SeqId {seq:?}");
                return Err(Violation::new(
                    guarantee,
                    expected,
                    format!("{entry:?} of {}", contents.last_offset()),
                ));
            }
        }
        Ok(())
    }

    /// Checks that each stream consists of its initial records followed by complete submitted batches.
    fn check_batches(&self, observed: &State) -> CheckResult {
        let mut visited = BTreeSet::new();
        for (n, contents) in observed.streams.iter().enumerate() {
            let previous = self.base.stream(n as u64);
            if contents.last_offset() < previous.last_offset() {
                let expected = format!("at least {} records in stream {n}", previous.last_offset());
                return Err(Violation::new("P1", expected, contents.last_offset().to_string()));
            }
            let mut offset = contents.purged.max(previous.last_offset()) + 1;
            for (offset, entry) in
                contents.visible().take_while(|(offset, _)| *offset <= previous.last_offset())
            {
                if previous.get(offset).is_none_or(|previous| previous.id != entry.id) {
                    let expected = format!("{:?} at log offset {offset} of stream {n}", previous.get(offset));
                    return Err(Violation::new("P3", expected, format!("{entry:?}")));
                }
            }
            while let Some(entry) = contents.get(offset) {
                let batch = self.submitted.range(..=entry.id.number).next_back();
                let batch = batch.filter(|(_, (owner, ids))| *owner == n as u64 && ids.contains(&entry.id));
                let Some((first, (_, ids))) = batch else {
                    let expected = format!("a record submitted to stream {n}");
                    return Err(Violation::new("P2", expected, format!("{entry:?}")));
                };
                if !visited.insert(*first) {
                    return Err(Violation::new("P3", "no duplicate batches", format!("{entry:?} again")));
                }
                // The start of the batch may have been purged.
                let index = (entry.id.number - first) as usize;
                if index > 0 && offset != contents.purged + 1 {
                    return Err(Violation::new("P3", "the first record of a batch", format!("{entry:?}")));
                }
                let rest = ids.get(index..).unwrap_or_default();
                self.check_present(observed, n as u64, offset, rest, entry.seq, "P3")?;
                offset += rest.len() as u64;
            }
        }
        Ok(())
    }

    /// Checks that no acknowledged batch survived if an earlier one was lost.
    fn check_no_gaps(&self, observed: &State) -> CheckResult {
        let missing = self.acknowledged.iter().filter(|batch| {
            let contents = observed.stream(batch.stream);
            let last = batch.first_offset + batch.ids.len() as u64 - 1;
            last > contents.purged
                && contents.get(last).is_none_or(|entry| entry.seq != Some(batch.last_seq()))
        });
        let Some(first) = missing.map(|batch| batch.first_seq).min() else { return Ok(()) };
        let follows_gap =
            |seq: &u64| self.acknowledged.iter().any(|batch| batch.first_seq == *seq) && *seq > first;
        let visible = observed
            .streams
            .iter()
            .flat_map(|contents| contents.visible().filter_map(|(_, entry)| entry.seq));
        match visible.into_iter().find(follows_gap) {
            None => Ok(()),
            Some(actual) => {
                Err(Violation::new("P3", format!("nothing after SeqId {first}"), format!("{actual}")))
            }
        }
    }

    fn check_cursors(&self, observed: &State, power_lost: bool) -> CheckResult {
        for (key, offset) in &observed.cursors {
            let previous = self.base.cursors.get(key);
            let requested =
                self.requested_cursors.get(key).is_some_and(|requested| requested.contains(offset));
            if previous != Some(offset) && !requested {
                let expected = format!("{previous:?} or one of {:?}", self.requested_cursors.get(key));
                let expected = format!("cursor {key:?} at {expected}");
                return Err(Violation::new("P6", expected, offset.to_string()));
            }
        }
        // Cursors only advance in a concurrent session, and the initial state is durable.
        for (key, previous) in &self.base.cursors {
            if observed.cursors.get(key).is_none_or(|offset| offset < previous) {
                let actual = format!("{:?}", observed.cursors.get(key));
                return Err(Violation::new("P1", format!("cursor {key:?} at {previous} or later"), actual));
            }
        }
        if power_lost && !self.sync_on_commit {
            return Ok(());
        }
        for (key, min_offset) in &self.acked_cursors {
            if observed.cursors.get(key).is_none_or(|offset| offset < min_offset) {
                let actual = format!("{:?}", observed.cursors.get(key));
                return Err(Violation::new("P1", format!("cursor {key:?} at {min_offset} or later"), actual));
            }
        }
        for (stream, min_offset) in &self.purged {
            let actual = observed.stream(*stream).purged;
            if actual < *min_offset {
                let expected = format!("stream {stream} purged up to {min_offset}");
                return Err(Violation::new("P1", expected, actual.to_string()));
            }
        }
        Ok(())
    }
}

type SharedHistory = Mutex<ConcurrentHistory>;

/// Runs the session's operations on several threads.
pub(crate) fn run_session(
    run: &mut Run<'_>,
    session: &Session,
    log: &Log,
) -> Result<ConcurrentHistory, Violation> {
    let codec = run.codec;
    let history = SharedHistory::new(ConcurrentHistory {
        base: run.history.live.clone(),
        sync_on_commit: session.durability == SyncMode::Always,
        ..ConcurrentHistory::default()
    });
    let done = AtomicBool::new(false);
    let producers = 2 + session.ops.len() % 2;
    let first_number = run.next_number;
    run.next_number += 3 << 20;
    std::thread::scope(|scope| {
        let follower = scope.spawn(|| follow(run, session, &history, &done));
        let subscriber = scope.spawn(|| subscribe(log, codec, &history, &done));
        let workers: Vec<_> = (0..producers)
            .map(|index| {
                let ops = session.ops.iter().skip(index).step_by(producers);
                let first = first_number + ((index as u64) << 20);
                let history = &history;
                scope.spawn(move || produce(log, codec, ops, first, history))
            })
            .collect();
        for worker in workers {
            worker.join().map_err(|_| ())?;
        }
        done.store(true, Ordering::Release);
        subscriber.join().map_err(|_| ())?;
        follower.join().map_err(|_| ())
    })
    .map_err(|()| Violation::new("P10", "no panic", "a panic in a worker thread"))?;
    let mut history = history.into_inner();
    history.durable = history.durable.max(log.durable().0);
    run.stats.operations += session.ops.len() as u64;
    if !history.sync_on_commit && run.storage.injected() > 0 {
        // Without syncs, a reader can observe a failed write before it is rolled back.
        history.reads.clear();
        history.violation = None;
    }
    if let Some(violation) = history.violation.take() {
        return Err(violation);
    }
    match history.first_error.take().filter(|_| !run.may_fail(0)) {
        Some(error) => Err(Violation::new("P9", "success when no fault was injected", error)),
        None => Ok(history),
    }
}

fn produce<'a>(
    log: &Log,
    codec: Codec,
    ops: impl Iterator<Item = &'a Op>,
    first: u64,
    history: &SharedHistory,
) {
    let mut next = first;
    let mut pending = Vec::new();
    for op in ops {
        match *op {
            Op::Append { stream, count, len, .. } | Op::Submit { stream, count, len } => {
                let count = count.min(1 + 100_000 / u64::from(len.max(1)));
                let ids: Vec<RecordId> =
                    (next..next + count).map(|number| RecordId { number, len }).collect();
                next += count;
                history.lock().submitted.insert(ids[0].number, (stream, ids.clone()));
                let batch = codec.batch(&ids);
                let append = log.stream(stream_id(stream)).submit(&batch);
                let Some(append) = history.lock().ok_or_record(append) else { return };
                pending.push((append, stream, ids));
                if matches!(op, Op::Append { .. }) {
                    pending = wait(pending, history);
                }
            }
            Op::Wait => pending = wait(pending, history),
            Op::Advance { stream, .. } => consume(log, codec, stream, history),
            Op::Purge { stream, .. } | Op::PurgeConsumed { stream } => {
                let purged = log.stream(stream_id(stream)).purge_consumed();
                let mut history = history.lock();
                if let Some(Some(point)) = history.ok_or_record(purged) {
                    let max_offset = history.purged.entry(stream).or_default();
                    *max_offset = (*max_offset).max(point.log_offset.0);
                }
            }
            Op::Checkpoint | Op::Sync | Op::Maintain | Op::Compact => {
                let result = match op {
                    Op::Checkpoint => log.checkpoint(),
                    Op::Sync => log.sync(),
                    Op::Compact => log.compact(&CompactOptions::new()).map(drop),
                    _ => log.run_maintenance(),
                };
                if let Err(error) = result {
                    history.lock().record_error(&error);
                }
            }
            Op::Snapshot => snapshot(log, history),
            Op::Read => {
                let reader = log.read(..);
                let reader = history.lock().ok_or_record(reader);
                for record in reader.into_iter().flatten() {
                    match record {
                        Ok(record) => history.lock().record_read(codec, &record),
                        Err(Error::Purged { .. } | Error::Gone { .. }) => {}
                        Err(error) => {
                            history.lock().record_error(&error);
                            break;
                        }
                    }
                }
            }
            _ => {}
        }
    }
    wait(pending, history);
}

/// Checks that a snapshot taken during concurrent writes is not corrupt.
fn snapshot(log: &Log, history: &SharedHistory) {
    let target = SimulatedStorage::new(1);
    let result = log.snapshot_to(&target);
    if history.lock().ok_or_record(result).is_none() {
        return;
    }
    let actual = match check::verify_storage(&target, &mut |_| ()) {
        Ok(report) if report.is_clean() => return,
        Ok(report) => format!("{:?}", report.findings),
        Err(error) => error.to_string(),
    };
    history.lock().violation.get_or_insert(Violation::new("P7", "a snapshot without corruption", actual));
}

type Pending = Vec<(stratalog::PendingAppend, u64, Vec<RecordId>)>;

fn wait(pending: Pending, history: &SharedHistory) -> Pending {
    for (append, stream, ids) in pending {
        let result = append.wait();
        let mut history = history.lock();
        if let Some(appended) = history.ok_or_record(result) {
            let first_offset = appended.first_log_offset.0;
            let first_seq = appended.first_seq_id.0;
            history.acknowledged.push(AckedBatch { stream, first_offset, first_seq, ids });
        }
    }
    Vec::new()
}

/// Reads the records after a stream's cursor, then advances the cursor past them.
fn consume(log: &Log, codec: Codec, stream: u64, history: &SharedHistory) {
    let position =
        log.stream(stream_id(stream)).cursor(cursor_name(0)).get().map_or(0, |cursor| cursor.log_offset.0);
    let purged = log.stream(stream_id(stream)).purge_point().map_or(0, |point| point.log_offset.0);
    let reader = log.stream(stream_id(stream)).read_offsets(LogOffset(position.max(purged) + 1)..);
    let Some(reader) = history.lock().ok_or_record(reader) else { return };
    let mut last = None;
    for record in reader.take(20) {
        match record {
            Ok(record) => {
                history.lock().record_read(codec, &record);
                last = Some((record.seq_id, record.log_offset.0));
            }
            // Another thread has consumed and purged these records.
            Err(Error::Purged { .. } | Error::Gone { .. }) => return,
            Err(error) => return history.lock().record_error(&error),
        }
    }
    let Some((seq, offset)) = last else { return };
    history.lock().requested_cursors.entry((stream, 0)).or_default().push(offset);
    // A cursor that an earlier session has rolled back must be opened first.
    let cursor = log.stream(stream_id(stream)).cursor(cursor_name(0));
    match cursor.get().map(|_| cursor.open()).transpose().and_then(|_| cursor.advance(seq)) {
        Ok(_) => {
            let mut history = history.lock();
            let max_offset = history.acked_cursors.entry((stream, 0)).or_default();
            *max_offset = (*max_offset).max(offset);
        }
        // Another thread has already advanced the cursor further.
        Err(Error::CursorDirection { .. } | Error::Purged { .. }) => {}
        Err(error) => history.lock().record_error(&error),
    }
}

fn follow(run: &Run<'_>, session: &Session, history: &SharedHistory, done: &AtomicBool) {
    let mut final_pass = false;
    while !final_pass {
        final_pass = done.load(Ordering::Acquire);
        let follower = match options(session).open_storage_read_only(run.storage()) {
            Ok(follower) => follower,
            Err(error) => {
                // The writers have stopped before the final pass, so a race cannot explain the error.
                if final_pass {
                    history.lock().record_error(&error);
                }
                std::thread::yield_now();
                continue;
            }
        };
        for n in 0..STREAMS {
            let Ok(reader) = follower.stream(stream_id(n)).read(..) else { continue };
            // Reads may fail when a segment is reclaimed, but every record returned must be correct.
            reader.map_while(Result::ok).for_each(|record| history.lock().record_read(run.codec, &record));
        }
    }
}

fn subscribe(log: &Log, codec: Codec, history: &SharedHistory, done: &AtomicBool) {
    let delivered: Arc<Mutex<Vec<stratalog::Record>>> = Arc::default();
    let sink = Arc::clone(&delivered);
    let start = log.stream(stream_id(1)).purge_point().map_or(SeqId(0), |point| point.seq_id);
    let subscription = log.stream(stream_id(1)).subscribe(
        SubscribeOptions::new().start(Start::After(start)),
        move |records| {
            sink.lock().extend_from_slice(records);
            Ok(())
        },
    );
    match &subscription {
        // The subscription may lose a race with a purge.
        Ok(_) | Err(Error::Purged { .. } | Error::Gone { .. }) => {}
        Err(error) => history.lock().record_error(error),
    }
    while subscription.is_ok() && !done.load(Ordering::Acquire) {
        std::thread::yield_now();
    }
    drop(subscription);
    let mut last = 0;
    for record in delivered.lock().iter() {
        let mut history = history.lock();
        history.record_read(codec, record);
        history.durable = history.durable.max(record.seq_id.0);
        if record.log_offset.0 <= last {
            let actual = format!("log offset {} after {last}", record.log_offset);
            history.violation.get_or_insert(Violation::new("P5", "each record once, in order", actual));
        }
        last = record.log_offset.0;
    }
}
