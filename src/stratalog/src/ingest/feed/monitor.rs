//! Runs the comparisons of a feed in the background, and ends the feed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::access::is_in_store;
use super::comparison::compare;
use super::schedule::{Intervals, MAX_RETRY_PAUSE, Period, Schedule};
use super::store::StoreResult;
use super::writer::Writer;
use crate::hub::{describe_panic, in_callback};
use crate::ingest::subscriptions::Subscriptions;
use crate::log::cancellation::Cancellation;
use crate::pool::{Pool, Task};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Condvar, Instant, Mutex};
use crate::{Error, Result, StreamId};

/// How often to look whether a comparison is due or the delivery has ended. That needs no I/O.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often to read the [board](crate::ingest::board).
const BOARD_INTERVAL: Duration = Duration::from_millis(500);

/// What a feed's handle shares with its background task.
pub(super) struct Monitor {
    pub(super) writer: Arc<Writer>,
    pub(super) subscriptions: Subscriptions,
    /// Set together with [`State::reason`], for the writer's interrupt.
    is_ending: Arc<AtomicBool>,
    task: Task,
    state: Mutex<State>,
    changed: Condvar,
}

pub(super) struct State {
    pub(super) schedule: Schedule,
    /// Why the feed is ending, which is `Ok` if it has been unsubscribed.
    pub(super) reason: Option<Result<()>>,
    /// Whether the last call to the store has returned.
    pub(super) has_ended: bool,
    /// When to read the board again.
    board_due: Instant,
}

impl Monitor {
    pub(super) fn start(
        writer: Arc<Writer>,
        subscriptions: Subscriptions,
        is_ending: Arc<AtomicBool>,
        intervals: Intervals,
        pool: &Pool,
    ) -> Arc<Monitor> {
        let schedule = Schedule::new(intervals);
        let state = Mutex::new(State { schedule, reason: None, has_ended: false, board_due: Instant::now() });
        let monitor = Monitor {
            writer,
            subscriptions,
            is_ending,
            task: Task::default(),
            state,
            changed: Condvar::new(),
        };
        let monitor = Arc::new(monitor);
        let this = Arc::clone(&monitor);
        monitor.task.start(pool, move || this.run().then(|| POLL_INTERVAL.min(intervals.idle)));
        monitor.task.notify();
        monitor
    }

    /// Returns `None` while this process stands by.
    pub(super) fn period(&self) -> Option<Period> {
        let invalidations = self.writer.ingest.any_log().invalidations();
        self.subscriptions.tenure().map(|tenure| Period { tenure, invalidations })
    }

    /// Returns when the last comparison ended.
    pub(super) fn compared_at(&self) -> Option<Instant> {
        self.state.lock().schedule.last_end()
    }

    /// Returns the error of the last comparison, if that has failed.
    pub(super) fn comparison_error(&self) -> Option<String> {
        self.state.lock().schedule.failures().map(|(_, error)| error.to_owned())
    }

    /// Fails with the reason why the feed has ended, or is about to.
    pub(super) fn check_running(&self) -> Result<()> {
        let delivery = self.check_delivery();
        // Ending the feed ends its delivery too, so the reason is read last.
        match self.state.lock().reason.clone() {
            None => delivery,
            Some(Ok(())) => {
                Err(Error::Invalid("the feed has been unsubscribed; start another one".to_owned()))
            }
            Some(failure) => failure,
        }
    }

    fn check_delivery(&self) -> Result<()> {
        self.writer.store.check()?;
        self.subscriptions.check_running().map_err(|error| match error {
            // Only a reset, or a log without the cursor, ends the subscriptions in this way.
            Error::Invalid(_) => Error::cursor_reset(StreamId::ALL, &self.writer.cursor),
            error => error,
        })
    }

    /// Returns the first result of `look`, which is called with the state locked, or `None` at the deadline.
    pub(super) fn wait<T>(
        &self,
        deadline: Option<Instant>,
        look: impl Fn(&State) -> Option<T>,
    ) -> Result<Option<T>> {
        let mut state = self.state.lock();
        loop {
            let result = look(&state);
            let now = Instant::now();
            if result.is_some() || deadline.is_some_and(|deadline| deadline <= now) {
                return Ok(result);
            }
            Cancellation::check_current()?;
            self.task.check()?;
            // Nothing announces a change of the lease.
            let next_look = now + POLL_INTERVAL;
            self.changed
                .wait_until(&mut state, deadline.map_or(next_look, |deadline| deadline.min(next_look)));
        }
    }

    /// Ends the feed, unless something has ended it already. This waits for the calls to the store, unless that could deadlock.
    pub(super) fn unsubscribe(&self) {
        self.end(self.check_delivery());
    }

