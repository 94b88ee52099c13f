//! What the log knows besides its records: cursors, purge points, streams.
//!
//! Names of streams. A stream's id is made from its name, so what is stored only leads back from id to name.
//!
//! Each name is a cursor of one stream that has no records. So checkpoints and followers know names as they know
//! cursors. No frame says a name: it takes no SeqId, and the next checkpoint stores it.

pub(crate) mod control_state;
pub(crate) mod cursors;
pub(crate) mod producers;
pub(crate) mod purge;
pub(crate) mod streams;

use std::ops::{Deref, DerefMut};

use crate::error::{Error, Resource, Result};
use crate::format::checkpoint::{StreamState, StreamTable};
use crate::format::control::{Control, MAX_CURSOR_NAME_BYTES, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::deferred::{self, DeferMutexGuard};
use crate::log::metadata::control_state::{ControlState, StreamPart};
use crate::log::metadata::cursors::{BacklogIndex, check_cursor_count};
use crate::log::{Log, lock_order};
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{OrderedMutex, OrderedRwLock};

/// Where a stream's records may be, as of the last checkpoint.
#[derive(Debug, Default)]
pub(crate) struct StreamHints {
    pub(crate) table: StreamTable,
    /// Streams that are not in the table have nothing before this.
    pub(crate) next_seq: u64,
}

#[derive(Debug)]
pub(crate) struct Metadata {
    control: OrderedRwLock<ControlState>,
    /// Moves with every purge, for readers that hold no lock.
    purge_epoch: AtomicU64,
    /// Held while a cursor is made or set back, and while a stream is purged: one must not miss the other.
    purge_lock: OrderedMutex<()>,
    /// Shared while a cursor moves, and held alone while cursors are dropped: no record moves a cursor that is not
    /// there any more.
    cursor_lock: OrderedRwLock<()>,
    hints: OrderedRwLock<StreamHints>,
    backlog_index: OrderedMutex<BacklogIndex>,
}

impl Metadata {
    pub(crate) fn new(control: ControlState, hints: StreamHints) -> Self {
        Metadata {
            purge_epoch: AtomicU64::new(u64::from(control.any_purged())),
            control: OrderedRwLock::new(lock_order::CONTROL_STATE, control),
            purge_lock: OrderedMutex::new(lock_order::PURGE, ()),
            cursor_lock: OrderedRwLock::new(lock_order::CURSORS, ()),
            hints: OrderedRwLock::new(lock_order::HINTS, hints),
            backlog_index: OrderedMutex::new(lock_order::BACKLOG_INDEX, BacklogIndex::default()),
        }
    }

    pub(crate) fn backlog_index(&self) -> impl DerefMut<Target = BacklogIndex> {
        self.backlog_index.lock()
    }

    pub(crate) fn read(&self) -> impl Deref<Target = ControlState> {
        self.control.read()
    }

    pub(crate) fn write(&self) -> impl DerefMut<Target = ControlState> {
        self.control.write()
    }

    /// Takes the effect of control records that were committed, before any waiter is told.
    pub(crate) fn apply(&self, controls: &[(u64, Control)]) {
        if controls.is_empty() {
            return;
        }
        let mut state = self.control.write();
        controls.iter().for_each(|(_, control)| state.apply(control));
        drop(state);
        self.bump_purge_epoch();
    }

    /// Counts the purges; another number says that readers have to look again.
    pub(crate) fn purge_epoch(&self) -> u64 {
        self.purge_epoch.load(Ordering::Acquire)
    }

    pub(crate) fn bump_purge_epoch(&self) {
        self.purge_epoch.fetch_add(1, Ordering::Release);
    }

    /// Until the guard goes, no other thread makes a cursor, sets one back or purges.
    pub(crate) fn lock_purges(&self) -> DeferMutexGuard<'_, ()> {
        deferred::lock(&self.purge_lock)
    }

    /// Until the guard goes, no cursor is dropped. Comes before [`lock_purges`].
    ///
    /// [`lock_purges`]: Self::lock_purges
    pub(crate) fn lock_cursors_shared(&self) -> impl Deref<Target = ()> {
        deferred::defer_while(self.cursor_lock.read())
    }

    /// Until the guard goes, no cursor moves forward.
    pub(crate) fn lock_cursors_exclusive(&self) -> impl Deref<Target = ()> {
        deferred::defer_while(self.cursor_lock.write())
    }

    /// How far a stream is purged.
    pub(crate) fn purge_point(&self, stream: StreamId) -> Point {
        self.control.read().purge_point(&stream).unwrap_or_default()
    }

    /// Refuses a place in a stream before its purge point.
    pub(crate) fn check_not_purged(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        let purged = self.purge_point(stream);
        let is_purged = seq_id.0 < purged.seq && purged.log_offset > 0;
        if is_purged { Err(self.purged_error(stream, purged)) } else { Ok(()) }
    }

    /// The error of what begins before the place up to which a stream is purged.
    #[cold]
    pub(crate) fn purged_error(&self, stream: StreamId, upto: Point) -> Error {
        let least = self.control.read().slowest_cursor(&stream).map(|(_, at)| at);
        let past_cursor = least.is_some_and(|least| least.seq < upto.seq);
        let (seq_id, log_offset) = (SeqId(upto.seq), LogOffset(upto.log_offset));
        Error::Purged { stream, seq_id, log_offset, past_cursor }
    }

    pub(crate) fn cursor(&self, stream: StreamId, name: &str) -> Option<Point> {
        self.control.read().cursor(&stream, name)
    }

    /// Up to here a consumer needs nothing any more.
    pub(crate) fn consumed_point(&self, stream: StreamId, name: &str) -> Point {
        let state = self.control.read();
        let purged = state.purge_point(&stream).unwrap_or_default();
        state.cursor(&stream, name).unwrap_or_default().max(purged)
    }

    /// A stream as of the last checkpoint, and the SeqId after that checkpoint.
    pub(crate) fn hint(&self, stream: StreamId) -> (Option<StreamState>, u64) {
        let hints = self.hints.read();
        (hints.table.find(&stream), hints.next_seq)
    }

    /// All streams as of the last checkpoint, and the SeqId after that checkpoint.
    pub(crate) fn hints(&self) -> (StreamTable, u64) {
        let hints = self.hints.read();
        (hints.table.clone(), hints.next_seq)
    }

    /// A SeqId before which the stream has nothing in its own frames.
    pub(crate) fn first_seq_hint(&self, stream: &StreamId) -> u64 {
        let (known, next_seq) = self.hint(*stream);
        known.map_or(next_seq, |state| state.first_seq)
    }

    /// What a stream has in frames of others: the first of those, and the last record.
    pub(crate) fn inherited(&self, stream: StreamId) -> Option<(StreamId, Point)> {
        let control = self.control.read();
        let parts = control.forks().parts(&stream);
        Some((parts.first()?.stream, parts.last()?.upto))
    }

    /// In whose frames a stream's records from a log_offset on begin.
    pub(crate) fn part(&self, stream: StreamId, log_offset: u64) -> StreamPart {
        self.control.read().part(&stream, log_offset)
    }

    /// As [`part`](Self::part), from a SeqId on.
    pub(crate) fn part_by_seq(&self, stream: StreamId, seq: u64) -> StreamPart {
        self.control.read().part_by_seq(&stream, seq)
    }

    pub(crate) fn set_hints(&self, table: StreamTable, next_seq: u64) {
        *self.hints.write() = StreamHints { table, next_seq };
    }
}

/// Implements [`Log::name_stream`].
pub(crate) fn name_stream(log: &Log, name: &str) -> Result<StreamId> {
    let (size, limit) = (name.len() as u64, MAX_CURSOR_NAME_BYTES as u64);
    if size == 0 {
        return Err(Error::out_of_range("stream", "a name", "an empty one"));
    }
    if size > limit {
        return Err(Error::Limit { resource: Resource::StreamNameBytes, size, limit });
    }
    let (stream, inner) = (StreamId::named(name), log.inner());
    inner.appender.check_running()?;
    let metadata = &inner.metadata;
    if name.parse::<StreamId>().is_ok() || metadata.cursor(StreamId::NAMES, name).is_some() {
        return Ok(stream);
    }
    check_cursor_count(metadata)?;
    let (stream_of_names, to) = (StreamId::NAMES, Point::default());
    metadata.write().apply(&Control::Advance { stream: stream_of_names, name: name.to_owned(), to });
    inner.checkpoint_trigger.request();
    inner.maintenance.notify();
    Ok(stream)
}
