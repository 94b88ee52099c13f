//! Makes a collection agree with its position in Chroma's system database.
//!
//! A *position* is the offset of the last record that Chroma has compacted. Chroma reads only later offsets, and a
//! restore of either the log or the system database can put the position anywhere:
//!
//! | The position is | The log |
//! |---|---|
//! | Past the end | Skips ahead, or refuses pushes if that would pass new writes |
//! | Before the cursor | Moves the cursor back |
//! | Before the purge point | Refuses pushes |
//!
//! A running compaction may have read records that the log has since lost, and would move the position past the new
//! ones at the same offsets. Chroma accepts a compaction only for the version of the collection from which it began,
//! so a *fence* raises that version before a push is acknowledged.
//!
//! Any number of replicas may do this at once, while others push. Each write therefore either can be repeated or
//! depends on the state that was read, and a check starts again if that has changed.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::backend::{CollectionStart, CursorState, CursorUpdate};
use stratalog::ingest::{Cancellation, Error, Result};
use stratalog::{Error as LogError, LogOffset, StreamId};
use tokio::time;
use tonic::{Code, Status};
use tracing::{error, warn};

use crate::chroma::Collection;
use crate::error::{RpcError, RpcResult};
use crate::locks::CollectionLocks;
use crate::log_service::status;
use crate::markers::{self, CHROMA_CURSORS, COMPACTION_CURSOR, Markers, View};
use crate::state::State;
use crate::sysdb::Progress;
use crate::throttle::Throttle;
use crate::{purger, sysdb};

const MAX_ATTEMPTS: usize = 8;
/// A collection without pushes or queries for this long may have to be checked again.
const IDLE_TIME: Duration = Duration::from_hours(1);
/// The start of the reason for a refusal that only deleting the collection, or taking the position back, can end.
const MISSED: &str = "Chroma has missed";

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

    pub(crate) fn insert(&self, id: StreamId) {
        let mut checked = self.0.lock();
        // Pruning follows a check, so nothing is forgotten while the system database is down.
        if checked.len() == checked.capacity() {
            checked.retain(|_, used| used.elapsed() < IDLE_TIME);
        }
        checked.insert(id, Instant::now());
    }
}

/// The fences that this process has begun.
#[derive(Default)]
pub(crate) struct Fences {
    locks: CollectionLocks,
    /// The history and the version at which each unfinished fence began. Any later version completes it, so pushes
    /// that keep failing cannot keep raising the version, and thereby fail every compaction.
    unfinished: Mutex<HashMap<StreamId, (Option<String>, i32)>>,
    warnings: Throttle,
}

impl Fences {
    /// Returns the first version that was seen in the history of `view`, which is `current` unless a fence has begun.
    fn begin(&self, view: &View, current: i32) -> i32 {
        let mut unfinished = self.unfinished.lock();
        let earlier = unfinished.remove(&view.id).filter(|(history, _)| *history == view.history);
        unfinished.entry(view.id).or_insert(earlier.unwrap_or((view.history.clone(), current))).1
    }
}

/// Returns whether Chroma will read a push to the collection, without a call to [`prepare`].
pub(crate) fn is_prepared(state: &State, view: &View) -> bool {
    state.checked.touch(view.id)
        && view.is_fenced(&state.instance)
        && view.markers.is_owned()
        && view.markers.refusal().is_none()
        && view.lost().is_empty()
}

/// Checks a collection, and fences it unless that has been done in the history of `before`.
///
/// The collection must be read again afterwards, because the log may have gone back meanwhile.
pub(crate) async fn prepare(state: &Arc<State>, before: View) -> RpcResult<()> {
    let id = before.id;
    let (_, collection) = check(state, id).await?.ok_or_else(|| status::unregistered(id))?;
    let guard = time::timeout(sysdb::TIMEOUT, state.fences.locks.acquire(id, true)).await;
    let _guard = guard.map_err(|_| status::try_again("another push is waiting for chroma_sysdb"))?;
    let read = move |state: &State| Ok(View::read(&state.ingest, id)?);
    let is_needed = |view: &View| view.history == before.history && !view.is_fenced(&state.instance);
    if is_needed(&state.lookup(read).await?) {
        if collection.version <= state.fences.begin(&before, collection.version) {
            raise_version(state, id, collection).await?;
        }
        // The collection has a new end if a compaction has won the race.
        let view = state.lookup(read).await?;
        if is_needed(&view) {
            state.blocking(move |state| Ok(view.set_fenced(&state.ingest, &state.instance)?)).await?;
        }
    }
    state.fences.unfinished.lock().remove(&id);
    Ok(())
}

/// Makes the compactions fail that began at the version of `collection`, or before.
async fn raise_version(state: &Arc<State>, id: StreamId, collection: Collection) -> RpcResult<()> {
    let version = collection.version;
    let Err(error) = state.sysdb()?.raise_version(collection).await else { return Ok(()) };
    if error.code() == Code::FailedPrecondition {
        return Err(status::unregistered(id).into());
    }
    // A compaction that has won the race has raised the version too, but may have moved the position.
    if check(state, id).await?.is_some_and(|(_, newer)| newer.version > version) {
        return Ok(());
    }
    let message = format!("cannot fence collection {id} at chroma_sysdb: {}", sysdb::describe(&error));
    if let Some(suppressed) = state.fences.warnings.admit() {
        warn!(suppressed, "{message}. It rejects pushes until the system database can register a compaction");
    }
    Err(status::try_again(message).into())
}