    fn end(&self, reason: Result<()>) {
        self.state.lock().reason.get_or_insert(reason);
        self.is_ending.store(true, Ordering::SeqCst);
        self.subscriptions.cancel();
        if is_in_store() || in_callback() {
            return self.task.notify();
        }
        self.subscriptions.unsubscribe();
        self.task.join();
        self.retire_unused_cursor();
        self.state.lock().has_ended = true;
        self.changed.notify_all();
    }

    /// Retires the cursor that a feed has created before its store was refused, which would otherwise hold back purges.
    fn retire_unused_cursor(&self) {
        let Writer { ingest, cursor, store, has_new_cursor, reports, .. } = &*self.writer;
        if store.check().is_err()
            && has_new_cursor.swap(false, Ordering::SeqCst)
            && let Err(error) = ingest.retire_cursor(cursor)
        {
            reports.error(&format!(
                "could not retire its cursor, which holds back purges until you do: {error}"
            ));
        }
    }

    /// Does what is due, and returns whether to run again.
    fn run(&self) -> bool {
        let result =
            self.check_running().and_then(|()| self.writer.interrupt.scope(|| self.compare_if_due()));
        let Err(error) = result else { return true };
        if !matches!(error, Error::Closed) && !self.is_ending.load(Ordering::SeqCst) {
            self.writer.reports.error(&format!("has ended: {error}"));
        }
        self.end(Err(error));
        false
    }

    /// Fails only if the feed has to end.
    fn compare_if_due(&self) -> Result<()> {
        let Some(period) = self.period() else { return self.confirm_if_due() };
        // A comparison reports it if the log cannot be read.
        if self.is_board_due()
            && let Ok(notices) = self.writer.board().and_then(|board| board.read())
            && !(notices.late_writes.is_empty()
                && self.writer.label.is_published(period.tenure, notices.label.as_deref()))
        {
            self.writer.wants_comparison.store(true, Ordering::SeqCst);
        }
        let is_wanted = self.writer.wants_comparison.load(Ordering::SeqCst);
        if self.state.lock().schedule.is_due(period, is_wanted, Instant::now()) {
            self.compare(period)?;
        }
        Ok(())
    }

    /// Does the work of a process that stands by. Fails only if the feed has to end.
    fn confirm_if_due(&self) -> Result<()> {
        if self.is_board_due()
            && let Err(error) = without_panic(|| self.writer.confirm_store())
        {
            self.check_running()?;
            self.writer.reports.comparison_failed(&error.to_string());
            self.state.lock().board_due = Instant::now() + MAX_RETRY_PAUSE;
        }
        Ok(())
    }

    fn is_board_due(&self) -> bool {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let is_due = state.board_due <= now;
        if is_due {
            state.board_due = now + BOARD_INTERVAL;
        }
        is_due
    }

    /// Answers what is on the board, compares the store with the log, and records the result. Fails only if the feed has to end.
    pub(super) fn compare(&self, period: Period) -> Result<()> {
        let Monitor { writer, subscriptions, .. } = self;
        writer.wants_comparison.store(false, Ordering::SeqCst);
        let is_active = || !writer.interrupt.is_raised() && subscriptions.tenure() == Some(period.tenure);
        let compare = || {
            writer.claim_store()?;
            let notices = writer.board()?.read()?;
            // A collection whose position cannot be moved must not keep the others from being compared.
            let late_writes = notices.late_writes.iter().take_while(|_| is_active());
            let undone: Vec<_> = late_writes.map(|write| writer.undo_late_write(write)).collect();
            let comparison = compare(writer, subscriptions, is_active)?;
            if is_active() {
                writer
                    .publish_label(period.tenure, [comparison.label.as_deref(), notices.label.as_deref()])?;
            }
            undone.into_iter().collect::<StoreResult>().map(|()| comparison.has_rolled_back)
        };
        let result = match writer.ingest.backend()?.check_appends() {
            // Such a handle can neither keep a collection nor say that it has stopped any.
            Err(error @ Error::Diverged { .. }) => return Err(error),
            result => result.map_err(Into::into).and_then(|()| without_panic(compare)),
        };
        if let Err(error) = &result {
            self.check_running()?;
            if let Some(error @ Error::CursorReset { stream, cursor }) = error.downcast_ref()
                && (stream.id(), cursor) == (StreamId::ALL, &writer.cursor)
            {
                return Err(error.clone());
            }
            writer.reports.comparison_failed(&error.to_string());
        }
        let result = result.map_err(|error| format!("cannot compare the store with the log: {error}"));
        self.state.lock().schedule.record(period, result, Instant::now());
        self.changed.notify_all();
        Ok(())
    }
}

/// Turns a panic of the store into an error.
fn without_panic<T>(work: impl FnOnce() -> StoreResult<T>) -> StoreResult<T> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|payload| Err(describe_panic("the store", payload).into()))
}
