//! Saves the cursor of `follow` once for many batches.
//!
//! An iterator is not told when its loop is left. Its cursor is therefore also saved when it is dropped, when its log is
//! closed, and before another consumer of the same log handle starts.

use std::fmt::Display;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use stratalog::backend::Interrupt;
use stratalog::ingest::{self, CollectionCursor, Error};
use stratalog::{Error as LogError, Incident, SeqId, StreamId, StreamName};

use crate::callback;

/// How long an iterator that is behind returns batches before it saves its cursor.
const MAX_TURN: Duration = Duration::from_millis(100);

/// How long the last saves of a handle's iterators may go unanswered. Later ones get only a brief attempt.
const GRACE: Duration = Duration::from_secs(3);
/// During this part of such a silence, no last save is attempted. Afterwards, the grace period starts again.
const PAUSE: Range<Duration> = Duration::from_secs(4)..Duration::from_secs(7);

/// Measures how long the last saves of a handle's iterators have gone unanswered.
///
/// An event loop drops its iterators one after another, so each cannot have a grace period of its own.
#[derive(Default)]
struct Silence(Mutex<Option<Instant>>);

impl Silence {
    /// Returns the length of the silence, which starts now if there is none.
    fn measure(&self) -> Duration {
        let mut start = lock(&self.0);
        start.take_if(|start| start.elapsed() >= PAUSE.end);
        start.get_or_insert_with(Instant::now).elapsed()
    }

    fn end(&self) {
        *lock(&self.0) = None;
    }
}

/// The progress of an iterator that advances a cursor.
pub(crate) struct Follower {
    stream: StreamName,
    cursor: CollectionCursor,
    /// This is locked during a save.
    turn: Mutex<Turn>,
    is_stopping: Arc<AtomicBool>,
    silence: Arc<Silence>,
}

struct Turn {
    start: Instant,
    /// The last consumed record, unless the cursor has passed it.
    unsaved: Option<SeqId>,
}

impl Follower {
    /// Records that the records through `seq_id` are consumed, and saves the cursor if that is due.
    pub(crate) fn consume(&self, seq_id: SeqId) -> ingest::Result<()> {
        let mut turn = lock(&self.turn);
        turn.unsaved = Some(seq_id);
        let is_due = turn.start.elapsed() >= MAX_TURN;
        drop(turn);
        // A cancelled call can get here after the iterator was dropped.
        if self.is_stopping.load(Ordering::SeqCst) {
            self.stop();
        }
        if is_due { self.save() } else { Ok(()) }
    }

    /// Advances the cursor past the consumed records.
    pub(crate) fn save(&self) -> ingest::Result<()> {
        self.save_turn(&mut lock(&self.turn))
    }

    fn save_turn(&self, turn: &mut Turn) -> ingest::Result<()> {
        let Some(seq_id) = turn.unsaved else { return Ok(()) };
        let (is_stopping, silence) = (Arc::clone(&self.is_stopping), Arc::clone(&self.silence));
        let interrupt =
            Interrupt::when(move || is_stopping.load(Ordering::SeqCst) && silence.measure() >= GRACE);
        let result = interrupt.scope(|| self.cursor.advance(seq_id));
        if !matches!(result, Err(Error::Unreachable { .. } | Error::OutcomeUnknown { .. })) {
            self.silence.end();
        }
        match result {
            // Someone else may have advanced the cursor further.
            Ok(_) | Err(Error::Log(LogError::CursorDirection { .. })) => {}
            Err(error) => return Err(error),
        }
        *turn = Turn { start: Instant::now(), unsaved: None };
        Ok(())
    }

    /// Saves the cursor for the last time, without waiting out an outage. A failure is logged.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        let mut turn = lock(&self.turn);
        let Some(seq_id) = turn.unsaved else { return };
        let result = (!PAUSE.contains(&self.silence.measure())).then(|| self.save_turn(&mut turn));
        turn.unsaved = None;
        drop(turn);
        match result {
            // The position may have been reset on purpose.
            Some(Ok(()) | Err(Error::Log(LogError::CursorReset { .. }))) => {}
            Some(Err(error)) => self.report_unsaved(seq_id, error),
            None => self.report_unsaved(seq_id, "the log does not respond"),
        }
    }

    fn report_unsaved(&self, seq_id: SeqId, reason: impl Display) {
        let message = format!(
            "the cursor was not saved, so its next consumer may receive the records through SeqId {seq_id} again: \
             {reason}"
        );
        callback::report(Incident::Stop, &"follow".into(), &self.stream, &message);
    }
}

/// The followers of one log handle. The caller of a method that saves must not hold the GIL.
#[derive(Default)]
pub(crate) struct Followers {
    all: Mutex<Vec<(StreamId, Weak<Follower>)>>,
    silence: Arc<Silence>,
}

impl Followers {
    pub(crate) fn add(&self, stream: StreamName, cursor: CollectionCursor) -> Arc<Follower> {
        let turn = Mutex::new(Turn { start: Instant::now(), unsaved: None });
        let silence = Arc::clone(&self.silence);
        let follower = Arc::new(Follower { stream, cursor, turn, is_stopping: Arc::default(), silence });
        let mut followers = lock(&self.all);
        if followers.len() == followers.capacity() {
            followers.retain(|(_, follower)| follower.strong_count() > 0);
        }
        followers.push((follower.stream.id(), Arc::downgrade(&follower)));
        follower
    }

    /// Saves the cursors of a stream's followers, or of all. Each meets any error again at its own next save.
    pub(crate) fn save(&self, stream: Option<StreamId>) {
        for follower in self.find(stream) {
            let _ = follower.save();
        }
    }

    pub(crate) fn stop(&self) {
        self.find(None).iter().for_each(|follower| follower.stop());
    }

    fn find(&self, stream: Option<StreamId>) -> Vec<Arc<Follower>> {
        let followers = lock(&self.all);
        let wanted = followers.iter().filter(|(id, _)| stream.is_none_or(|stream| stream == *id));
        wanted.filter_map(|(_, follower)| follower.upgrade()).collect()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
