//! Makes a collection agree with its position in Chroma's system database.
//!
//! A *position* is the offset of the last record that Chroma has compacted. Chroma reads only later offsets, and a
//! restore of either the log or the system database can put the position anywhere:
//!
//! | The position is | The log |
//! |---|---|
//! | Past the end | Skips ahead |
//! | Before the cursor | Moves the cursor back |
//! | Before the purge point | Refuses pushes |
//!
//! Any number of replicas may do this at once, while others push. Each write therefore either can be repeated or
//! depends on the state that was read, and a check starts again if that has changed.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::backend::{CollectionStart, CursorState, CursorUpdate};
use stratalog::ingest::{Cancellation, Error, OperationRecord, Producer as _, Result};
use stratalog::{Batch, Condition, Error as LogError, LogOffset, StreamId};
use tracing::{error, warn};

use crate::error::{RpcError, RpcResult};
use crate::log_service::status;
use crate::markers::{self, COMPACTION_CURSOR, Markers, View};
use crate::purger;
use crate::state::State;

const MAX_ATTEMPTS: usize = 8;
/// A collection without pushes or queries for this long may have to be checked again.
const IDLE_TIME: Duration = Duration::from_hours(1);
/// The limit on the records that are appended again, which must fit in one batch.
const MAX_REPLAY_BYTES: u64 = 60 << 20;
/// Deleting this ID, which no application is likely to use, fills an offset without any effect.
const FILLER_ID: &str = "stratalog:skipped";

/// The collections that this process has checked, with the time of their last use.
#[derive(Default)]
pub(crate) struct Checked(Mutex<HashMap<StreamId, Instant>>);

impl Checked {
    /// Returns whether the collection has been checked, and counts this as a use.
    pub(crate) fn touch(&self, id: StreamId) -> bool {
        self.0.lock().get_mut(&id).map(|used| *used = Instant::now()).is_some()
    }

    pub(crate) fn remove(&self, id: StreamId) {
        self.0.lock().remove(&id);
    }

    fn insert(&self, id: StreamId) {
        let mut checked = self.0.lock();
        // Pruning follows a check, so nothing is forgotten while the system database is down.
        if checked.len() == checked.capacity() {
            checked.retain(|_, used| used.elapsed() < IDLE_TIME);
        }
        checked.insert(id, Instant::now());
    }
}

/// Returns whether a push to the collection needs no [`check`].
pub(crate) fn is_checked(state: &State, view: &View) -> bool {
    state.sysdb.is_none()
        || state.checked.touch(view.id)
            && view.checked_from(&state.instance).is_some()
            && view.markers.refusal().is_none()
            && view.lost().is_empty()
}

/// Asks for the position of a collection, and makes the log agree with it.
///
/// Returns the position, or `None` if the collection is not registered or no system database is configured. Fails
/// with `FAILED_PRECONDITION` if the collection must refuse pushes.
pub(crate) async fn check(state: &Arc<State>, id: StreamId) -> RpcResult<Option<LogOffset>> {
    let Some(sysdb) = &state.sysdb else { return Ok(None) };
    for _ in 0..MAX_ATTEMPTS {
        // Chroma registers a compaction before it reports it. Without a restore, the answer is therefore neither
        // behind the state that precedes the question, nor ahead of the state that follows it.
        let read = move |state: &State| {
            Ok((state.ingest.admin().cursor_state(id, COMPACTION_CURSOR)?, View::read(&state.ingest, id)?))
        };
        let (cursor, before) = state.lookup(read).await?;
        let Some(progress) = sysdb.ask(&[id]).await?.remove(&id) else {
            state.checked.remove(id);
            return state
                .blocking(move |state| Ok(before.markers.accept(&state.ingest).map(|()| None)?))
                .await;
        };
        // Saving a large collection can take longer than a client waits.
        let step = state.blocking_with(Cancellation::default(), move |state| {
            state.durably(|| reconcile(state, &before, cursor, progress.position))
        });
        match step.await {
            Ok(true) => return Ok(Some(progress.position)),
            Ok(false) => {}
            Err(RpcError::Backend(Error::Log(
                LogError::Conflict { .. }
                | LogError::CursorDirection { .. }
                | LogError::CursorReset { .. }
                | LogError::Diverged { .. }
                | LogError::Purged { .. },
            ))) => {}
            Err(error) => return Err(error),
        }
    }
    Err(status::try_again("the collection keeps changing while its position is checked").into())
}

