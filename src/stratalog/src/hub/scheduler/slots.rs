//! All subscriptions of a hub, by key and by name.

use std::collections::{HashMap, VecDeque};

use super::Slot;
use super::SubscriptionId;
use crate::hub::subscription::Subscription;
use crate::ids::StreamId;

#[derive(Debug)]
pub(super) struct SlotTable {
    slots: HashMap<u64, Slot>,
    names: HashMap<SubscriptionId, u64>,
    /// The subscription that advances a cursor, by stream and cursor.
    cursors: HashMap<(StreamId, String), u64>,
    /// Those that are over, oldest first.
    over: VecDeque<u64>,
    /// Of those, as many are kept.
    max_terminated: usize,
    /// And so many were not.
    pub(super) forgotten: u64,
}

impl SlotTable {
    pub(super) fn new(max_terminated: usize) -> Self {
        let (slots, names, cursors) = (HashMap::new(), HashMap::new(), HashMap::new());
        SlotTable { slots, names, cursors, over: VecDeque::new(), max_terminated, forgotten: 0 }
    }

    pub(super) fn add(&mut self, slot: Slot) {
        let key = slot.subscription.key;
        self.names.insert(slot.subscription.id.clone(), key);
        if let Some(cursor) = slot.subscription.advanced_cursor() {
            self.cursors.insert(cursor, key);
        }
        self.slots.insert(key, slot);
    }

    pub(super) fn get(&self, key: u64) -> Option<&Slot> {
        self.slots.get(&key)
    }

    pub(super) fn get_mut(&mut self, key: u64) -> Option<&mut Slot> {
        self.slots.get_mut(&key)
    }

    pub(super) fn key_of(&self, id: &SubscriptionId) -> Option<u64> {
        self.names.get(id).copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Slot> {
        self.slots.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Slot> {
        self.slots.values_mut()
    }

    /// The subscription that advances the cursor of this one. Two of them would purge what the slower one
    /// still needs.
    pub(super) fn holder_of_cursor(&self, subscription: &Subscription) -> Option<&Subscription> {
        let key = self.cursors.get(&subscription.advanced_cursor()?)?;
        self.slots.get(key).map(|slot| slot.subscription.as_ref())
    }

    fn free_cursor(&mut self, key: u64) {
        let cursor = self.slots.get(&key).and_then(|slot| slot.subscription.advanced_cursor());
        if let Some(cursor) = cursor.filter(|cursor| self.cursors.get(cursor) == Some(&key)) {
            self.cursors.remove(&cursor);
        }
    }

    /// Frees the name of a subscription that is over; false if it is in use.
    pub(super) fn free_name(&mut self, id: &SubscriptionId) -> bool {
        let Some(key) = self.key_of(id) else { return true };
        let over = self.slots.get(&key).is_none_or(Slot::is_over);
        if over {
            self.forget_remembered(key);
        }
        over
    }

    /// It is over from now on.
    pub(super) fn remember(&mut self, key: u64) {
        self.free_cursor(key);
        self.over.push_back(key);
        if self.over.len() > self.max_terminated
            && let Some(oldest) = self.over.pop_front()
        {
            self.forget(oldest);
            self.forgotten += 1;
        }
    }

    /// One that was over already.
    pub(super) fn forget_remembered(&mut self, key: u64) {
        self.over.retain(|held| *held != key);
        self.forget(key);
    }

    pub(super) fn forget(&mut self, key: u64) {
        self.free_cursor(key);
        let Some(slot) = self.slots.remove(&key) else { return };
        if self.names.get(&slot.subscription.id) == Some(&key) {
            self.names.remove(&slot.subscription.id);
        }
    }
}
