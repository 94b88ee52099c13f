//! What goes on beside the calls: looks for records that others append, and removes what is gone.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use stratalog::{Result, StreamId};
use tokio::time;
use tokio_postgres::Row;
use uuid::Uuid;

use crate::backend::{Core, State};
use crate::database::Database;
use crate::query::Query;
use crate::read::{collection, uuid};
use crate::session::unexpected;

/// Between two looks for what others append, at least. What is appended through this handle is known at once.
const PAUSE: Duration = Duration::from_millis(50);
/// A look may take this part of the time, but for one that waited for a new leader.
const SHARE: u32 = 10;
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Between two rounds of removing.
const CLEAN: Duration = Duration::from_secs(600);

const GROWN: &str = "select next, purged, is_fork, id from collections where id = any($1)";
/// Collections that have rows without a record that is left: the program that purged them was stopped.
const UNCLEAN: &str = "select id from collections where purged > 0 and exists (
    select from batches where collection = id and first <= purged and first + count - 1 <= purged)";
/// Programs make a call again within minutes, and producers within 30 days: docs/distributed.md says so.
const FORGET: &str = "delete from calls
    where micros < micros_now() - case when collection is null then 86400000000 else 2592000000000 end";

/// Looks at the collections of one database that have subscriptions, for as long as the log is open.
pub(crate) async fn run(state: Weak<State>, place: usize) {
    let mut pause = PAUSE;
    loop {
        time::sleep(pause).await;
        let Some(state) = state.upgrade() else { return };
        let (begun, database) = (time::Instant::now(), &state.core.all()[place]);
        let wanted = || -> HashSet<_> {
            let subscribed = state.subscriptions.streams();
            subscribed.into_iter().chain(state.core.known.observers.wanted()).collect()
        };
        let is_here = |id: &StreamId| std::ptr::eq(state.core.of(*id), database);
        let ids: Vec<_> = wanted().into_iter().filter(is_here).collect();
        if !ids.is_empty() {
            // A failure is no matter: the next look finds what this one did not.
            let _ = look(&state.core, database, &ids).await;
        }
        state.core.known.forget(wanted);
        pause = (begun.elapsed() * SHARE).clamp(PAUSE, LONGEST_PAUSE);
    }
}

async fn look(core: &Core, database: &Database, ids: &[StreamId]) -> Result<()> {
    let query = Query::look(GROWN, vec![Box::new(ids.iter().copied().map(uuid).collect::<Vec<_>>())]);
    // What was known before, so that what is learned meanwhile is not taken for a loss.
    let before: HashMap<_, _> = ids.iter().map(|id| (*id, core.known.collection(*id))).collect();
    let answer = database.call(&query, core.deadline()).await?;
    let found = |row: &Row| {
        let id: Uuid = row.try_get(3).map_err(|_| unexpected("a collection"))?;
        Ok((StreamId::from_bytes(id.into_bytes()), collection(row)?))
    };
    let found = answer.rows.iter().map(found).collect::<Result<HashMap<_, _>>>()?;
    let mut grown = Vec::new();
    for (id, before) in before {
        // A restore can remove the collection's row altogether.
        let found = found.get(&id).copied().unwrap_or_default();
        if found.next < before.next {
            core.known.note_loss(id, found);
        } else if found != core.known.collection(id) {
            grown.push((id, found));
        }
    }
    let is_known = grown.is_empty() && database.is_proven(&answer);
    if !is_known && database.barrier(core.deadline()).await? == answer.timeline {
        grown.into_iter().for_each(|(id, found)| core.known.learn(id, found));
    }
    Ok(())
}

/// Removes what programs left that were stopped, now and then.
pub(crate) async fn clean(core: Weak<Core>) {
    loop {
        time::sleep(CLEAN).await;
        let Some(core) = core.upgrade() else { return };
        core.free_all().await;
    }
}

impl Core {
    /// Removes all rows whose records are purged, and the calls that nobody makes again.
    pub(crate) async fn free_all(self: &Arc<Self>) {
        for database in self.all() {
            // One that can't be reached has its turn with the next round.
            let _ = self.free_database(database).await;
        }
    }

    async fn free_database(&self, database: &Database) -> Result<()> {
        let found = database.call(&Query::look(UNCLEAN, Vec::new()), self.deadline()).await?;
        for row in &found.rows {
            let id: Uuid = row.try_get(0).map_err(|_| unexpected("a collection"))?;
            self.free(StreamId::from_bytes(id.into_bytes())).await?;
        }
        database.call(&Query::write(FORGET, Vec::new()), self.deadline()).await.map(drop)
    }
}
