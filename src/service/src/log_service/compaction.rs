//! Handlers for Chroma's compactor, which lists backlogs and reports its progress.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::Ordering;

use stratalog::ingest::Cancellation;
use stratalog::{Backlog, LogOffset, StreamId};
use tracing::{error, info};

use super::{check_database, parse_collection, status};
use crate::chroma::{
    CollectionInfo, GetAllCollectionInfoToCompactRequest, GetAllCollectionInfoToCompactResponse,
    PurgeDirtyForCollectionRequest, UpdateCollectionLogOffsetRequest,
};
use crate::error::{RpcResult, invalid_argument};
use crate::markers::{self, COMPACTION_CURSOR, FENCE_CURSOR, MAX_POSITION, Markers};
use crate::offers::Job;
use crate::purger;
use crate::state::{State, now_micros};

/// Records that a collection is compacted up to an offset. The position never moves backward.
///
/// A position past the end fences the collection. That is not an error, because the compactor reports such
/// positions in batches, and abandons a batch at the first error.
pub(super) fn update_offset(state: &State, request: &UpdateCollectionLogOffsetRequest) -> RpcResult<()> {
    let (id, position) = parse_position(request)?;
    let ingest = &state.ingest;
    // Chroma's request has no generation. Reading it first keeps a slow handler from undoing a rollback.
    let cursor = ingest.admin().cursor_state(id, COMPACTION_CURSOR)?;
    let range = ingest.collection(id).log_offsets()?;
    let markers = Markers::read(ingest, id)?;
    markers.cancel_deletion(ingest)?;
    if position >= range.end {
        // An empty collection can skip to Chroma's position, unless `advance` has yet to replay into it.
        let can_skip = range.is_empty() && (markers.fence().is_none() || range.end == LogOffset(1));
        if !can_skip || position > MAX_POSITION {
            return fence(state, id, position);
        }
        // The compactor reports to every replica, so this can fail harmlessly if another replica has already
        // skipped ahead. If a push arrived first instead, the collection must be fenced.
        if ingest.collection(id).continue_at(position.next()).is_err()
            && ingest.collection(id).log_offsets()?.start <= position
        {
            return fence(state, id, position);
        }
        markers.remove_fence(ingest)?;
        let last = range.end.previous();
        info!("collection {id} was empty at offset {last} and continues after Chroma's position {position}");
    }
    markers::release_rollbacks(ingest, id, position)?;
    // A new cursor cannot precede the purge point, so it would hide a gap after the position.
    if position.next() < range.start
        || position <= markers::compacted(ingest, id)?
            && ingest.collection(id).cursors()?.iter().any(|cursor| cursor.name == COMPACTION_CURSOR)
    {
        return Ok(());
    }
    let Some(seq_id) = ingest.collection(id).seq_id_at(position)? else { return fence(state, id, position) };
    markers::advance_cursor_from(ingest, id, COMPACTION_CURSOR, seq_id, cursor)?;
    markers.note_progress(ingest)?;
    Ok(purger::schedule(state, id)?)
}

pub(super) fn roll_back_offset(state: &State, request: &UpdateCollectionLogOffsetRequest) -> RpcResult<()> {
    let (id, position) = parse_position(request)?;
    let (ingest, collection) = (&state.ingest, state.ingest.collection(id));
    let Some(seq_id) = collection.seq_id_at(position)? else {
        fence(state, id, position)?;
        return Err(status::fenced(id, position).into());
    };
    let hold = || {
        markers::hold_rollback(ingest, id, position)
            .map(|()| state.possible_holds.fetch_add(1, Ordering::SeqCst))
    };
    // The records are protected first, in case the service stops right after a valid rollback.
    if ingest.admin().cursor_state(id, COMPACTION_CURSOR)?.cursor.is_some_and(|at| seq_id <= at.seq_id) {
        hold()?;
    }
    purger::cancel(ingest, id)?;
    collection.cursor(COMPACTION_CURSOR).rollback(seq_id)?;
    // A report may have arrived in between, and ended that protection.
    hold()?;
    Ok(purger::schedule(state, id)?)
}

