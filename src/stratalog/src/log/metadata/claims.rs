//! Keeps a consumer from overwriting the rollback or removal of its cursor.
//!
//! Storage accepts a cursor update only if it names the cursor's current *generation*, which changes with
//! every rollback and removal. The plain calls, such as `advance`, take no generation, so each handle
//! remembers the one under which it last opened or advanced a cursor. That is its *claim* on the cursor.
//!
//! Without a claim, a handle cannot tell whether its caller's position predates a rollback. It therefore
//! advances a cursor that has ever been rolled back only after opening it.
//!
//! A deletion also changes the generation, and a handle gets no claim on a cursor that a deletion
//! [blocks](CursorState::is_blocked). No consumer can therefore pass one unawares.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use super::PurgePoint;
use super::cursors::{Cursor, CursorState, CursorUpdate, check_cursor_name};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::lock_order;
use crate::sync::{Mutex, OrderedMutex};

/// How often an update starts over because other cursors changed the generation that it had just read.
const MAX_ATTEMPTS: usize = 100;

/// A handle to storage that can update cursors conditionally.
pub(crate) trait CursorStore: Send + Sync {
    fn claims(&self) -> &Claims;

    fn cursor_state(&self, stream: StreamId, name: &str) -> Result<CursorState>;

    /// Applies `update`, or fails with [`Error::CursorReset`] if the cursor has a different generation.
    fn update_cursor(
        &self,
        stream: StreamId,
        name: &str,
        update: CursorUpdate,
        generation: u64,
    ) -> Result<CursorState>;

    fn purge_point(&self, stream: StreamId) -> Result<Option<PurgePoint>>;

    /// Returns the last log offset that a deletion has removed from the stream, or 0, querying storage if necessary.
    fn fetch_last_deleted(&self, stream: StreamId) -> Result<LogOffset>;
}

/// The generation under which a consumer started. While it is alive, its handle cannot advance the cursor
/// under any other generation, because the handle cannot tell which of its consumers is calling.
pub(crate) type Hold = Arc<u64>;

/// The hold of a cursor object and its clones, from the last time that one of them opened the cursor.
pub(crate) type HoldSlot = Arc<Mutex<Option<Hold>>>;

/// One cursor as seen through one handle.
pub(crate) struct ClaimedCursor<'a> {
    store: &'a dyn CursorStore,
    stream: StreamId,
    name: &'a str,
}

/// The condition of one advance.
#[derive(Clone, Copy)]
pub(crate) struct Condition {
    generation: u64,
    /// Whether the cursor is known to have existed under this generation.
    exists: bool,
    /// Whether the claim was made for this advance.
    is_new: bool,
}

impl<'a> ClaimedCursor<'a> {
    pub(crate) fn new(store: &'a dyn CursorStore, stream: StreamId, name: &'a str) -> Self {
        ClaimedCursor { store, stream, name }
    }

    /// Claims the cursor as it is now, creating it at the purge point if necessary.
    pub(crate) fn open(&self) -> Result<(Cursor, Hold)> {
        self.open_with(|_| {})
    }

    /// Like [`open`](Self::open), but calls `on_creation` if the cursor did not exist.
    pub(crate) fn open_with(&self, on_creation: impl Fn(&Cursor)) -> Result<(Cursor, Hold)> {
        check_cursor_name(self.name)?;
        self.settle()?;
        for _ in 0..MAX_ATTEMPTS {
            let mut state = self.unblocked_state()?;
            if state.cursor.is_none() {
                state = match self.create(state.generation) {
                    Err(error) if is_contention(&error) => continue,
                    result => result?,
                };
                state.cursor.iter().for_each(&on_creation);
            }
            let generation = state.generation;
            return Ok((self.existing(state)?, self.adopt(generation)));
        }
        Err(self.reset_error())
    }

    /// Creates the cursor at the purge point. A deletion there precedes its consumer.
    fn create(&self, generation: u64) -> Result<CursorState> {
        let state = self.advance_to_purge_point(generation)?;
        self.unblock(state)
    }

    fn advance_to_purge_point(&self, generation: u64) -> Result<CursorState> {
        let start = self.store.purge_point(self.stream)?.map_or(SeqId(0), |point| point.seq_id);
        self.store.update_cursor(self.stream, self.name, CursorUpdate::Advance(start), generation)
    }

