//! Lines in chunks of a batch each. A thread reads them, so that a slow pipe holds up nothing else: what it
//! has sent is a chunk after a while, and at once when the signal to stop comes.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::input::ReadControl;
use super::lines::{InputLine, Lines};
use crate::error::{CliError, Exit};

/// A chunk ends before it grows beyond this, unless a single line does.
const CHUNK_BYTES: usize = 16 << 20;
/// The time between two looks for the signal to stop.
const STOP_CHECK: Duration = Duration::from_millis(20);

/// Consecutive lines of one input.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    text: Vec<u8>,
    /// The end of each line in `text`.
    ends: Vec<(usize, InputLine)>,
}

impl Chunk {
    pub(super) fn lines(&self) -> impl Iterator<Item = (&[u8], &InputLine)> {
        let mut start = 0;
        self.ends.iter().map(move |(end, place)| {
            let line = self.text.get(start..*end).unwrap_or_default();
            start = *end;
            (line, place)
        })
    }

    /// Splits off what comes after `count` lines.
    pub(super) fn after(&self, count: usize) -> Chunk {
        let mut rest = Chunk::default();
        self.lines().skip(count).for_each(|(line, at)| rest.push(line, at.clone()));
        rest
    }

    fn push(&mut self, line: &[u8], at: InputLine) {
        self.text.extend_from_slice(line);
        self.ends.push((self.text.len(), at));
    }

    /// Whether the line may be in this chunk.
    fn takes(&self, line: &[u8], at: &InputLine, batch: usize) -> bool {
        match self.ends.last() {
            None => true,
            Some((_, last)) => {
                self.ends.len() < batch
                    && self.text.len() + line.len() <= CHUNK_BYTES
                    && Arc::ptr_eq(&last.file, &at.file)
            }
        }
    }
}

/// Chunks in the order of the input.
pub(super) struct Chunks {
    shared: Arc<Shared>,
    /// Given back, to be the next ones again.
    unread: VecDeque<Chunk>,
    linger: Option<Duration>,
    /// The input was read to its end.
    ended: bool,
}

struct Shared {
    control: Arc<ReadControl>,
    batch: usize,
    building: Mutex<Building>,
    changed: Condvar,
}

/// The chunk to which the thread adds lines.
#[derive(Default)]
struct Building {
    chunk: Chunk,
    /// When its first line came.
    since: Option<Instant>,
    /// The next line does not belong to it.
    full: bool,
    /// The input has ended, or could not be read further.
    end: Option<Result<(), CliError>>,
    /// Nobody takes chunks any more.
    abandoned: bool,
}

impl Chunks {
    /// Starts to read. A chunk has at most `batch` lines, and waits for more at most `linger`.
    pub(super) fn start(
        names: &[OsString],
        control: Arc<ReadControl>,
        batch: usize,
        linger: Option<Duration>,
    ) -> Result<Chunks, CliError> {
        let lines = Lines::new(names, Arc::clone(&control));
        let shared = Arc::new(Shared { control, batch, building: Mutex::default(), changed: Condvar::new() });
        let reading = Arc::clone(&shared);
        // It may wait for a pipe for ever, so nobody waits for it.
        let spawned = thread::Builder::new().name("read".to_owned()).spawn(move || reading.read(lines));
        spawned.map_err(|error| CliError::new(Exit::Failed, format!("start the reading thread: {error}")))?;
        Ok(Chunks { shared, unread: VecDeque::new(), linger, ended: false })
    }

    /// The next chunk; `None` at the end of the last input, or of what was read when the signal to stop came.
    ///
    /// # Errors
    /// As [`Lines::next_line`]. The lines already read for this chunk are lost.
    pub(super) fn next_chunk(&mut self) -> Result<Option<Chunk>, CliError> {
        if let Some(chunk) = self.unread.pop_front() {
            return Ok(Some(chunk));
        }
        let shared = &self.shared;
        let mut building = shared.building.lock();
        loop {
            let stopped = shared.control.stopped();
            if building.end.as_ref().is_some_and(Result::is_err) && !shared.control.is_cut() {
                return building.end.take().unwrap_or(Ok(())).map(|()| None);
            }
            let lingered =
                self.linger.zip(building.since).is_some_and(|(most, since)| since.elapsed() >= most);
            let rest = building.end.is_some() || stopped && shared.control.is_waiting();
            if building.full || rest || lingered {
                break;
            }
            shared.changed.wait_for(&mut building, STOP_CHECK);
        }
        let chunk = std::mem::take(&mut building.chunk);
        (building.since, building.full) = (None, false);
        self.ended |= building.end.is_some() && chunk.ends.is_empty() && !shared.control.is_cut();
        shared.changed.notify_all();
        Ok(Some(chunk).filter(|chunk| !chunk.ends.is_empty()))
    }

    /// The bytes that were read, before they were decompressed.
    pub(super) fn read_bytes(&self) -> u64 {
        self.shared.control.read_bytes()
    }

    /// Makes a chunk the next one again.
    pub(super) fn unread(&mut self, chunk: Chunk) {
        if !chunk.ends.is_empty() {
            self.unread.push_front(chunk);
        }
    }

    /// Whether the signal to stop came before the end of the input.
    pub(super) fn is_cut(&self) -> bool {
        !self.ended && self.shared.control.stopped()
    }
}

impl Drop for Chunks {
    fn drop(&mut self) {
        self.shared.building.lock().abandoned = true;
        self.shared.changed.notify_all();
    }
}

impl Shared {
    fn read(&self, mut lines: Lines) {
        let mut line = Vec::new();
        loop {
            line.clear();
            let read = lines.next_line(&mut line);
            let mut building = self.building.lock();
            let at = match read {
                Ok(Some(at)) => at,
                ended => {
                    building.end = Some(ended.map(drop));
                    self.changed.notify_all();
                    return;
                }
            };
            while !building.abandoned && !building.chunk.takes(&line, &at, self.batch) {
                building.full = true;
                self.changed.notify_all();
                self.changed.wait(&mut building);
            }
            if building.abandoned {
                return;
            }
            building.chunk.push(&line, at);
            building.since.get_or_insert_with(Instant::now);
            if building.chunk.ends.len() == self.batch {
                building.full = true;
                self.changed.notify_all();
            }
        }
    }
}
