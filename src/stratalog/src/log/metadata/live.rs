//! The metadata of an open log, under its locks.

use std::ops::{Deref, DerefMut};

use crate::error::{Error, Result};
use crate::format::checkpoint::{StreamState, StreamTable};
use crate::format::control::{Control, Point};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::calls::{self, CommittingGuard};
use crate::log::lock_order;
use crate::log::metadata::backlogs::Unapplied;
use crate::log::metadata::control_state::ControlState;
use crate::log::metadata::forks::Part;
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
    purges: AtomicU64,
    /// Held while a cursor is made or set back, and while a stream is purged: one must not miss the other.
    cursors_or_purge: OrderedMutex<()>,
    /// Shared while a cursor moves, and held alone while cursors are dropped: no record moves a cursor that is not
    /// there any more.
    cursor_moves: OrderedRwLock<()>,
    hints: OrderedRwLock<StreamHints>,
    unapplied: OrderedMutex<Unapplied>,
}

impl Metadata {
    pub(crate) fn new(control: ControlState, hints: StreamHints) -> Self {
        Metadata {
            purges: AtomicU64::new(u64::from(control.any_purged())),
            control: OrderedRwLock::new(lock_order::CONTROL_STATE, control),
            cursors_or_purge: OrderedMutex::new(lock_order::CURSORS_OR_PURGE, ()),
            cursor_moves: OrderedRwLock::new(lock_order::CURSOR_MOVES, ()),
            hints: OrderedRwLock::new(lock_order::HINTS, hints),
            unapplied: OrderedMutex::new(lock_order::UNAPPLIED, Unapplied::default()),
        }
    }

    pub(crate) fn unapplied(&self) -> impl DerefMut<Target = Unapplied> {
        self.unapplied.lock()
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
        self.purged_more();
    }

    /// Counts the purges; another number says that readers have to look again.
    pub(crate) fn purges(&self) -> u64 {
        self.purges.load(Ordering::Acquire)
    }

    pub(crate) fn purged_more(&self) {
        self.purges.fetch_add(1, Ordering::Release);
    }

    /// Until the guard goes, no other thread makes a cursor, sets one back or purges.
    pub(crate) fn exclude_cursors_and_purges(&self) -> CommittingGuard<'_, ()> {
        calls::lock(&self.cursors_or_purge)
    }

    /// Until the guard goes, no cursor is dropped. Comes before [`exclude_cursors_and_purges`].
    ///
    /// [`exclude_cursors_and_purges`]: Self::exclude_cursors_and_purges
    pub(crate) fn keep_cursors(&self) -> impl Deref<Target = ()> {
        calls::may_commit(self.cursor_moves.read())
    }

    /// Until the guard goes, no cursor moves forward.
    pub(crate) fn exclude_cursor_moves(&self) -> impl Deref<Target = ()> {
        calls::may_commit(self.cursor_moves.write())
    }

    /// How far a stream is purged.
    pub(crate) fn purged(&self, stream: StreamId) -> Point {
        self.control.read().purged(stream.as_bytes()).unwrap_or_default()
    }

    /// Refuses a place in a stream before its purge point.
    pub(crate) fn check_unpurged(&self, stream: StreamId, seq_id: SeqId) -> Result<()> {
        let purged = self.purged(stream);
        let is_purged = seq_id.0 < purged.seq && purged.log_offset > 0;
        if is_purged { Err(self.purged_error(stream, purged)) } else { Ok(()) }
    }

    /// The error of what begins before the place up to which a stream is purged.
    #[cold]
    pub(crate) fn purged_error(&self, stream: StreamId, upto: Point) -> Error {
        let least = self.control.read().least_cursor(stream.as_bytes()).map(|(_, at)| at);
        let past_cursor = least.is_some_and(|least| least.seq < upto.seq);
        let (seq_id, log_offset) = (SeqId(upto.seq), LogOffset(upto.log_offset));
        Error::Purged { stream, seq_id, log_offset, past_cursor }
    }

    pub(crate) fn cursor(&self, stream: StreamId, name: &str) -> Option<Point> {
        self.control.read().cursor(stream.as_bytes(), name)
    }

    /// Up to here a consumer needs nothing any more.
    pub(crate) fn passed(&self, stream: StreamId, name: &str) -> Point {
        let state = self.control.read();
        let purged = state.purged(stream.as_bytes()).unwrap_or_default();
        state.cursor(stream.as_bytes(), name).unwrap_or_default().max(purged)
    }

    /// A stream as of the last checkpoint, and the SeqId after that checkpoint.
    pub(crate) fn hint(&self, stream: StreamId) -> (Option<StreamState>, u64) {
        let hints = self.hints.read();
        (hints.table.find(stream.as_bytes()), hints.next_seq)
    }

    /// All streams as of the last checkpoint, and the SeqId after that checkpoint.
    pub(crate) fn hints(&self) -> (StreamTable, u64) {
        let hints = self.hints.read();
        (hints.table.clone(), hints.next_seq)
    }

    /// A SeqId before which the stream has nothing in its own frames.
    pub(crate) fn first_seq_hint(&self, stream: &[u8; 16]) -> u64 {
        let (known, next_seq) = self.hint(StreamId::from_bytes(*stream));
        known.map_or(next_seq, |state| state.first_seq)
    }

    /// What a stream has in frames of others: the first of those, and the last record.
    pub(crate) fn inherited(&self, stream: StreamId) -> Option<(StreamId, Point)> {
        let control = self.control.read();
        let parts = control.forks().parts(stream.as_bytes());
        Some((StreamId::from_bytes(parts.first()?.stream), parts.last()?.upto))
    }

    /// In whose frames a stream's records from a log_offset on begin.
    pub(crate) fn part(&self, stream: StreamId, log_offset: u64) -> Part {
        self.control.read().part(stream.as_bytes(), log_offset)
    }

    /// As [`part`](Self::part), from a SeqId on.
    pub(crate) fn part_by_seq(&self, stream: StreamId, seq: u64) -> Part {
        self.control.read().part_by_seq(stream.as_bytes(), seq)
    }

    pub(crate) fn set_hints(&self, table: StreamTable, next_seq: u64) {
        *self.hints.write() = StreamHints { table, next_seq };
    }
}
