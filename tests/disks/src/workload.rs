//! The workload: several producers, a tailing reader, and a thread that advances cursors, purges and writes
//! checkpoints. Requests and acknowledgements are logged to a [history](crate::history).

use std::collections::{HashSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use stratalog::storage::DiskStorage;
use stratalog::{Appended, Durability, Error, Log, Options, SeqId, StreamId};
use testkit::wrapped::WrappedStorage;

use crate::derive_rng;
use crate::history::{HistoryWriter, Message};
use crate::payload::{self, BatchId};
use crate::unsynced::NoSync;

pub(crate) const STREAMS: u128 = 4;
pub(crate) const CURSOR: &str = "reader";

/// Set when the parent process requests a graceful shutdown.
pub(crate) static STOP_REQUESTED: AtomicBool = AtomicBool::new(false);

/// The options of the log under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub(crate) enum Mode {
    /// Each append waits for its sync
    Durable,
    /// The same under a limit on disk space, which trims sealed segments before their files are recycled
    Limited,
    /// Appends do not wait for a sync, and the segments are large enough for early writeback
    Buffered,
}

impl Mode {
    fn apply(self, options: Options) -> Options {
        match self {
            Mode::Durable => options,
            Mode::Limited => options.max_disk_bytes(16 << 20),
            Mode::Buffered => options
                .durability(Durability::Buffered(None))
                .segment_bytes(16 << 20)
                .checkpoint_bytes(8 << 20),
        }
    }

    /// Returns whether an append may fail with `error` on a healthy disk.
    fn expects(self, error: &Error) -> bool {
        self == Mode::Limited && matches!(error, Error::DiskLimit { .. })
    }
}

/// The configuration of a workload, passed to the child process as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WorkloadOptions {
    pub(crate) dir: PathBuf,
    pub(crate) history: PathBuf,
    /// Distinguishes the batches of successive workloads on the same log.
    pub(crate) session: u64,
    pub(crate) seed: u64,
    pub(crate) producers: u64,
    /// The maximum duration in milliseconds.
    pub(crate) millis: u64,
    /// The maximum number of batches per producer.
    pub(crate) batches: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) mode: Mode,
    /// The maximum distance, in SeqIds, between a cursor's new position and the end of the log.
    pub(crate) max_cursor_lag: u64,
    /// Whether to close the log at the end.
    pub(crate) close: bool,
    /// Whether to turn syncs into no-ops.
    pub(crate) without_sync: bool,
}

impl Default for WorkloadOptions {
    fn default() -> Self {
        WorkloadOptions {
            dir: PathBuf::new(),
            history: PathBuf::new(),
            session: 1,
            seed: 1,
            producers: 3,
            millis: 1000,
            batches: u64::MAX,
            segment_bytes: 1 << 20,
            mode: Mode::Durable,
            max_cursor_lag: 400,
            close: false,
            without_sync: false,
        }
    }
}

pub(crate) fn options(segment_bytes: u64) -> Options {
    Options::new().segment_bytes(segment_bytes).checkpoint_bytes(256 << 10)
}

struct Workload {
    log: Log,
    history: HistoryWriter,
    options: WorkloadOptions,
    stop: AtomicBool,
    /// Whether a call has returned [`Error::Poisoned`].
    poisoned: AtomicBool,
    /// Batches whose append failed.
    failed_batches: Mutex<HashSet<BatchId>>,
    /// The acknowledgements of a buffered log that may not be durable yet, each with a SeqId that covers it.
    unsynced: Mutex<VecDeque<(SeqId, Message)>>,
}

/// Runs the workload. I/O errors from the log are recorded in the history, while violations are returned.
pub(crate) fn run(options: WorkloadOptions) -> Result<()> {
    let history = HistoryWriter::open(&options.history)?;
    let log = match open(&options) {
        Ok(log) => log,
        Err(error) => return history.write(&Message::from(&error)),
    };
    history.write(&Message::Open)?;
    let workload = Arc::new(Workload {
        log,
        history,
        options,
        stop: AtomicBool::new(false),
        poisoned: AtomicBool::new(false),
        failed_batches: Mutex::default(),
        unsynced: Mutex::default(),
    });
    let mut threads = Vec::new();
    // An injected `mmap` failure may prevent a thread from starting. The remaining threads are sufficient.
    let mut start = |task: Box<dyn FnOnce() -> Result<()> + Send>| {
        threads.extend(thread::Builder::new().spawn(task).ok());
        threads.len()
    };
    let mut producers = 0;
    for producer in 0..workload.options.producers {
        let worker = Arc::clone(&workload);
        producers = start(Box::new(move || worker.produce(producer)));
    }
    let worker = Arc::clone(&workload);
    start(Box::new(move || worker.maintain()));
    let worker = Arc::clone(&workload);
    start(Box::new(move || worker.read()));
    if producers == 0 {
        workload.stop.store(true, Ordering::Relaxed);
    }
    let mut result = Ok(());
    for (index, thread) in threads.into_iter().enumerate() {
        let thread_result =
            thread.join().unwrap_or_else(|_| Err(anyhow::anyhow!("a workload thread panicked")));
        result = result.and(thread_result);
        if index + 1 == producers {
            workload.stop.store(true, Ordering::Relaxed);
        }
    }
    result?;
    workload.check_failure_handling()?;
    workload.acknowledge_durable()?;
    if workload.options.close {
        match workload.log.close() {
            Ok(()) => workload.history.write(&Message::Closed)?,
            Err(error) => workload.history.write(&Message::from(&error))?,
        }
    }
    Ok(())
}