/// Asks for the position of a collection, and makes the log agree with it.
///
/// Returns the answer, or `None` if the collection is not registered. Fails with `FAILED_PRECONDITION` if the
/// collection must refuse pushes.
pub(crate) async fn check(state: &Arc<State>, id: StreamId) -> RpcResult<Option<(Progress, Collection)>> {
    let sysdb = state.sysdb()?;
    for _ in 0..MAX_ATTEMPTS {
        // Chroma registers a compaction before it reports it. Without a restore, the answer is therefore neither
        // behind the state that precedes the question, nor ahead of the state that follows it.
        let read = move |state: &State| {
            Ok((state.ingest.admin().cursor_state(id, COMPACTION_CURSOR)?, View::read(&state.ingest, id)?))
        };
        let (cursor, before) = state.lookup(read).await?;
        let Some((progress, collection)) = sysdb.ask(&[id]).await?.remove(&id) else {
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
            Ok(true) => return Ok(Some((progress, collection))),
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
    if let Some(missed) = find_missed(state, &view, position) {
        return Err(refuse_missed(state, &view, missed, position)?);
    }
    if position >= view.offsets.end {
        return skip(state, &view, position).map(|()| false);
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
    view.markers.accept(ingest)?;
    state.checked.insert(id);
    Ok(true)
}

/// Continues a collection after `position`. Its records predate the restore, so Chroma has already compacted them.
/// They are saved in a fork nevertheless, in case the position is wrong.
fn skip(state: &State, view: &View, position: LogOffset) -> RpcResult<()> {
    let (ingest, id, last) = (&state.ingest, view.id, view.offsets.end.previous());
    let mut saved = String::new();
    if !view.offsets.is_empty() {
        let mut cursors = ingest.collection(id).cursors()?.into_iter();
        if let Some(cursor) =
            cursors.find(|cursor| cursor.log_offset < last && !CHROMA_CURSORS.contains(&&*cursor.name))
        {
            let reason = format!(
                "collection {id} ends before Chroma's position {position}, probably because of a restore. Pushes are \
                 refused because Chroma would never read them. Let the consumer of cursor {:?} catch up, or drop that \
                 cursor",
                cursor.name
            );
            return Err(refuse(state, view, reason));
        }
        // Another handle may append before the skip is complete, and its records need another fork.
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

/// Returns the offsets of the records that followed the fence, if `position` has passed them without reading them.
/// That happens if the system database is restored to a later state.
fn find_missed(state: &State, view: &View, position: LogOffset) -> Option<Range<LogOffset>> {
    let records = view.markers.fence()?.0.max(view.compacted().next())..view.offsets.end;
    // After a restart, only the refusal tells these records from those that predate a restore of the log.
    let is_missed = match view.markers.refusal() {
        Some(reason) if reason.starts_with(MISSED) => position >= records.start,
        _ => position >= records.end && view.is_fenced(&state.instance),
    };
    (is_missed && !records.is_empty()).then_some(records)
}

/// Refuses a collection with `missed` records. The remedy deletes it, so they are first saved in a fork that never
/// expires.
fn refuse_missed(
    state: &State,
    view: &View,
    missed: Range<LogOffset>,
    position: LogOffset,
) -> Result<RpcError> {
    let (id, offsets) = (view.id, format!("offsets {} to {}", missed.start, missed.end.previous()));
    let name = format!("{id} missed {offsets}");
    save(state, id, &name, missed.start)?;
    let remedy = if state.ingest.collection(&*name).log_offsets()? == missed {
        // A handle that bypasses the service can still append, and its records must not leave one more copy with every check.
        let earlier =
            view.markers.refusal().and_then(|reason| reason.strip_prefix(MISSED)?.split_once(" of "));
        if let Some(earlier) = earlier.map(|(offsets, _)| format!("{id} missed{offsets}"))
            && earlier != name
            && state.ingest.collection(&*earlier).log_offsets()?.start == missed.start
        {
            state.ingest.collection(&*earlier).delete()?;
        }
        format!(
            "They are saved in the collection {name:?}: run `stratalog delete --force` on the refused collection, \
             write the saved records to Chroma again, and then delete them"
        )
    } else {
        "Their saved copy has been removed, so make another with `stratalog fork` before deleting anything"
            .into()
    };
    let mut reason = format!(
        "{MISSED} {offsets} of collection {id}, because its position jumped to {position}, unless chroma_sysdb is \
         wrong. Pushes are refused. {remedy}"
    );
    // These may predate a restore of the log, in which case writing them again would undo later changes.
    let first = view.compacted().next();
    if first < missed.start {
        let (last, name) = (missed.start.previous(), format!("{id} unconfirmed before {}", missed.start));
        save(state, id, &name, first)?;
        reason += &format!(
            ". Check whether Chroma also lacks offsets {first} to {last}, with which {name:?} begins"
        );
    }
    Ok(refuse(state, view, reason))
}

/// Forks the records of a collection from offset `first` on, unless an earlier attempt has.
fn save(state: &State, id: StreamId, name: &str, first: LogOffset) -> Result<()> {
    match state.ingest.collection(id).fork(name, first) {
        Err(Error::Log(LogError::StreamExists { .. })) => Ok(()),
        result => result.map(drop),
    }
}

/// Makes every replica refuse the collection's pushes, until a check succeeds. Returns the error for them.
fn refuse(state: &State, view: &View, reason: String) -> RpcError {
    state.checked.remove(view.id);
    if view.markers.refusal() != Some(&reason) {
        error!("{reason}");
    }
    // The mark is needed even if the request that revealed the problem is cancelled.
    match Cancellation::default().scope(|| view.markers.refuse(&state.ingest, &reason)) {
        Ok(()) => Status::failed_precondition(reason).into(),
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