    /// Like [`open`](Self::open), but first takes the cursor past a deletion that blocks it.
    pub(crate) fn skip_deletion(&self) -> Result<(Cursor, Hold)> {
        check_cursor_name(self.name)?;
        self.settle()?;
        for _ in 0..MAX_ATTEMPTS {
            match self.unblock(self.store.cursor_state(self.stream, self.name)?) {
                Err(error) if is_contention(&error) => {}
                result => return result.and_then(|_| self.open()),
            }
        }
        Err(self.reset_error())
    }

    /// Takes the cursor past the deletion that blocks it in `state`, if one does.
    fn unblock(&self, mut state: CursorState) -> Result<CursorState> {
        if state.cursor.is_some() && state.is_blocked(self.store.fetch_last_deleted(self.stream)?, false) {
            state = self.advance_to_purge_point(state.generation)?;
        }
        match &state.cursor {
            Some(cursor) if self.is_blocked(&state)? => {
                let stay = CursorUpdate::Rollback(cursor.seq_id);
                self.store.update_cursor(self.stream, self.name, stay, state.generation)
            }
            _ => Ok(state),
        }
    }

    /// Returns the cursor's state, or [`Error::Deleted`] if a deletion blocks it.
    pub(crate) fn unblocked_state(&self) -> Result<CursorState> {
        let state = self.store.cursor_state(self.stream, self.name)?;
        if self.is_blocked(&state)? { Err(self.deleted_error()) } else { Ok(state) }
    }

    /// The deletion is read after `state`, so one that this misses has changed the generation since.
    fn is_blocked(&self, state: &CursorState) -> Result<bool> {
        if state.cursor.is_none() {
            return Ok(false);
        }
        let last_deleted = self.store.fetch_last_deleted(self.stream)?;
        // Most cursors need no request for the log-wide one.
        Ok(state.is_blocked(last_deleted, true)
            && state.is_blocked(
                last_deleted,
                self.store.cursor_state(StreamId::ALL, self.name)?.cursor.is_some(),
            ))
    }

    /// Says whether a deletion hook has yet to succeed before an [adopted](Self::adopt) cursor may be advanced.
    pub(crate) fn set_awaits_hook(&self, awaits_hook: bool) {
        self.edit(|slot| slot.iter_mut().for_each(|claim| claim.awaits_hook = awaits_hook));
    }

    /// Claims a cursor that was found with `generation` after a call to [`settle`](Self::settle).
    pub(crate) fn adopt(&self, generation: u64) -> Hold {
        let hold = Hold::new(generation);
        self.edit(|slot| {
            let claim = slot.get_or_insert_default();
            claim.generation = Some(generation);
            claim.exists = true;
            claim.is_pinned = true;
            claim.awaits_hook = false;
            claim.holds.push(Arc::downgrade(&hold));
        });
        hold
    }

    /// Returns another hold for a consumer that has claimed the cursor under `generation`.
    pub(crate) fn hold(&self, generation: u64) -> Hold {
        let hold = Hold::new(generation);
        self.edit(|slot| slot.iter_mut().for_each(|claim| claim.holds.push(Arc::downgrade(&hold))));
        hold
    }

    pub(crate) fn advance(&self, seq_id: SeqId) -> Result<Cursor> {
        for _ in 0..MAX_ATTEMPTS {
            if let Some(cursor) = self.try_advance(seq_id, self.condition()?)? {
                return Ok(cursor);
            }
        }
        Err(self.reset_error())
    }

    /// Returns the condition for an advance, and claims the cursor if this handle has not done so yet.
    fn condition(&self) -> Result<Condition> {
        check_cursor_name(self.name)?;
        self.settle()?;
        if self.edit(|slot| slot.as_ref().is_some_and(|claim| claim.awaits_hook)) {
            return Err(self.deleted_error());
        }
        let claimed = self.edit(|slot| {
            let claim = slot.as_ref()?;
            let generation = claim.generation?;
            let has_stale_consumer = claim.holds.iter().filter_map(Weak::upgrade).any(|g| *g != generation);
            Some((Condition { generation, exists: claim.exists, is_new: false }, has_stale_consumer))
        });
        match claimed {
            Some((_, true)) => return Err(self.reset_error()),
            Some((condition, false)) => return Ok(condition),
            None => {}
        }
        let state = self.unblocked_state()?;
        let (exists, generation) = (state.cursor.is_some(), state.generation);
        if state.is_rolled_back() {
            return Err(self.reset_error());
        }
        self.edit(|slot| {
            let claim = slot.get_or_insert_default();
            if claim.generation.is_none() {
                claim.generation = Some(generation);
                claim.exists = exists;
            }
        });
        Ok(Condition { generation, exists, is_new: true })
    }