fn open(options: &WorkloadOptions) -> stratalog::Result<Log> {
    let storage = DiskStorage::create(&options.dir)?;
    let log_options = options.mode.apply(self::options(options.segment_bytes));
    if options.without_sync {
        log_options.open_storage(Arc::new(WrappedStorage::new(Arc::new(storage), NoSync)))
    } else {
        log_options.open_storage(Arc::new(storage))
    }
}

impl Workload {
    /// Appends batches, up to four at a time, and logs the result of each.
    fn produce(&self, producer: u64) -> Result<()> {
        let producer_id = self.options.session * 1000 + producer;
        let mut rng = derive_rng(self.options.seed, producer_id);
        let deadline = Instant::now() + Duration::from_millis(self.options.millis);
        let mut number = 0;
        let should_stop = || self.stop.load(Ordering::Relaxed) || STOP_REQUESTED.load(Ordering::Relaxed);
        while number < self.options.batches && Instant::now() < deadline && !should_stop() {
            let in_flight = if rng.u8(..3) == 0 { rng.u64(2..=4) } else { 1 };
            let mut pending = Vec::new();
            for _ in 0..in_flight {
                number += 1;
                let batch = BatchId { producer: producer_id, number };
                let count = rng.u32(1..=8);
                let stream = rng.u128(1..=STREAMS);
                self.history.write(&Message::Append { batch, count, stream })?;
                let records = payload::batch(batch, count);
                let stream = StreamId::from_u128(stream);
                // Cover both write paths: `append` can lead a group commit, while `submit` delegates it.
                let poisoned = self.poisoned.load(Ordering::SeqCst);
                if in_flight == 1 {
                    self.record_append(batch, self.log.stream(stream).append(&records), poisoned)?;
                } else {
                    pending.push((batch, self.log.stream(stream).submit(&records), poisoned));
                }
            }
            for (batch, result, poisoned) in pending {
                self.record_append(batch, result.and_then(|pending| pending.wait()), poisoned)?;
            }
        }
        Ok(())
    }

    /// Logs the result of an append. `poisoned` is whether the log was poisoned before the call.
    fn record_append(
        &self,
        batch: BatchId,
        result: stratalog::Result<Appended>,
        poisoned: bool,
    ) -> Result<()> {
        match result {
            Ok(_) if poisoned => bail!("{batch:?} was acknowledged by a poisoned log"),
            Ok(appended) => self.acknowledge(Message::Appended {
                batch,
                first_seq: appended.first_seq_id.0,
                first_offset: appended.first_log_offset.0,
            }),
            Err(error) => {
                self.failed_batches.lock().insert(batch);
                if self.options.mode.expects(&error) { Ok(()) } else { self.record_error(&error) }
            }
        }
    }

    /// Logs a result that must survive a power cut. A buffered log promises that only once its durable position has passed it.
    fn acknowledge(&self, message: Message) -> Result<()> {
        if self.options.mode != Mode::Buffered {
            return self.history.write(&message);
        }
        // A reader can receive a record just before the committed position moves.
        let received = if let Message::Read { seq } = message { SeqId(seq) } else { SeqId(0) };
        self.unsynced.lock().push_back((self.log.committed().max(received), message));
        self.acknowledge_durable()
    }

    fn acknowledge_durable(&self) -> Result<()> {
        let mut unsynced = self.unsynced.lock();
        while let Some((_, message)) = unsynced.pop_front_if(|(seq_id, _)| *seq_id <= self.log.durable()) {
            self.history.write(&message)?;
        }
        Ok(())
    }

