//! The locks that keep a check of a stream's metadata valid until the resulting change has committed.
//!
//! A lock is held across a commit, so operations that exclude each other cannot share a sync. Each therefore takes
//! the weakest lock that it can:
//!
//! | Lock | Operations | Why |
//! |---|---|---|
//! | [Shared](StreamLocks::shared) | Advancing an existing cursor, and purging | Both only move a position forward, so neither can invalidate the other's check |
//! | [Exclusive](StreamLocks::exclusive) | Creating, rolling back or removing a cursor, and all other changes to one stream | A purge must not miss the cursor, and an advance must not outlive its generation |
//! | [All](StreamLocks::all) | Forks, retention, and other changes to several streams | They may concern any stream |
//!
//! A save of many cursors locks their streams together, in the order of their stripes.

use crate::ids::StreamId;
use crate::log::deferred::{self, DeferGuard};
use crate::log::lock_order;
use crate::sync::{
    OrderedGuard, OrderedReadGuard, OrderedRwLock, OrderedWriteGuard, RwLock, RwLockReadGuard,
    RwLockWriteGuard,
};

/// The number of groups into which streams are divided. It is prime, so that sequential IDs spread evenly too.
pub(crate) const STRIPES: usize = 251;

/// Returns the group of streams that share a lock with `stream`.
pub(crate) fn stripe(stream: StreamId) -> usize {
    (u128::from_be_bytes(*stream.as_bytes()) % STRIPES as u128) as usize
}

/// A lock for each [`stripe`] of streams, beneath one for all of them.
#[derive(Debug)]
pub(crate) struct StreamLocks {
    all: OrderedRwLock<()>,
    stripes: Box<[OrderedRwLock<()>]>,
}

/// Holds a lock of [`StreamLocks`] until it is dropped.
#[must_use]
pub(crate) struct StreamGuard<'a> {
    _held: DeferGuard<Held<'a>>,
}

#[expect(dead_code, reason = "the guards are only dropped")]
enum Held<'a> {
    Shared(OrderedReadGuard<'a, ()>, OrderedGuard<Vec<RwLockReadGuard<'a, ()>>>),
    Exclusive(OrderedReadGuard<'a, ()>, OrderedGuard<Vec<RwLockWriteGuard<'a, ()>>>),
    All(OrderedWriteGuard<'a, ()>),
}

impl<'a> From<Held<'a>> for StreamGuard<'a> {
    fn from(held: Held<'a>) -> Self {
        StreamGuard { _held: deferred::defer_while(held) }
    }
}

impl StreamLocks {
    pub(crate) fn new() -> Self {
        StreamLocks {
            all: OrderedRwLock::new(lock_order::ALL_STREAMS, ()),
            stripes: (0..STRIPES).map(|_| OrderedRwLock::new(lock_order::STREAM, ())).collect(),
        }
    }

    /// Prevents every change to `stream`, except that its cursors and its purge point may advance.
    pub(crate) fn shared(&self, stream: StreamId) -> StreamGuard<'_> {
        self.each_shared([stream])
    }

    /// Like [`shared`](Self::shared), for several streams.
    pub(crate) fn each_shared(&self, streams: impl IntoIterator<Item = StreamId>) -> StreamGuard<'_> {
        let stripes = streams.into_iter().map(stripe).collect();
        Held::Shared(self.all.read(), OrderedRwLock::lock_each(&self.stripes, stripes, RwLock::read)).into()
    }

    /// Prevents every change to the cursors, purge point and attributes of `stream`.
    pub(crate) fn exclusive(&self, stream: StreamId) -> StreamGuard<'_> {
        self.each_exclusive([stream])
    }

    /// Like [`exclusive`](Self::exclusive), for several streams.
    pub(crate) fn each_exclusive(&self, streams: impl IntoIterator<Item = StreamId>) -> StreamGuard<'_> {
        let stripes = streams.into_iter().map(stripe).collect();
        Held::Exclusive(self.all.read(), OrderedRwLock::lock_each(&self.stripes, stripes, RwLock::write))
            .into()
    }

    /// Like [`exclusive`](Self::exclusive), for every stream.
    pub(crate) fn all(&self) -> StreamGuard<'_> {
        Held::All(self.all.write()).into()
    }
}
