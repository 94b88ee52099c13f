//! How far a subscription's cursor lags behind what it has consumed.

use crate::ids::SeqId;

/// The consumed SeqIds that a cursor has yet to pass.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unsaved {
    /// This follows `last` if a waiter has saved them all. The turn then still ends with its own save.
    first: SeqId,
    last: SeqId,
}

/// Whether a subscription has to save its cursor, and who may do so.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum SaveState {
    #[default]
    Saved,
    /// The turn saves the cursor when it ends.
    Pending(Unsaved),
    /// That save is waiting for the callback of a later batch, so a waiter may take it over.
    Deferred(Unsaved),
}

impl SaveState {
    fn unsaved(self) -> Option<Unsaved> {
        match self {
            SaveState::Saved => None,
            SaveState::Pending(unsaved) | SaveState::Deferred(unsaved) => Some(unsaved),
        }
    }

    /// Returns the position to store in the cursor.
    pub(super) fn target(self) -> Option<SeqId> {
        self.unsaved().map(|unsaved| unsaved.last)
    }

    /// Returns whether the cursor has passed the consumed records through `seq_id`.
    pub(super) fn covers(self, seq_id: SeqId) -> bool {
        self.unsaved().is_none_or(|unsaved| seq_id < unsaved.first)
    }

    /// Adds the SeqIds from `first` to `last`, which a callback has consumed.
    pub(super) fn consume(&mut self, first: SeqId, last: SeqId) {
        let first = self.unsaved().map_or(first, |unsaved| unsaved.first.min(first));
        *self = SaveState::Pending(Unsaved { first, last });
    }

    /// Offers the save to waiters, because another callback is about to start.
    pub(super) fn defer(&mut self) {
        *self = self.unsaved().map_or(SaveState::Saved, SaveState::Deferred);
    }

    /// Withdraws that offer.
    pub(super) fn resume(&mut self) {
        *self = self.unsaved().map_or(SaveState::Saved, SaveState::Pending);
    }

    /// Returns the position for a waiter to save, if the save is on offer and reaches `seq_id`.
    pub(super) fn take_over(&mut self, seq_id: SeqId) -> Option<SeqId> {
        match *self {
            SaveState::Deferred(unsaved) if unsaved.last >= seq_id => {
                self.resume();
                Some(unsaved.last)
            }
            _ => None,
        }
    }

    /// Records that a waiter has saved `seq_id`.
    pub(super) fn save_through(&mut self, seq_id: SeqId) {
        if let SaveState::Pending(unsaved) | SaveState::Deferred(unsaved) = self {
            unsaved.first = unsaved.first.max(seq_id.next());
        }
    }
}
