//! When a store is filled from the base that a squash has set.

use super::extent::Extent;
use super::position::{Position, RecordId};
use super::rule::Standing;
use crate::ingest::handle::Ingest;
use crate::ingest::rows::whole::History;
use crate::{Error, Result};

/// Returns the position from which to fill a collection after erasing it, if the store has nothing that it can continue from.
///
/// The anchor is the last of the squash's records. Until the store has those, it lacks rows, so it must diverge if the log loses them.
pub(super) fn start_at_base(
    ingest: &Ingest,
    standing: &Standing,
    extent: &Extent,
) -> Result<Option<Position>> {
    let position = match *standing {
        Standing::Empty | Standing::Deleted(_) => None,
        Standing::Known(position) => {
            Some(position).filter(|position| position.anchor.offset > extent.last_deleted)
        }
        Standing::Lost(_) | Standing::Invalid(_) => return Ok(None),
    };
    // A position that has been moved back may be that of a store which has started at the base, and lacks the earlier rows.
    let can_continue =
        position.is_some_and(|position| position.is_complete() && position.complete >= extent.purged.offset);
    if can_continue || !extent.exists() {
        return Ok(None);
    }
    let Some(base) = extent.base(ingest)?.filter(|base| extent.needed_after(position) < base.offset) else {
        return Ok(None);
    };
    // The store may have the only copy of rows that it has kept, or whose records a repair has removed.
    if position.is_some() && !is_whole(ingest, extent)? {
        return Ok(None);
    }
    let anchor = RecordId { offset: base.end, seq_id: base.end_seq_id };
    Ok(Some(Position { complete: base.offset, anchor, deleted: extent.last_deleted }))
}

fn is_whole(ingest: &Ingest, extent: &Extent) -> Result<bool> {
    match History::of(&ingest.collection(extent.id())).and_then(|history| history.scan(|_| Ok(()))) {
        Ok(()) => Ok(true),
        Err(Error::Invalid(_) | Error::NotARecord(_)) => Ok(false),
        Err(error) => Err(error),
    }
}
