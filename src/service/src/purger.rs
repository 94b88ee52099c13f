//! Gives space back: nobody asks a log server to purge.
//!
//! Query nodes read from the position of the version they know, which may be older than the newest compaction. So what
//! is compacted stays for a while.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::ingest::{self, Ingest};
use stratalog::{LogOffset, SeqId, StreamId};

use crate::log_service::COMPACTION;
use crate::markers::{Markers, Ownership};

/// After this time Chroma is asked again whether a collection is deleted: it is named to the compactor.
const ASK_AGAIN: Duration = Duration::from_secs(600);

/// Chroma says again that a collection is deleted, as long as it is.
const SAID_AGAIN: Duration = Duration::from_secs(6 * 3_600);

/// A collection was compacted up to here, and this long ago.
#[derive(Debug, Clone, Copy)]
struct Compacted {
    upto: SeqId,
    at: Instant,
    /// And further since.
    newer: Option<SeqId>,
}

/// Chroma does not know the collection, whose log ended here.
#[derive(Debug, Clone, Copy)]
struct Deleted {
    end: LogOffset,
    since: Instant,
    /// When it said so last.
    said: Instant,
}

#[derive(Debug)]
pub(crate) struct Purger {
    keep: Duration,
    keep_deleted: Option<Duration>,
    compacted: Mutex<HashMap<StreamId, Compacted>>,
    deleted: Mutex<HashMap<StreamId, Deleted>>,
}

impl Purger {
    /// Knows what is compacted already. For that, the time begins now.
    pub(crate) fn new(
        ingest: &dyn Ingest,
        keep: Duration,
        keep_deleted: Option<Duration>,
    ) -> ingest::Result<Self> {
        let at = Instant::now();
        let cursors = ingest.status()?.cursors.into_iter().filter(|cursor| cursor.name == COMPACTION);
        let known = cursors.map(|cursor| (cursor.stream, Compacted { upto: cursor.seq_id, at, newer: None }));
        Ok(Purger { keep, keep_deleted, compacted: Mutex::new(known.collect()), deleted: Mutex::default() })
    }

    /// The cursor of the compactor has moved. The earliest of its places that is not purged counts.
    pub(crate) fn advanced(&self, id: StreamId, upto: SeqId) {
        let new = Compacted { upto, at: Instant::now(), newer: None };
        self.compacted.lock().entry(id).and_modify(|known| known.newer = Some(upto)).or_insert(new);
    }

    /// The cursor is set back.
    pub(crate) fn set_back(&self, id: StreamId) {
        self.compacted.lock().remove(&id);
    }

    /// Chroma does not know the collection. It may not know it yet, so this has to be said again until `keep_deleted` is
    /// over. Then its records are dropped, if the collection is marked as Chroma's.
    pub(crate) fn deleted(&self, ingest: &dyn Ingest, id: StreamId) -> ingest::Result<()> {
        let range = ingest.log_offsets(id)?;
        // What has other cursors is read by others, though Chroma does not know it.
        let markers = Markers::read(ingest, id)?;
        if range.is_empty() || markers.has_other_consumers() {
            return Ok(());
        }
        let now = Instant::now();
        let mut deleted = self.deleted.lock();
        let known = deleted.entry(id).or_insert(Deleted { end: range.end, since: now, said: now });
        // Where others serve the same log, it may have been used through them meanwhile. Then Chroma was silent about it.
        if known.end != range.end || known.said.elapsed() > SAID_AGAIN {
            known.since = now;
        }
        (known.end, known.said) = (range.end, now);
        let is_due = markers.ownership() == Ownership::Chroma
            && markers.fence().is_none()
            && self.keep_deleted.is_some_and(|keep| known.since.elapsed() >= keep);
        if is_due {
            deleted.remove(&id);
        }
        drop(deleted);
        if is_due {
            self.set_back(id);
            markers.purge(ingest, range.end.previous())?;
            // Records that were pushed in the meantime stay, and are still Chroma's.
            if ingest.log_offsets(id)?.is_empty() {
                markers.release(ingest)?;
            }
        }
        Ok(())
    }

    /// Somebody reads or writes the collection: it is there.
    pub(crate) fn in_use(&self, id: StreamId) {
        self.deleted.lock().remove(&id);
    }

    /// Whether Chroma has just said that the collection is deleted.
    pub(crate) fn is_deleted(&self, id: StreamId) -> bool {
        self.deleted.lock().get(&id).is_some_and(|known| known.said.elapsed() < ASK_AGAIN)
    }

    /// Purges what was compacted long enough ago, and returns what went wrong.
    pub(crate) fn run(&self, ingest: &dyn Ingest) -> Vec<ingest::Error> {
        let known: Vec<_> = self.compacted.lock().keys().copied().collect();
        known.into_iter().filter_map(|id| self.purge_if_due(ingest, id).err()).collect()
    }

    /// Purges one collection of what every consumer has passed, if it was compacted long enough ago.
    pub(crate) fn purge_if_due(&self, ingest: &dyn Ingest, id: StreamId) -> ingest::Result<()> {
        let due = self.compacted.lock().get(&id).copied().filter(|known| known.at.elapsed() >= self.keep);
        let Some(due) = due else { return Ok(()) };
        if Markers::read(ingest, id)?.ownership() != Ownership::Chroma {
            self.set_back(id);
            return Ok(());
        }
        let least = ingest.cursors(id)?.iter().map(|cursor| cursor.seq_id).min();
        if let Some(least) = least {
            ingest.purge_upto(id, least.min(due.upto))?;
        }
        let is_held_up = least.is_some_and(|least| least < due.upto);
        let mut compacted = self.compacted.lock();
        let Some(known) = compacted.get_mut(&id) else { return Ok(()) };
        match known.newer.take() {
            Some(newer) => *known = Compacted { upto: newer, at: Instant::now(), newer: None },
            None if is_held_up => known.at = Instant::now(),
            None => drop(compacted.remove(&id)),
        }
        Ok(())
    }
}