/// Takes one step towards `position`. Returns `true` if the collection agrees with it.
fn reconcile(state: &State, before: &View, cursor: CursorState, position: LogOffset) -> RpcResult<bool> {
    let (ingest, id) = (&state.ingest, before.id);
    let view = View::read(ingest, id)?;
    if view.history != before.history {
        return Ok(false);
    }
    if position >= view.offsets.end {
        let written = view
            .markers
            .missed()
            .or(view.checked_from(&state.instance))
            .map_or(view.offsets.end, |first| first.max(view.compacted().next()));
        return if written < view.offsets.end {
            replay(state, &view, written..view.offsets.end, position).map(|()| false)
        } else {
            skip(state, &view, position).map(|()| false)
        };
    }
    if position.next() < before.offsets.start {
        return Err(refuse(
            state,
            &view,
            status::purged_too_early(id, position, before.offsets.start.previous()),
        ));
    }
    view.markers.claim(ingest)?;
    let seq_id = || ingest.collection(id).seq_id_at(position).map(Option::unwrap_or_default);
    match &cursor.cursor {
        Some(at) if position < at.log_offset => {
            ingest.admin().update_cursor(
                id,
                COMPACTION_CURSOR,
                CursorUpdate::Rollback(seq_id()?),
                cursor.generation,
            )?;
            purger::restart(ingest, id, position)?;
            state.metrics.record_correction("rewound");
            warn!(
                "Chroma's position in collection {id} went back from {} to {position}, so it will compact those \
                 records again",
                at.log_offset
            );
        }
        _ if position > view.cursor.unwrap_or(view.compacted()) => {
            purger::schedule(state, id, position)?;
            markers::advance_cursor_from(ingest, id, COMPACTION_CURSOR, seq_id()?, cursor)?;
        }
        _ => {}
    }
    mark_checked(state, &view)?;
    Ok(true)
}

/// Lets a collection that agrees with its position accept pushes.
pub(crate) fn mark_checked(state: &State, view: &View) -> Result<()> {
    if view.checked_from(&state.instance).is_none() {
        view.set_checked(&state.ingest, &state.instance)?;
    }
    view.markers.accept(&state.ingest)?;
    state.checked.insert(view.id);
    Ok(())
}

/// Continues a collection after `position`. Its records predate the restore, so Chroma has already compacted them.
/// They are saved in a fork nevertheless, in case the position is wrong.
pub(crate) fn skip(state: &State, view: &View, position: LogOffset) -> RpcResult<()> {
    let (ingest, id, last) = (&state.ingest, view.id, view.offsets.end.previous());
    let mut saved = String::new();
    if !view.offsets.is_empty() {
        let mut cursors = ingest.collection(id).cursors()?.into_iter();
        if let Some(cursor) =
            cursors.find(|cursor| cursor.log_offset < last && cursor.name != COMPACTION_CURSOR)
        {
            let advice =
                format!("Let the consumer of cursor {:?} catch up, or drop that cursor", cursor.name);
            return Err(refuse(state, view, status::behind(id, position, &advice)));
        }
        // A client of the other API may append before the skip is complete, and its records need another fork.
        let name = format!("{id} offsets {} to {last}", view.offsets.start);
        save(state, id, &name, view.offsets.start)?;
        purger::delete_later(state, StreamId::named(&name), last)?;
        markers::purge(ingest, id, last)?;
        saved = format!("; its records are kept in {name:?} for retention.compacted_seconds");
    }
    let start = CollectionStart { next: position.next(), cursor: Some(COMPACTION_CURSOR.to_owned()) };
    if ingest.admin().continue_logs([(id, start)].into())?.is_empty() {
        state.metrics.record_correction("skipped");
        warn!(
            "collection {id} ended at offset {last}, and continues after Chroma's position {position}{saved}"
        );
    }
    Ok(())
}

