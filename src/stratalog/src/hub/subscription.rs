//! One subscription: what it delivers, how far it is, and its callback.

use std::fmt;
use std::sync::Arc;

use super::callback::Consume;
use super::id::SubscriptionId;
use super::lock_order;
use super::options::{BatchLimits, Delivery, RetryPolicy, Start, SubscribeOptions};
use super::reader_cache::ReaderCache;
use super::source::Source;
use crate::error::Error;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Record;
use crate::sync::OrderedMutex;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Shared by dispatcher, scheduler and status. The callback is taken out before the hub drops its
/// references: the committing thread may drop the last one, and must not run a user's destructor.
pub(super) struct Subscription {
    pub(super) key: u64,
    pub(super) id: SubscriptionId,
    pub(super) stream: StreamId,
    pub(super) config: Config,
    /// Something was committed since the last look into the log began.
    pub(super) notified: AtomicBool,
    /// No further call may follow.
    pub(super) leaving: AtomicBool,
    /// Everything of the stream up to this SeqId was taken.
    position: AtomicU64,
    progress: OrderedMutex<Progress>,
    /// `None` while it runs and when it is over. Only the thread that made it run takes it.
    pub(super) work: OrderedMutex<Option<Box<Work>>>,
    pub(super) cache: Arc<ReaderCache>,
}

/// What its options say, as far as they matter to a run.
#[derive(Debug)]
pub(super) struct Config {
    pub(super) end: Option<SeqId>,
    pub(super) limits: BatchLimits,
    pub(super) retry: RetryPolicy,
    /// The cursor that is advanced, and whether to purge up to it.
    pub(super) cursor: Option<(String, bool)>,
    inline: bool,
}

/// What only the thread has that runs it.
pub(super) struct Work {
    pub(super) consume: Consume,
    pub(super) source: Source,
    /// The last record that was refused: what is offered again ends there.
    pub(super) refused: Option<SeqId>,
    /// What was taken and is not in the cursor yet.
    pub(super) owed: Option<SeqId>,
}

/// Figures for the status, and the count of failures in a row.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    /// The log_offset up to which everything was taken, if it is known: it is from the first record on.
    pub(super) log_offset: Option<LogOffset>,
    pub(super) delivered: u64,
    pub(super) failures: u64,
    pub(super) in_a_row: u32,
    pub(super) tailing: bool,
    pub(super) last_error: Option<String>,
}

impl Subscription {
    pub(super) fn new(
        key: u64,
        id: SubscriptionId,
        stream: StreamId,
        start: SeqId,
        options: &SubscribeOptions,
        consume: Consume,
    ) -> Self {
        let source = Source::new(stream, start, options.end);
        let work = Box::new(Work { consume, source, refused: None, owed: None });
        let cursor = match &options.start {
            Start::Cursor(name) if options.advance_cursor => Some((name.clone(), options.purge)),
            _ => None,
        };
        Subscription {
            key,
            id,
            stream,
            config: Config {
                end: options.end,
                limits: options.limits,
                retry: options.retry,
                cursor,
                inline: options.delivery == Some(Delivery::Inline),
            },
            notified: AtomicBool::new(false),
            leaving: AtomicBool::new(false),
            position: AtomicU64::new(start.0),
            progress: OrderedMutex::new(lock_order::PROGRESS, Progress::default()),
            work: OrderedMutex::new(lock_order::WORK, Some(work)),
            cache: Arc::default(),
        }
    }

    pub(super) fn position(&self) -> SeqId {
        SeqId(self.position.load(Ordering::SeqCst))
    }

    /// The cursor that it advances, with its stream.
    pub(super) fn advanced_cursor(&self) -> Option<(StreamId, String)> {
        self.config.cursor.as_ref().map(|(name, _)| (self.stream, name.clone()))
    }

    /// The error of this subscription where `holder` advances its cursor.
    pub(super) fn cursor_in_use(&self, holder: &Subscription) -> Error {
        let cursor = self.config.cursor.as_ref().map_or_else(String::new, |(name, _)| name.clone());
        let subscription = holder.id.as_str().to_owned();
        Error::CursorInUse { stream: self.stream, cursor, subscription }
    }

    pub(super) fn is_inline(&self) -> bool {
        self.config.inline
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::SeqCst)
    }

    /// False while it runs and once it is over.
    pub(super) fn has_callback(&self) -> bool {
        self.work.lock().is_some()
    }

    /// The figures, and the position that belongs to them.
    pub(super) fn progress(&self) -> (Progress, SeqId) {
        let progress = self.progress.lock();
        (progress.clone(), self.position())
    }

    /// Records up to `last` were taken; `full` if more may follow them.
    pub(super) fn took(&self, records: usize, last: &Record, full: bool) {
        let mut progress = self.progress.lock();
        progress.delivered += records as u64;
        progress.log_offset = Some(last.log_offset);
        progress.in_a_row = 0;
        progress.tailing &= !full;
        // Last: a thread that waits for the position finds all of the figures.
        self.position.fetch_max(last.seq_id.0, Ordering::SeqCst);
    }

    /// Nothing of its stream is left up to `upto`, where the log was when it looked.
    pub(super) fn caught_up(&self, upto: SeqId) {
        let mut progress = self.progress.lock();
        progress.tailing = true;
        self.position.fetch_max(upto.0, Ordering::SeqCst);
    }

    /// The stream was forked from another one: it now has records that are older than what was passed.
    pub(super) fn steps_back_to(&self, passed: SeqId) {
        if passed < self.position() {
            let mut progress = self.progress.lock();
            progress.tailing = false;
            self.position.store(passed.0, Ordering::SeqCst);
        }
    }

    /// Where it starts. Only for the thread that it runs on, before its first look.
    pub(super) fn starts_after(&self, start: SeqId) {
        if let Some(work) = self.work.lock().as_mut() {
            work.source = Source::new(self.stream, start, self.config.end);
        }
        self.position.store(start.0, Ordering::SeqCst);
    }

    /// It starts at the end of its stream, whose last log_offset is `last`, while the log is at `committed`.
    /// Only for the thread that it runs on, before its first look.
    pub(super) fn starts_caught_up(&self, last: LogOffset, committed: SeqId) {
        if let Some(work) = self.work.lock().as_mut() {
            work.source.advance(committed);
        }
        self.caught_up(committed);
        self.progress.lock().log_offset = Some(last);
    }

    pub(super) fn cursor_advanced(&self) {
        self.progress.lock().in_a_row = 0;
    }

    /// A failure that is no reason to stop.
    pub(super) fn note_failure(&self, why: String) {
        let mut progress = self.progress.lock();
        progress.failures += 1;
        progress.last_error = Some(why);
    }

    /// A failure of a call or of a look into the log. Returns how many there were in a row.
    pub(super) fn failed(&self, why: String) -> u32 {
        let mut progress = self.progress.lock();
        progress.failures += 1;
        progress.in_a_row = progress.in_a_row.saturating_add(1);
        progress.last_error = Some(why);
        progress.in_a_row
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("id", &self.id)
            .field("stream", &self.stream)
            .field("position", &self.position())
            .finish_non_exhaustive()
    }
}
