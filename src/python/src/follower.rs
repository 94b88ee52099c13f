//! Saves the cursor of `follow` once for many batches.
//!
//! An iterator is not told when its loop is left. Its cursor is therefore also saved when it is dropped, when its log is
//! closed, and before another consumer of the same log handle starts.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use pyo3::PyResult;
use stratalog::ingest::{self, CollectionCursor, Error};
use stratalog::internal::{Incident, Interrupt, MAX_TURN};
use stratalog::{Error as LogError, SeqId, StreamId, StreamName};
use tokio::sync::oneshot;

use crate::callback;
use crate::pool::Pool;

/// The number of last saves that a handle sends to a service at once.
const MAX_SAVE_THREADS: usize = 64;
/// How long last saves may go unanswered before releasing an iterator stops waiting for them. This is shorter than
/// [`Interrupt::SAVE_GRACE`], so that iterators that are released one after another wait only once in an outage.
const PATIENCE: Duration = Duration::from_secs(2);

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
        let is_due = turn.start.elapsed() >= MAX_TURN;
        drop(turn);
        // A cancelled call can get here after the iterator was dropped.
        if self.is_stopping.load(Ordering::SeqCst) {
            self.save_last(|| false);
        }
        if is_due { self.save() } else { Ok(()) }
    }

    /// Advances the cursor past the consumed records.
    pub(crate) fn save(&self) -> ingest::Result<()> {
        self.save_turn(&mut lock(&self.turn))
    }

    fn save_turn(&self, turn: &mut Turn) -> ingest::Result<()> {
        let Some(seq_id) = turn.unsaved else { return Ok(()) };
        let is_stopping = Arc::clone(&self.is_stopping);
        let interrupt = Interrupt::when(move || is_stopping.load(Ordering::SeqCst)).with_grace();
        match interrupt.scope(|| self.cursor.advance(seq_id)) {
            // Someone else may have advanced the cursor further.
            Ok(_) | Err(Error::Log(LogError::CursorDirection { .. })) => {}
            Err(error) => return Err(error),
        }
        *turn = Turn { start: Instant::now(), unsaved: None };
        Ok(())
    }

    /// Keeps saves from waiting out an outage from now on. Returns whether a last save may be needed.
    fn begin_stop(&self) -> bool {
        self.is_stopping.store(true, Ordering::SeqCst);
        !self.turn.try_lock().is_ok_and(|turn| turn.unsaved.is_none())
    }

    /// Saves the cursor for the last time unless that `is_too_late`, and logs a failure. Returns whether it saved.
    fn save_last(&self, is_too_late: impl FnOnce() -> bool) -> bool {
        let mut turn = lock(&self.turn);
        let Some(seq_id) = turn.unsaved else { return false };
        let result = (!is_too_late()).then(|| self.save_turn(&mut turn));
        turn.unsaved = None;
        drop(turn);
        match result {
            Some(Ok(())) => return true,
            // The position may have been reset on purpose.
            Some(Err(Error::Log(LogError::CursorReset { .. }))) => {}
            Some(Err(error)) => self.report_unsaved(seq_id, error),
            None => self.report_unsaved(seq_id, "the log does not respond"),
        }
        false
    }

    fn report_unsaved(&self, seq_id: SeqId, reason: impl Display) {
        let message = format!(
            "the cursor was not saved, so its next consumer may receive the records through SeqId {seq_id} again: \
             {reason}"
        );
        callback::report(Incident::Stop, &"follow".into(), &self.stream, &message);
    }
}

/// The followers of one log handle. The caller of a method that saves must not hold the GIL, nor may whoever drops this.
pub(crate) struct Followers {
    by_stream: Mutex<HashMap<StreamId, Vec<Weak<Follower>>>>,
    /// A local log has no outages, so its last saves run on the caller's thread.
    remote_saves: Option<Arc<LastSaves>>,
}

impl Followers {
    pub(crate) fn new(is_remote: bool) -> PyResult<Self> {
        Ok(Followers {
            by_stream: Mutex::default(),
            remote_saves: is_remote.then(LastSaves::new).transpose()?,
        })
    }

    pub(crate) fn add(&self, stream: StreamName, cursor: CollectionCursor) -> Arc<Follower> {
        let turn = Mutex::new(Turn { start: Instant::now(), unsaved: None });
        let follower = Arc::new(Follower { stream, cursor, turn, is_stopping: Arc::default() });
        let is_alive = |follower: &Weak<Follower>| follower.strong_count() > 0;
        let mut by_stream = lock(&self.by_stream);
        if by_stream.len() == by_stream.capacity() {
            by_stream.retain(|_, followers| followers.iter().any(is_alive));
        }
        let followers = by_stream.entry(follower.stream.id()).or_default();
        followers.retain(is_alive);
        followers.push(Arc::downgrade(&follower));
        follower
    }

    /// Saves the cursors of a stream's followers, or of all. Each meets any error again at its own next save.
    pub(crate) fn save(&self, stream: Option<StreamId>) {
        for follower in self.find(stream) {
            let _ = follower.save();
        }
    }