    /// Advances the cursor under `condition`. Returns `None` if the caller must start over.
    fn try_advance(&self, seq_id: SeqId, condition: Condition) -> Result<Option<Cursor>> {
        let Self { store, stream, name } = *self;
        let Condition { generation, exists, is_new } = condition;
        let error = match store.update_cursor(stream, name, CursorUpdate::Advance(seq_id), generation) {
            Ok(state) => {
                self.edit(|slot| {
                    slot.iter_mut().for_each(|claim| claim.exists |= claim.generation == Some(generation));
                });
                return self.existing(state).map(Some);
            }
            Err(error) => error,
        };
        // Missing cursors share their generation, so the removal of a different one also changes it.
        let is_spurious = !exists
            && matches!(error, Error::CursorReset { .. })
            && store.cursor_state(stream, name)?.cursor.is_none();
        if is_spurious || is_new && !may_have_applied(&error) {
            self.edit(|slot| {
                slot.take_if(|claim| claim.generation == Some(generation) && claim.is_idle());
            });
        }
        if is_spurious { Ok(None) } else { Err(error) }
    }

    pub(crate) fn rollback(&self, seq_id: SeqId) -> Result<Cursor> {
        check_cursor_name(self.name)?;
        let choose = |state: &CursorState| match self.is_blocked(state)? {
            true => Err(self.deleted_error()),
            false => Ok(CursorUpdate::Rollback(seq_id)),
        };
        self.existing(self.reset(choose, true)?)
    }

    /// Like [`rollback`](Self::rollback), even at a deletion. The cursor's consumer must have a hook, which runs regardless.
    pub(crate) fn restart_at(&self, seq_id: SeqId) -> Result<Cursor> {
        self.existing(self.reset(|_| Ok(CursorUpdate::Rollback(seq_id)), true)?)
    }

    /// Removes the cursor and returns whether it existed. Only a successful removal ends the caller's `hold`.
    pub(crate) fn remove(&self, hold: &HoldSlot) -> Result<bool> {
        let removed = self.reset(|_| Ok(CursorUpdate::Drop), false)?.cursor;
        if hold.lock().take().is_some() {
            self.edit(|slot| slot.take_if(|claim| claim.is_idle()));
        }
        Ok(removed.is_some())
    }

    /// Starts a new generation with the update that `choose` returns for the cursor's current state.
    ///
    /// With `pin`, the handle keeps the old generation, since any of its callers may have read past the new
    /// position.
    fn reset(&self, choose: impl Fn(&CursorState) -> Result<CursorUpdate>, pin: bool) -> Result<CursorState> {
        let Self { store, stream, name } = *self;
        for _ in 0..MAX_ATTEMPTS {
            let old = store.cursor_state(stream, name)?;
            let update = choose(&old)?;
            let result = store.update_cursor(stream, name, update, old.generation);
            match &result {
                Err(Error::CursorReset { .. }) => continue,
                Err(error) if !may_have_applied(error) => return result,
                _ => {}
            }
            self.edit(|slot| {
                let claim = slot.get_or_insert_default();
                claim.is_unsettled = result.is_err();
                if pin {
                    claim.generation.get_or_insert(old.generation);
                    claim.exists = true;
                    claim.is_pinned = true;
                }
                // The caller knows of its own removal, but a consumer that has read the position does not.
                if let Ok(new) = &result
                    && claim.is_idle()
                    && (update == CursorUpdate::Drop || !claim.is_pinned)
                {
                    let is_kept = update != CursorUpdate::Drop && claim.generation == Some(old.generation);
                    claim.generation = Some(new.generation);
                    slot.take_if(|_| !is_kept);
                }
            });
            return result;
        }
        Err(self.reset_error())
    }

    /// Starts a new generation if a rollback or removal has an unknown outcome, so that it cannot take effect
    /// after the handle's next call.
    pub(crate) fn settle(&self) -> Result<()> {
        if !self.edit(|slot| slot.as_ref().is_some_and(|claim| claim.is_unsettled)) {
            return Ok(());
        }
        let state = self.store.cursor_state(self.stream, self.name)?;
        if self.is_blocked(&state)? {
            // The deletion has started a generation, and a rollback would take a log-wide cursor past it.
            self.edit(|slot| slot.iter_mut().for_each(|claim| claim.is_unsettled = false));
            return Ok(());
        }
        let stay = |state: &CursorState| {
            Ok(state
                .cursor
                .as_ref()
                .map_or(CursorUpdate::Drop, |cursor| CursorUpdate::Rollback(cursor.seq_id)))
        };
        self.reset(stay, false).map(drop)
    }

