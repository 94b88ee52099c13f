//! Saves the cursor of `follow` once for many batches.
//!
//! An iterator is not told when its loop is left. Its cursor is therefore also saved when it is dropped, when its log is
//! closed, and before another consumer of the same log handle starts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use stratalog::backend::Interrupt;
use stratalog::ingest::{self, CollectionCursor, Error};
use stratalog::{Error as LogError, Incident, SeqId, StreamId, StreamName};

use crate::callback;

/// How long an iterator that is behind returns batches before it saves its cursor.
const MAX_TURN: Duration = Duration::from_millis(100);

/// The progress of an iterator that advances a cursor.
pub(crate) struct Follower {
    stream: StreamName,
    cursor: CollectionCursor,
    /// This is locked during a save.
    turn: Mutex<Turn>,
    is_stopping: Arc<AtomicBool>,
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
        let is_due = turn.start.elapsed() >= MAX_TURN || self.is_stopping.load(Ordering::SeqCst);
        drop(turn);
        if is_due { self.save() } else { Ok(()) }
    }

    /// Advances the cursor past the consumed records. Once the iterator is stopping, a failure is final and is logged.
    pub(crate) fn save(&self) -> ingest::Result<()> {
        let mut turn = lock(&self.turn);
        let Some(seq_id) = turn.unsaved else { return Ok(()) };
        let is_stopping = Arc::clone(&self.is_stopping);
        let interrupt = Interrupt::when(move || is_stopping.load(Ordering::SeqCst));
        match interrupt.for_save().scope(|| self.cursor.advance(seq_id)) {
            // Someone else may have advanced the cursor further.
            Ok(_) | Err(Error::Log(LogError::CursorDirection { .. })) => {}
            Err(error) if !interrupt.is_raised() => return Err(error),
            // The position has been reset on purpose.
            Err(Error::Log(LogError::CursorReset { .. })) => {}
            Err(error) => {
                turn.unsaved = None;
                drop(turn);
                let message = format!(
                    "the cursor was not saved, so its next consumer may receive the records through SeqId {seq_id} \
                     again: {error}"
                );
                callback::report(Incident::Stop, &"follow".into(), &self.stream, &message);
                return Err(error);
            }
        }
        *turn = Turn { start: Instant::now(), unsaved: None };
        Ok(())
    }

    /// Saves the cursor for the last time, without waiting out an outage.
    pub(crate) fn stop(&self) -> ingest::Result<()> {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.save()
    }
}

/// The followers of one log handle. The caller of a method that saves must not hold the GIL.
#[derive(Default)]
pub(crate) struct Followers(Mutex<Vec<(StreamId, Weak<Follower>)>>);

impl Followers {
    pub(crate) fn add(&self, stream: StreamName, cursor: CollectionCursor) -> Arc<Follower> {
        let turn = Mutex::new(Turn { start: Instant::now(), unsaved: None });
        let follower = Arc::new(Follower { stream, cursor, turn, is_stopping: Arc::default() });
        let mut followers = lock(&self.0);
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

    /// Stops all followers. After an outage has delayed one, the others log their failure when they are dropped.
    pub(crate) fn stop(&self) {
        for follower in self.find(None) {
            if let Err(Error::Unreachable { .. } | Error::OutcomeUnknown { .. }) = follower.stop() {
                return;
            }
        }
    }

    fn find(&self, stream: Option<StreamId>) -> Vec<Arc<Follower>> {
        let followers = lock(&self.0);
        let wanted = followers.iter().filter(|(id, _)| stream.is_none_or(|stream| stream == *id));
        wanted.filter_map(|(_, follower)| follower.upgrade()).collect()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
