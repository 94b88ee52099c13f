//! The collections in which the store may differ from the log.

use std::collections::HashMap;

use super::rule::Obstacle;
use crate::StreamId;
use crate::sync::Mutex;

/// What the feed has last found out about a collection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Doubt {
    /// The rule has yet to be applied to the open collection.
    Unchecked,
    /// The rule has stopped the collection, with this message.
    Confirmed(Obstacle, String),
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
