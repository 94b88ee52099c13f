//! The collections in which the store may differ from the log.

use std::collections::HashMap;

use super::extent::Extent;
use super::rule::Obstacle;
use crate::sync::Mutex;
use crate::{LogOffset, StreamId};

/// What the feed has last found out about a collection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Doubt {
    /// The rule has yet to be applied to the open collection.
    Unchecked,
    /// The rule has stopped the collection.
    Confirmed(Finding),
}

/// Why the rule has stopped a collection. If a comparison comes to another finding, the collection is checked again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) obstacle: Obstacle,
    pub(super) message: String,
    /// A collection that did not exist can inherit this by becoming a fork, which makes its subscription obsolete unnoticed.
    last_deleted: LogOffset,
}

impl Finding {
    pub(super) fn new(obstacle: Obstacle, extent: &Extent) -> Finding {
        Finding { message: obstacle.explain(extent), obstacle, last_deleted: extent.last_deleted }
    }
}

/// Each subscription to one of these collections starts by applying the rule, which either clears the doubt or stops that
/// subscription. Whether a collection has stopped is therefore up to its subscription alone, and a doubt only says why.
#[derive(Default)]
pub(super) struct Doubts(Mutex<HashMap<StreamId, Doubt>>);

impl Doubts {
    pub(super) fn get(&self, id: StreamId) -> Option<Doubt> {
        self.0.lock().get(&id).cloned()
    }

    pub(super) fn contains(&self, id: StreamId) -> bool {
        self.0.lock().contains_key(&id)
    }

    pub(super) fn all(&self) -> HashMap<StreamId, Doubt> {
        self.0.lock().clone()
    }

    /// Records a doubt, and returns whether it differs from the previous one.
    pub(super) fn set(&self, id: StreamId, doubt: Doubt) -> bool {
        self.0.lock().insert(id, doubt.clone()) != Some(doubt)
    }

    pub(super) fn clear(&self, id: StreamId) {
        self.0.lock().remove(&id);
    }
}
