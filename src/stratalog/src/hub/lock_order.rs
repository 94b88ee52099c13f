//! Ranks of the hub's locks, outermost first. All of them are acquired before any lock of the log.
//!
//! User code (callbacks, wakers and destructors) never runs under these locks.

use crate::sync::{Layer, Rank};

/// No other lock is acquired while this one is held.
pub(super) const SUBSCRIBERS: Rank = Rank::new(Layer::Hub, 0, "hub: subscribers");
/// The holder may read from the log. No other lock of the hub is acquired while this one is held.
pub(super) const WINDOW: Rank = Rank::new(Layer::Hub, 1, "hub: window");
pub(super) const SHARED_READER: Rank = Rank::new(Layer::Hub, 2, "hub: shared reader");
/// The holder may read the log's watermarks but must not otherwise call into the log.
pub(super) const SCHEDULER: Rank = Rank::new(Layer::Hub, 3, "hub: scheduler");
pub(super) const TASK: Rank = Rank::new(Layer::Hub, 4, "hub: task");
pub(super) const PROGRESS: Rank = Rank::new(Layer::Hub, 5, "hub: progress");
pub(super) const CURSOR: Rank = Rank::new(Layer::Hub, 6, "hub: cursor");
pub(super) const WAKER: Rank = Rank::new(Layer::Hub, 7, "hub: waker");
#[cfg(feature = "async")]
pub(super) const ALARMS: Rank = Rank::new(Layer::Hub, 8, "hub: alarms");