    /// Gives `edit` exclusive access to the handle's claim on this cursor.
    fn edit<T>(&self, edit: impl FnOnce(&mut Option<Claim>) -> T) -> T {
        let mut streams = self.store.claims().0.lock();
        let claims = streams.entry(self.stream).or_default();
        let (name, mut slot) = claims.remove_entry(self.name).unzip();
        if let Some(claim) = &mut slot {
            claim.holds.retain(|hold| hold.strong_count() > 0);
        }
        let result = edit(&mut slot);
        if let Some(claim) = slot {
            claims.insert(name.unwrap_or_else(|| self.name.to_owned()), claim);
        } else if claims.is_empty() {
            streams.remove(&self.stream);
        }
        result
    }

    fn existing(&self, state: CursorState) -> Result<Cursor> {
        state
            .cursor
            .ok_or_else(|| Error::CursorNotFound { stream: self.stream.into(), name: self.name.to_owned() })
    }

    fn reset_error(&self) -> Error {
        Error::cursor_reset(self.stream, self.name)
    }

    fn deleted_error(&self) -> Error {
        Error::Deleted { stream: self.stream.into() }
    }
}

/// Returns whether an update has failed because someone else has purged the stream or changed the cursor in the meantime.
pub(crate) fn is_contention(error: &Error) -> bool {
    matches!(error, Error::Purged { .. } | Error::CursorDirection { .. } | Error::CursorReset { .. })
}

/// Advances a cursor on a thread pool.
///
/// The update starts only once its condition is fixed, so that it cannot undo a rollback or removal that
/// follows the cancellation of the future.
#[cfg(feature = "async")]
pub(crate) async fn advance_async(
    pool: &crate::pool::BlockingPool,
    store: Arc<dyn CursorStore>,
    stream: StreamId,
    name: &str,
    seq_id: SeqId,
) -> Result<Cursor> {
    for _ in 0..MAX_ATTEMPTS {
        let first = (store.clone(), name.to_owned());
        let second = (store.clone(), name.to_owned());
        let condition = move || ClaimedCursor::new(&*first.0, stream, &first.1).condition();
        let condition = pool.run(condition)?.await?;
        let advance =
            move || ClaimedCursor::new(&*second.0, stream, &second.1).try_advance(seq_id, condition);
        if let Some(cursor) = pool.run(advance)?.await? {
            return Ok(cursor);
        }
    }
    Err(Error::cursor_reset(stream, name))
}

/// Returns whether a remote backend may have applied, or may yet apply, the update that failed with `error`.
fn may_have_applied(error: &Error) -> bool {
    error.is_unavailable() && error.kind() != ErrorKind::Retry
}

/// The claims of one handle, by stream and cursor name.
#[derive(Debug)]
pub(crate) struct Claims(OrderedMutex<HashMap<StreamId, HashMap<String, Claim>>>);

impl Claims {
    pub(crate) fn new() -> Self {
        Claims(OrderedMutex::new(lock_order::CLAIMS, HashMap::new()))
    }

    /// Gives up the claims on a deleted stream, except those of running consumers.
    pub(crate) fn release(&self, stream: StreamId) {
        let mut streams = self.0.lock();
        if streams.get_mut(&stream).is_some_and(|claims| !retain_busy(claims)) {
            streams.remove(&stream);
        }
    }

    /// Like [`release`](Self::release), for every stream.
    pub(crate) fn release_all(&self) {
        self.0.lock().retain(|_, claims| retain_busy(claims));
    }
}

/// Removes the idle claims and returns whether any remain.
fn retain_busy(claims: &mut HashMap<String, Claim>) -> bool {
    claims.retain(|_, claim| !claim.is_idle());
    !claims.is_empty()
}

#[derive(Debug, Default)]
struct Claim {
    /// The cursor's generation, once the handle has opened it, advanced it or rolled it back.
    generation: Option<u64>,
    /// Whether the cursor is known to have existed under `generation`.
    exists: bool,
    /// Whether the handle has opened or rolled back the cursor, after which only opening it renews the claim.
    is_pinned: bool,
    /// Whether a rollback or removal by this handle may still be in flight.
    is_unsettled: bool,
    /// Whether the cursor was adopted at a deletion that its consumer has yet to handle.
    awaits_hook: bool,
    holds: Vec<Weak<u64>>,
}

impl Claim {
    fn is_idle(&self) -> bool {
        !self.is_unsettled && self.holds.iter().all(|hold| hold.strong_count() == 0)
    }
}
