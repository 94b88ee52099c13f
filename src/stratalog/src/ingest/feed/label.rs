//! Makes sure that a store has one cursor, and a cursor one store.
//!
//! A store keeps its *label* as the position of [`StreamId::ALL`]. The label names the cursor, and has a random number. The
//! process that delivers writes a new one whenever the [board](crate::ingest::board) lacks it, and then publishes it there. Whoever
//! withdraws the label from the board, and then finds the next one in its own store, therefore has the same store as that
//! process. A copy of the store does not pass this test, and a process that has been killed gives no answer.

use std::time::Duration;

use super::store::StoreResult;
use super::writer::Writer;
use crate::hub::Interrupt;
use crate::ingest::board::Board;
use crate::ingest::lease::{Tenure, Term};
use crate::sync::atomic::Ordering;
use crate::sync::{Instant, Mutex, thread};
use crate::{Error, StreamId};

const PREFIX: &str = "v3:label:";
/// How long to wait for a new label, where the process that would write it may be gone.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// What this process knows of its store's label.
#[derive(Default)]
pub(super) struct Label {
    /// The term of the lease, if any, in which the label has been found to name the feed's cursor. The store may have changed while this
    /// process stood by. The lock is held while a thread finds that out.
    claimed: Mutex<Option<Option<Term>>>,
    /// The label that this process has given to a store without any.
    first: Mutex<Option<String>>,
    role: Mutex<Role>,
}

#[derive(Clone, Default, PartialEq, Eq)]
enum Role {
    #[default]
    Unknown,
    /// This process delivers, and has published the label.
    Published(Tenure, String),
    /// This process stands by, and has asked for a new label. It also says whether the last one was missing from the store.
    Asked { has_missed: bool },
    /// This process stands by, and has found the holder's label in its store.
    Confirmed(String),
}

impl Label {
    /// Returns whether the store is known to be that of the process that delivers.
    pub(super) fn is_confirmed(&self) -> bool {
        matches!(*self.role.lock(), Role::Confirmed(_))
    }

    /// Returns whether this process has published `label` during `tenure`, and no other since.
    pub(super) fn is_published(&self, tenure: Tenure, label: Option<&str>) -> bool {
        matches!(&*self.role.lock(), Role::Published(own, text) if (*own, Some(&**text)) == (tenure, label))
    }
}