/// Appends the records at `written` again, after `position`.
///
/// They were acknowledged after a restore, but then a compaction that had begun before it moved the position past
/// them. One conditional batch fills the gap and holds the copies, so no crash or push can come between the two.
fn replay(state: &State, view: &View, written: Range<LogOffset>, position: LogOffset) -> RpcResult<()> {
    let (id, collection) = (view.id, state.ingest.collection(view.id));
    let (count, gap) = (written.end.0 - written.start.0, position.next().0 - written.end.0);
    // After a restart, nothing else would tell these records from those that predate the restore.
    view.markers.set_missed(&state.ingest, written.start)?;
    // Further pushes would make the condition fail.
    if view.markers.refusal().is_none() {
        view.markers
            .refuse(&state.ingest, &status::behind(id, position, "Its new records are being moved"))?;
    }
    let (mut batch, mut filler) = (Batch::new(), Vec::new());
    OperationRecord::delete(FILLER_ID).encode_into(&mut filler).map_err(crate::error::internal)?;
    let room = MAX_REPLAY_BYTES.checked_sub(gap * (filler.len() as u64 + 16));
    let Some(mut room) = room.filter(|_| gap + count <= state.ingest.max_batch_size() as u64) else {
        return Err(refuse_missed(state, view, written, position)?);
    };
    (0..gap).for_each(|_| batch.push(&filler));
    for entry in collection.read_offsets(written.clone())? {
        let record = entry?.record;
        let Some(rest) = room.checked_sub(record.payload().len() as u64) else {
            return Err(refuse_missed(state, view, written, position)?);
        };
        room = rest;
        batch.push(record.payload());
    }
    collection.append(batch.condition(Condition::NextOffset(written.end)))?;
    state.metrics.record_correction("replayed");
    warn!(
        "Chroma's position {position} passed {count} new records of collection {id}, so they were appended again"
    );
    Ok(())
}

/// Refuses a collection whose `missed` records are too many to append again. Only deleting it ends that, so they are
/// first saved in a fork that never expires.
fn refuse_missed(
    state: &State,
    view: &View,
    missed: Range<LogOffset>,
    position: LogOffset,
) -> Result<RpcError> {
    let offsets = format!("missed offsets {} to {}", missed.start, missed.end.previous());
    let name = format!("{} {offsets}", view.id);
    save(state, view.id, &name, missed.start)?;
    let remedy = if state.ingest.collection(&*name).log_offsets()? == missed {
        format!(
            "They are saved in the collection {name:?}: run `stratalog delete --force` on the refused collection, \
             and write the saved records to Chroma again"
        )
    } else {
        "Their saved copy has been removed, so make another with `stratalog fork` before deleting anything"
            .into()
    };
    let advice = format!("Check chroma_sysdb. If it is right, Chroma has {offsets}. {remedy}");
    Ok(refuse(state, view, status::behind(view.id, position, &advice)))
}

/// Forks the records of a collection from offset `first` on, unless an earlier attempt has.
fn save(state: &State, id: StreamId, name: &str, first: LogOffset) -> Result<()> {
    match state.ingest.collection(id).fork(name, first) {
        Err(Error::Log(LogError::StreamExists { .. })) => Ok(()),
        result => result.map(drop),
    }
}

/// Makes every replica refuse the collection's pushes, until a check succeeds. Returns the error for them.
pub(crate) fn refuse(state: &State, view: &View, reason: String) -> RpcError {
    state.checked.remove(view.id);
    if view.markers.refusal().as_ref() != Some(&reason) {
        error!("{reason}");
    }
    // The mark is needed even if the request that revealed the problem is cancelled.
    match Cancellation::default().scope(|| view.markers.refuse(&state.ingest, &reason)) {
        Ok(()) => tonic::Status::failed_precondition(reason).into(),
        Err(error) => error.into(),
    }
}

/// Checks whether the system database is available, and whether any refused collection has been put right.
pub(crate) async fn check_refused(state: &Arc<State>) -> RpcResult<()> {
    let Some(sysdb) = &state.sysdb else { return Ok(()) };
    if sysdb.ask(&[StreamId::from_u128(0)]).await.is_ok() {
        for id in state.lookup(|state| Ok(Markers::find_refused(&state.ingest, 100)?)).await? {
            // A failure leaves the mark, for which there is an alert.
            let _ = check(state, id).await;
        }
    }
    Ok(())
}