    /// Makes a follower's last save, and keeps `lease` until that has ended.
    ///
    /// If the service is not answering, this returns early, and the save continues in the background.
    pub(crate) fn stop(&self, follower: &Arc<Follower>, lease: impl Send + 'static) {
        if !follower.begin_stop() {
            return;
        }
        match &self.remote_saves {
            Some(saves) => saves.wait_for(saves.start(Arc::clone(follower), lease)),
            None => _ = follower.save_last(|| false),
        }
    }

    /// Like [`stop`](Self::stop), but returns only once the save has succeeded or been given up. A local log is saved on
    /// `pool`.
    pub(crate) async fn stop_async(&self, follower: Arc<Follower>, lease: impl Send + 'static, pool: &Pool) {
        if !follower.begin_stop() {
            return;
        }
        // Nothing is sent. The channel closes once the lease has been dropped.
        let (tx, rx) = oneshot::channel::<()>();
        match &self.remote_saves {
            Some(saves) => _ = saves.start(follower, (lease, tx)),
            None => pool.spawn(move || {
                follower.save_last(|| false);
                drop((follower, lease, tx));
            }),
        }
        let _ = rx.await;
    }

    /// Makes the last saves of all followers, and waits until each has succeeded or been given up.
    pub(crate) fn stop_all(&self) {
        let unsaved = self.find(None).into_iter().filter(|follower| follower.begin_stop());
        match &self.remote_saves {
            Some(saves) => {
                unsaved.for_each(|follower| _ = saves.start(follower, ()));
                saves.wait_for_all();
            }
            None => unsaved.for_each(|follower| _ = follower.save_last(|| false)),
        }
    }

    fn find(&self, stream: Option<StreamId>) -> Vec<Arc<Follower>> {
        let by_stream = lock(&self.by_stream);
        match stream {
            Some(stream) => by_stream.get(&stream).into_iter().flatten().filter_map(Weak::upgrade).collect(),
            None => by_stream.values().flatten().filter_map(Weak::upgrade).collect(),
        }
    }
}

impl Drop for Followers {
    fn drop(&mut self) {
        self.stop_all();
    }
}

/// Runs last saves concurrently, so that each has a full grace period although an outage delays their owner only once.
struct LastSaves {
    pool: Pool,
    progress: Mutex<Progress>,
    ended: Condvar,
}

struct Progress {
    /// The saves that are queued or running, by number.
    unfinished: BTreeSet<u64>,
    next_number: u64,
    last_started: Instant,
    /// When a save last succeeded, or started while no other was unfinished.
    silent_since: Instant,
}

impl LastSaves {
    fn new() -> PyResult<Arc<Self>> {
        let progress = Mutex::new(Progress {
            unfinished: BTreeSet::new(),
            next_number: 0,
            last_started: Instant::now(),
            silent_since: Instant::now(),
        });
        Ok(Arc::new(LastSaves { pool: Pool::new(MAX_SAVE_THREADS)?, progress, ended: Condvar::new() }))
    }

    /// Starts a save, and returns its number.
    fn start(self: &Arc<Self>, follower: Arc<Follower>, lease: impl Send + 'static) -> u64 {
        let started = Instant::now();
        let mut progress = lock(&self.progress);
        if progress.unfinished.is_empty() {
            progress.silent_since = started;
        }
        progress.last_started = started;
        let number = progress.next_number;
        progress.next_number += 1;
        progress.unfinished.insert(number);
        drop(progress);

        let saves = Arc::clone(self);
        self.pool.spawn(move || {
            // A save has used up its grace period if it has waited that long behind others that went unanswered.
            let is_too_late =
                || started.max(lock(&saves.progress).silent_since).elapsed() >= Interrupt::SAVE_GRACE;
            let is_saved = follower.save_last(is_too_late);
            // Whoever waits may go on to roll the cursor back and open it again, which an old lease would prevent.
            drop((follower, lease));
            let mut progress = lock(&saves.progress);
            progress.unfinished.remove(&number);
            if is_saved {
                progress.silent_since = Instant::now();
            }
            saves.ended.notify_all();
        });
        number
    }

    /// Blocks until a save has ended, or the silence has outlasted [`PATIENCE`].
    fn wait_for(&self, number: u64) {
        self.wait(|progress| progress.unfinished.contains(&number).then(|| progress.silent_since + PATIENCE));
    }

    /// Blocks until every save has ended.
    ///
    /// Without a success, that takes one grace period in the queue and one for the request. The wait ends after a third,
    /// because a save may need the caller in order to log its failure, as when a logging handler closes the log.
    fn wait_for_all(&self) {
        self.wait(|progress| {
            let deadline = progress.last_started.max(progress.silent_since) + 3 * Interrupt::SAVE_GRACE;
            (!progress.unfinished.is_empty()).then_some(deadline)
        });
    }

    /// Blocks for as long as `deadline` returns a time in the future.
    fn wait(&self, deadline: impl Fn(&Progress) -> Option<Instant>) {
        let mut progress = lock(&self.progress);
        while let Some(remaining) =
            deadline(&progress).and_then(|end| end.checked_duration_since(Instant::now()))
        {
            (progress, _) =
                self.ended.wait_timeout(progress, remaining).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