impl Writer {
    /// Makes the label name the feed's cursor, unless the store belongs to another one. This must precede any other write.
    pub(super) fn claim_store(&self) -> StoreResult {
        let term = self.lease.get().and_then(|lease| lease.term());
        let mut claimed = self.label.claimed.lock();
        self.store.check()?;
        if *claimed == Some(term) {
            return Ok(());
        }
        // The threads of many collections may have waited for an attempt that has failed.
        if self.interrupt.is_raised() {
            return Err(Error::Closed.into());
        }
        let found = self.read_label()?;
        if !found.as_ref().is_some_and(|text| text.starts_with(&start_of_label(&self.cursor))) {
            found.as_ref().map_or(Ok(()), |text| self.check_unclaimed(text))?;
            let written = self.write_label()?;
            *self.label.first.lock() = found.is_none().then_some(written);
            // Without a transaction, the feed of another cursor may be doing the same. A comparison sees whose label has stayed.
            self.wants_comparison.store(true, Ordering::SeqCst);
        }
        *claimed = Some(term);
        self.has_new_cursor.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Fails if the store, whose label is `text`, is the one that another cursor feeds.
    fn check_unclaimed(&self, text: &str) -> StoreResult {
        if !text.starts_with(PREFIX) {
            let message = format!(
                "the store has returned {text:.80?} as the position of {}, which is its label; it must return the string that \
                 it was given, or nothing. If a later release of stratalog has fed the store, upgrade this one",
                StreamId::ALL
            );
            return Err(self.store.refuse(message).into());
        }
        let backend = self.ingest.backend()?;
        let mut names = backend.cursors(StreamId::ALL)?.into_iter().map(|cursor| cursor.name);
        let Some(other) = names.find(|name| text.starts_with(&start_of_label(name))) else { return Ok(()) };

        let board = Board::new(backend, &other);
        let mut is_same = self.has_published_label(board)?;
        if is_same != Some(false) {
            board.set_label(None)?;
            is_same = None;
        }
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        while is_same.is_none() && Instant::now() < deadline {
            if self.interrupt.is_raised() {
                return Err(Error::Closed.into());
            }
            thread::sleep(Interrupt::POLL_INTERVAL);
            is_same = self.has_published_label(board)?;
        }
        if is_same == Some(false) {
            return Ok(());
        }
        let own = &self.cursor;
        let message = format!(
            "cannot feed this store with cursor {own:?}, because it belongs to cursor {other:?}. Use that cursor, or another table. To \
             rename the cursor, stop its feed and retire {other:?} first. A copy of a store is accepted while its original is being fed"
        );
        Err(self.store.refuse(message).into())
    }

    /// Writes and publishes a new label, unless the store and the board both have the one of this tenure.
    pub(super) fn publish_label(&self, tenure: Tenure, found: [Option<&str>; 2]) -> StoreResult {
        if found.iter().all(|label| self.label.is_published(tenure, *label)) {
            return Ok(());
        }
        let [in_store, _] = found;
        if !in_store.is_some_and(|text| text.starts_with(&start_of_label(&self.cursor))) {
            *self.label.claimed.lock() = None;
            self.claim_store()?;
        }
        let label = self.write_label()?;
        self.board()?.set_label(Some(&label))?;
        *self.label.role.lock() = Role::Published(tenure, label);
        Ok(())
    }

    /// Takes the next step to confirm that the process that delivers has this one's store. If it has another, the feed ends.
    pub(super) fn confirm_store(&self) -> StoreResult {
        self.claim_store()?;
        let board = self.board()?;
        let role = self.label.role.lock().clone();
        let ask = |has_missed| board.set_label(None).map(|()| Role::Asked { has_missed });
        let next = match (role, board.read()?.label) {
            (Role::Unknown | Role::Published(..), _) => ask(false)?,
            (Role::Confirmed(known), Some(label)) if known == label => return Ok(()),
            (_, None) => return Ok(()),
            (role, Some(label)) => match self.has_label(board, &label)? {
                None => return Ok(()),
                Some(true) => Role::Confirmed(label),
                // A restore, or a third process that is starting, can replace one label.
                Some(false) if role != (Role::Asked { has_missed: true }) => ask(true)?,
                Some(false) => {
                    self.remove_first_label()?;
                    let message = format!(
                        "another process feeds another store with cursor {:?}, so this one would receive nothing; give each \
                         store a cursor of its own, or let the processes share one store",
                        self.cursor
                    );
                    return Err(self.store.refuse(message).into());
                }
            },
        };
        *self.label.role.lock() = next;
        Ok(())
    }

    /// Lets the searches of a table whose name was mistyped fail again.
    fn remove_first_label(&self) -> StoreResult {
        let first = self.label.first.lock().clone();
        self.store.open(&StreamId::ALL.into(), |stored| {
            if stored.position()? == first { stored.erase() } else { Ok(()) }
        })
    }

    /// Returns whether the store has the label that is on a board, or `None` if there is none.
    fn has_published_label(&self, board: Board<'_>) -> StoreResult<Option<bool>> {
        board.read()?.label.map_or(Ok(None), |label| self.has_label(board, &label))
    }

    /// Returns whether the store has `label`, or `None` if that has been withdrawn from the board meanwhile.
    fn has_label(&self, board: Board<'_>, label: &str) -> StoreResult<Option<bool>> {
        let is_same = self.read_label()?.as_deref() == Some(label);
        Ok((is_same || board.read()?.label.as_deref() == Some(label)).then_some(is_same))
    }

    fn read_label(&self) -> StoreResult<Option<String>> {
        self.store.open(&StreamId::ALL.into(), |stored| stored.position())
    }

    /// Writes a new label. The board never has an older one than the store, because this withdraws that first.
    fn write_label(&self) -> StoreResult<String> {
        self.board()?.set_label(None)?;
        let label = format!("{}{:016x}", start_of_label(&self.cursor), self.ingest.any_log().random());
        let write = self.store.open(&StreamId::ALL.into(), |stored| {
            stored.position()?;
            stored.write_position(&label)
        });
        write.map(|()| label)
    }
}

/// Returns the part of a label that names its cursor, whose name may be too long for a position.
fn start_of_label(cursor: &str) -> String {
    format!("{PREFIX}{:.18}:", StreamId::named(cursor).to_string())
}
