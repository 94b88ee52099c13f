//! The hub's locks, outermost first. The log's own locks come after all of them.
//!
//! Under [`SCHEDULE`] only the log's watermarks are read, and no callback, waker or destructor of a user
//! runs under any of these.

use crate::sync::{Layer, Rank};

/// What is interested in which stream. Held for a look-up or a change; no other lock is taken under it.
pub(super) const INTEREST: Rank = Rank::new(Layer::Hub, 0, "hub: interest");
/// What each subscription is at, the queue, and the state of the hub's threads.
pub(super) const SCHEDULE: Rank = Rank::new(Layer::Hub, 1, "hub: schedule");
/// A subscription's callback and reader, while it does not run.
pub(super) const WORK: Rank = Rank::new(Layer::Hub, 2, "hub: work");
/// The reader of an idle subscription or pull.
pub(super) const READER_CACHE: Rank = Rank::new(Layer::Hub, 3, "hub: reader cache");
/// A subscription's figures.
pub(super) const PROGRESS: Rank = Rank::new(Layer::Hub, 4, "hub: progress");
/// Whether a pull was woken.
pub(super) const WAKER: Rank = Rank::new(Layer::Hub, 5, "hub: waker");