fn parse_position(request: &UpdateCollectionLogOffsetRequest) -> RpcResult<(StreamId, LogOffset)> {
    let id = parse_collection(&request.collection_id)?;
    check_database(&request.database_name)?;
    let invalid =
        |_| invalid_argument(format!("log_offset: expected at least 0, found {}", request.log_offset));
    Ok((id, LogOffset(u64::try_from(request.log_offset).map_err(invalid)?)))
}

/// Blocks pushes to a collection that ends before Chroma's `position`.
fn fence(state: &State, id: StreamId, position: LogOffset) -> RpcResult<()> {
    if position > MAX_POSITION {
        return Err(invalid_argument(format!(
            "log_offset: expected at most {MAX_POSITION}, found {position}"
        )));
    }
    let ingest = &state.ingest;
    // The fence is needed even if the request that revealed the position is cancelled.
    if Cancellation::default().scope(|| Markers::read(ingest, id)?.set_fence(ingest, position))? {
        error!("{}", status::fenced(id, position).message());
    }
    state.possible_holds.fetch_add(1, Ordering::SeqCst);
    Ok(())
}

/// Fails if uncompacted records have been purged, because Chroma cannot skip them.
pub(super) fn check_readable(state: &State, id: StreamId, markers: &Markers) -> RpcResult<()> {
    // Asking a database would slow down every push.
    if markers.is_owned() && !state.ingest.admin().is_nonblocking() && !state.space.was_overrun(id) {
        return Ok(());
    }
    // The cursor is read second, so that one that has just advanced does not look overrun.
    let purged = state.ingest.collection(id).log_offsets()?.start.previous();
    match state.ingest.admin().cursor_state(id, COMPACTION_CURSOR)?.cursor {
        Some(cursor) if cursor.log_offset < purged => {
            Err(status::overrun(id, cursor.log_offset, purged).into())
        }
        // Deleting a collection removes its cursor and its markers, and leaves only its offsets.
        None if !markers.is_owned() && purged > LogOffset(0) => {
            Err(status::overrun(id, LogOffset(0), purged).into())
        }
        _ => Ok(()),
    }
}

/// Lists the collections whose backlog is large enough or old enough to compact. See [`crate::offers`].
pub(super) fn list_candidates(
    state: &State,
    request: &GetAllCollectionInfoToCompactRequest,
) -> RpcResult<GetAllCollectionInfoToCompactResponse> {
    let max_age_micros = state.config.limits.compact_after_seconds.saturating_mul(1_000_000);
    // Timestamps stay in the future after a clock that ran ahead has been corrected.
    let is_old = |backlog: &Backlog| now_micros().abs_diff(backlog.first_unix_micros) >= max_age_micros;
    let mut due = backlogs(state)?;
    let Holds { fenced, mut rolled_back } = Holds::read(state)?;
    due.retain(|backlog| {
        !fenced.contains(&backlog.stream)
            && (backlog.records >= request.min_compaction_size || is_old(backlog))
    });

    let mut offers = state.offers.lock();
    let (mut certain, mut doubtful) = (Vec::new(), Vec::new());
    for backlog in due {
        let job = Job {
            id: backlog.stream,
            // The compactor skips a collection whose first offset is past its own position.
            first_offset: rolled_back.remove(&backlog.stream).unwrap_or(backlog.first_log_offset),
            first_unix_micros: Some(backlog.first_unix_micros),
        };
        let is_only_replica = state.config.backend.is_none();
        if is_only_replica || offers.is_serving(&backlog) { certain.push(job) } else { doubtful.push(job) }
    }
    doubtful.extend(rolled_back.into_iter().map(|(id, first_offset)| Job {
        id,
        first_offset,
        first_unix_micros: None,
    }));
    let turns = offers.next_round(&certain, &doubtful);
    drop(offers);

    let mut jobs = certain;
    jobs.extend(
        turns.into_iter().filter(|(job, turn)| job.take_turn(&state.ingest, *turn)).map(|(job, _)| job),
    );
    jobs.sort_unstable_by_key(|job| job.id);
    let candidates = jobs.into_iter().map(|job| CollectionInfo {
        collection_id: job.id.to_string(),
        first_log_offset: job.first_offset.0 as i64,
        first_log_ts: job.first_unix_micros.unwrap_or(0).saturating_mul(1_000),
        topology_name: None,
    });
    Ok(GetAllCollectionInfoToCompactResponse { all_collection_info: candidates.collect() })
}