    fn record_error(&self, error: &Error) -> Result<()> {
        if matches!(error, Error::Poisoned(_)) {
            self.poisoned.store(true, Ordering::SeqCst);
            self.stop.store(true, Ordering::Relaxed);
        } else if !matches!(error, Error::Io { .. } | Error::SubmitFailed { .. }) {
            bail!("unexpected error: {error}");
        }
        self.history.write(&Message::from(error))
    }

    /// Checks that a poisoned log rejects appends, and that a healthy log contains no failed batch.
    fn check_failure_handling(&self) -> Result<()> {
        let failed_batches = self.failed_batches.lock();
        let poisoned = self.poisoned.load(Ordering::SeqCst);
        for number in 0..3 {
            let batch = BatchId { producer: self.options.session * 1000 + 998, number };
            self.history.write(&Message::Append { batch, count: 1, stream: 1 })?;
            match self.log.stream(StreamId::from_u128(1)).append(payload::batch(batch, 1)) {
                Ok(appended) => self.record_append(batch, Ok(appended), poisoned)?,
                Err(error) if self.options.mode.expects(&error) => {}
                Err(error) => self.history.write(&Message::from(&error))?,
            }
        }
        if failed_batches.is_empty() || poisoned {
            return Ok(());
        }
        // A reader retries indefinitely if a segment cannot be mapped, so limit the number of errors.
        let mut errors = 0;
        for record in self.log.read(..)?.take_while(|record| {
            errors += u32::from(record.is_err());
            errors < 50
        }) {
            match record {
                Ok(record) => {
                    let batch = payload::decode(&record.payload)?.batch;
                    ensure!(
                        !failed_batches.contains(&batch),
                        "{batch:?} was rejected but appears in the log"
                    );
                }
                Err(Error::Io { .. }) => {}
                Err(error) => bail!("read after a failure: {error}"),
            }
        }
        Ok(())
    }

    fn maintain(&self) -> Result<()> {
        let mut rng = derive_rng(self.options.seed, self.options.session * 1000 + 999);
        while !self.stop.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(rng.u64(1..=15)));
            let stream = rng.u128(1..=STREAMS);
            let committed = self.log.committed().0;
            let target = committed.saturating_sub(rng.u64(0..=self.options.max_cursor_lag));
            match rng.u64(..10) {
                0..6 => self.move_cursor(stream, target)?,
                6..9 => self.purge(stream)?,
                _ => self.log.checkpoint().or_else(|error| self.record_error(&error))?,
            }
        }
        Ok(())
    }

    fn move_cursor(&self, stream: u128, target: u64) -> Result<()> {
        let id = StreamId::from_u128(stream);
        let position = self.log.stream(id).cursor(CURSOR).get().map_or(0, |cursor| cursor.seq_id.0);
        let purged = self.log.stream(id).purge_point().map_or(0, |point| point.seq_id.0);
        if target <= position.max(purged) || self.log.check_position(SeqId(target)).is_err() {
            return Ok(());
        }
        self.history.write(&Message::Advance { stream, seq: target })?;
        match self.log.stream(id).cursor(CURSOR).advance(SeqId(target)) {
            Ok(cursor) => self.acknowledge(Message::Advanced { stream, seq: cursor.seq_id.0 }),
            Err(error) => self.record_error(&error),
        }
    }

    fn purge(&self, stream: u128) -> Result<()> {
        let id = StreamId::from_u128(stream);
        let Some(cursor) = self.log.stream(id).cursor(CURSOR).get() else { return Ok(()) };
        self.history.write(&Message::Purge { stream, seq: cursor.seq_id.0 })?;
        match self.log.stream(id).purge_consumed() {
            Ok(Some(point)) => self.acknowledge(Message::Purged { stream, seq: point.seq_id.0 }),
            Ok(None) => bail!("the purge of stream {stream} ignored its cursor"),
            Err(error) => self.record_error(&error),
        }
    }

    /// Tails the log and reports its progress. Records that were read must survive any crash.
    fn read(&self) -> Result<()> {
        let mut reader = self.log.read(SeqId(self.log.committed().0 + 1)..)?;
        let mut last_read = 0;
        let mut last_reported = 0;
        while !self.stop.load(Ordering::Relaxed) {
            match reader.wait_record(Some(Duration::from_millis(5))) {
                Ok(Some(record)) => last_read = record.seq_id.0,
                // A purge overtook the reader.
                Err(Error::Gone { .. } | Error::Purged { .. }) => {}
                Ok(None) => {}
                Err(error @ Error::Io { .. }) => self.record_error(&error)?,
                Err(error) => bail!("read: {error}"),
            }
            if last_read > last_reported + 20 {
                self.acknowledge(Message::Read { seq: last_read })?;
                last_reported = last_read;
            }
        }
        Ok(())
    }
}
