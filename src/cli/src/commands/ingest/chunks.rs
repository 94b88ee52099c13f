//! Groups input lines into batch-sized chunks.
//!
//! A dedicated thread reads the input, so a partial chunk can be flushed after the linger time or a stop
//! signal even while a read from a pipe is blocked.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use stratalog::ingest::Ingest;

use super::input::{Lines, Location, ReadControl};
use crate::error::CliError;

/// The maximum size of a chunk, unless it consists of a single line.
const MAX_CHUNK_BYTES: usize = 16 << 20;
/// By default, a chunk has at least this many lines, and more until it has [`DEFAULT_BYTES`].
const DEFAULT_LINES: usize = 100;
const DEFAULT_BYTES: u64 = 256 << 10;
/// A record can be longer than its line, so a default chunk takes only this fraction of the log's limit on a batch.
const LIMIT_DIVISOR: u64 = 16;
/// Interval between checks for a stop signal.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The size at which a chunk is full.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChunkSize {
    min_lines: usize,
    max_lines: usize,
    /// The size that suffices from `min_lines` on.
    bytes: usize,
}

impl ChunkSize {
    pub(super) fn lines(lines: usize) -> Self {
        ChunkSize { min_lines: lines, max_lines: lines, bytes: 0 }
    }

    pub(super) fn default_for(log: &Ingest) -> Self {
        let max_lines = log.max_batch_size();
        let bytes = DEFAULT_BYTES.min(log.max_batch_bytes() / LIMIT_DIVISOR) as usize;
        ChunkSize { min_lines: DEFAULT_LINES.min(max_lines), max_lines, bytes }
    }

    fn is_reached(self, chunk: &Chunk) -> bool {
        let lines = chunk.ends.len();
        lines >= self.max_lines || lines >= self.min_lines && chunk.text.len() >= self.bytes
    }
}

/// Consecutive lines of one input.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    text: Vec<u8>,
    /// The end of each line in `text`.
    ends: Vec<(usize, Location)>,
}

impl Chunk {
    pub(super) fn lines(&self) -> impl Iterator<Item = (&[u8], &Location)> {
        let mut start = 0;
        self.ends.iter().map(move |(end, location)| {
            let line = self.text.get(start..*end).unwrap_or_default();
            start = *end;
            (line, location)
        })
    }

    /// Returns a copy without the first `count` lines.
    pub(super) fn skip(&self, count: usize) -> Chunk {
        let mut rest = Chunk::default();
        self.lines().skip(count).for_each(|(line, location)| rest.push(line, location.clone()));
        rest
    }

    fn push(&mut self, line: &[u8], location: Location) {
        self.text.extend_from_slice(line);
        self.ends.push((self.text.len(), location));
    }

    /// Returns whether the line fits in this chunk and comes from the same input.
    fn accepts(&self, line: &[u8], location: &Location, size: ChunkSize) -> bool {
        match self.ends.last() {
            None => true,
            Some((_, last)) => {
                !size.is_reached(self)
                    && self.text.len() + line.len() <= MAX_CHUNK_BYTES
                    && Arc::ptr_eq(&last.file, &location.file)
            }
        }
    }
}

/// Yields chunks in input order.
pub(super) struct Chunks {
    shared: Arc<Shared>,
    /// A chunk that was pushed back and will be returned first.
    unread: Option<Chunk>,
    linger: Option<Duration>,
    /// Whether the input was read to its end.
    at_eof: bool,
}

struct Shared {
    control: Arc<ReadControl>,
    size: ChunkSize,
    pending: Mutex<PendingChunk>,
    changed: Condvar,
}

/// The chunk being filled by the reader thread.
#[derive(Default)]
struct PendingChunk {
    chunk: Chunk,
    /// The arrival time of the first line.
    started: Option<Instant>,
    /// Whether the next line must start a new chunk.
    full: bool,
    /// Set when the reader reaches the end of the input or fails.
    end: Option<Result<(), CliError>>,
    /// Whether the receiving side has been dropped.
    closed: bool,
}