/// The collections whose compaction cursor may differ from Chroma's position.
#[derive(Default)]
struct Holds {
    /// Their jobs would find nothing to compact, and take the slots of other collections.
    fenced: HashSet<StreamId>,
    /// The first offset after each rollback that a possibly delayed report has undone.
    rolled_back: BTreeMap<StreamId, LogOffset>,
}

impl Holds {
    fn read(state: &State) -> RpcResult<Holds> {
        let (ingest, mut holds) = (&state.ingest, Holds::default());
        let possible = state.possible_holds.load(Ordering::SeqCst);
        if state.config.backend.is_none() && possible == 0 {
            return Ok(holds);
        }
        let mut cursors = ingest.status()?.cursors;
        cursors.retain(|cursor| cursor.name != COMPACTION_CURSOR && markers::is_chroma_cursor(&cursor.name));
        if cursors.is_empty() {
            // This fails if one was added during the scan.
            let _ = state.possible_holds.compare_exchange(possible, 0, Ordering::SeqCst, Ordering::SeqCst);
        }
        for cursor in cursors {
            let id = cursor.stream;
            if cursor.name == FENCE_CURSOR {
                holds.fenced.insert(id);
            } else {
                let last_read = markers::last_read(ingest, id)?;
                if last_read < markers::compacted(ingest, id)? {
                    holds.rolled_back.insert(id, last_read.next());
                }
            }
        }
        holds.rolled_back.retain(|id, _| !holds.fenced.contains(id));
        Ok(holds)
    }
}

/// Handles the compactor's report that collections no longer exist in Chroma.
pub(super) fn report_deleted(state: &State, request: &PurgeDirtyForCollectionRequest) -> RpcResult<()> {
    if request.topology_name.is_some() {
        return Err(invalid_argument("topology_name is not supported"));
    }
    let ids = request.collection_ids.iter().map(|id| parse_collection(id));
    let ids = ids.collect::<Result<HashSet<_>, _>>()?;
    state.offers.lock().retain_served(|id| !ids.contains(id));
    for id in ids {
        purger::report_deleted(state, id)?;
    }
    Ok(())
}

/// Returns the compaction backlogs of Chroma's collections, excluding deleted collections.
pub(crate) fn backlogs(state: &State) -> RpcResult<Vec<Backlog>> {
    let mut backlogs = state.ingest.backlogs(COMPACTION_CURSOR, 1)?;
    let ids: HashSet<_> = backlogs.iter().map(|backlog| backlog.stream).collect();
    state.offers.lock().retain_served(|id| ids.contains(id));
    let mut all_markers = HashMap::new();
    if state.ingest.admin().is_nonblocking() {
        for backlog in &backlogs {
            all_markers.insert(backlog.stream, Markers::read(&state.ingest, backlog.stream)?);
        }
    } else if !backlogs.is_empty() {
        all_markers = Markers::read_all(&state.ingest)?;
    }
    backlogs.retain(|&Backlog { stream: id, first_log_offset, records, .. }| {
        match all_markers.get(&id).filter(|markers| markers.is_known()) {
            Some(markers) => !purger::is_recently_deleted(markers, LogOffset(first_log_offset.0 + records)),
            // Another program has written the records, and Chroma has read them.
            None => state.offers.lock().has_served(id, first_log_offset),
        }
    });
    Ok(backlogs)
}