impl Chunks {
    /// Starts the reader thread. Chunks wait up to `linger` to fill.
    pub(super) fn start(lines: Lines, size: ChunkSize, linger: Option<Duration>) -> Result<Chunks, CliError> {
        let control = lines.control();
        let shared = Arc::new(Shared { control, size, pending: Mutex::default(), changed: Condvar::new() });
        let reader = Arc::clone(&shared);
        // The thread is detached because it may block on a pipe indefinitely.
        let handle = thread::Builder::new().name("read".to_owned()).spawn(move || reader.read(lines));
        handle.map_err(|error| CliError::failed(format!("failed to start the reader thread: {error}")))?;
        Ok(Chunks { shared, unread: None, linger, at_eof: false })
    }

    /// Returns the next chunk, or `None` once the input has ended or was interrupted by a signal.
    /// Stops waiting and returns `None` once `has_failed` holds.
    ///
    /// # Errors
    /// Propagates errors from [`Lines::next_line`], discarding the partial chunk.
    pub(super) fn next_chunk(&mut self, has_failed: impl Fn() -> bool) -> Result<Option<Chunk>, CliError> {
        if let Some(chunk) = self.unread.take() {
            return Ok(Some(chunk));
        }
        let shared = &self.shared;
        let mut pending = shared.pending.lock();
        loop {
            if has_failed() {
                return Ok(None);
            }
            let stopped = shared.control.stopped();
            // If the chunk is full, the error belongs to a later line, so return the chunk first.
            let is_unreadable = !pending.full && pending.end.as_ref().is_some_and(Result::is_err);
            if is_unreadable && !shared.control.is_interrupted() {
                return pending.end.take().unwrap_or(Ok(())).map(|()| None);
            }
            let expired =
                self.linger.zip(pending.started).is_some_and(|(linger, started)| started.elapsed() >= linger);
            let drained = pending.end.is_some() || stopped && shared.control.is_waiting();
            // A pipe may be slow, so its chunk grows past the minimum only while no producer is free.
            let suffices = self.linger.is_some() && pending.chunk.ends.len() >= shared.size.min_lines;
            if pending.full || drained || expired || suffices {
                break;
            }
            shared.changed.wait_for(&mut pending, POLL_INTERVAL);
        }
        let chunk = std::mem::take(&mut pending.chunk);
        (pending.started, pending.full) = (None, false);
        self.at_eof |= pending.end.is_some() && chunk.ends.is_empty() && !shared.control.is_interrupted();
        shared.changed.notify_all();
        Ok(Some(chunk).filter(|chunk| !chunk.ends.is_empty()))
    }

    /// Returns the number of bytes read, before decompression.
    pub(super) fn read_bytes(&self) -> u64 {
        self.shared.control.read_bytes()
    }

    /// Pushes back the rest of the last chunk, so that it is returned next.
    pub(super) fn unread(&mut self, chunk: Chunk) {
        self.unread = Some(chunk).filter(|chunk| !chunk.ends.is_empty());
    }

    /// Returns whether a stop signal arrived before the end of the input.
    pub(super) fn is_interrupted(&self) -> bool {
        !self.at_eof && self.shared.control.stopped()
    }
}

impl Drop for Chunks {
    fn drop(&mut self) {
        self.shared.pending.lock().closed = true;
        self.shared.changed.notify_all();
    }
}

impl Shared {
    fn read(&self, mut lines: Lines) {
        let mut line = Vec::new();
        loop {
            line.clear();
            let result = lines.next_line(&mut line);
            let mut pending = self.pending.lock();
            let location = match result {
                Ok(Some(location)) => location,
                result => {
                    pending.end = Some(result.map(drop));
                    self.changed.notify_all();
                    return;
                }
            };
            while !pending.closed && !pending.chunk.accepts(&line, &location, self.size) {
                pending.full = true;
                self.changed.notify_all();
                self.changed.wait(&mut pending);
            }
            if pending.closed {
                return;
            }
            pending.chunk.push(&line, location);
            pending.started.get_or_insert_with(Instant::now);
            pending.full = self.size.is_reached(&pending.chunk);
            if pending.full || pending.chunk.ends.len() == self.size.min_lines {
                self.changed.notify_all();
            }
        }
    }
}
