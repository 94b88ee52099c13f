//! Forks a collection.
//!
//! The schema's function copies the cursors where they are. A second statement moves them to the fork's first record in the same
//! transaction, and copies the bases of squashes, so that an existing log needs no upgrade.

use std::time::Duration;

use stratalog::internal::{BASE_PREFIX, CHROMA_RETENTION_CURSOR};
use stratalog::{LogOffset, StreamId};
use uuid::Uuid;

use crate::delete::chroma_cursors;
use crate::query::{Query, params, to_bigint, uuid};

/// Extra time allowed for copying the records.
const FORK_TIMEOUT: Duration = Duration::from_secs(600);

const FORK: &str = "select fork_collection($1, $2, $3, $4, $5) is null";

/// Moves the cursors of collection $1 back to its purge point, gives it the attributes of $6 that start with $7, and reports the result of
/// request $3 of caller $2.
///
/// It changes only a collection that this transaction has written, so a retry or a refused fork changes nothing. $4 lists Chroma's
/// cursors, and $5 is the one that identifies its collections.
const COMPLETE: &str = "
    with bases as (
        insert into attributes
        select id, key, value from attributes, collections
        where collection = $6 and substr(key, 1, length($7)) = $7
            and id = $1 and collections.xmin = pg_current_xact_id()::xid and next_offset > 1
        on conflict do nothing
    )
    select forked.* from report(null, load_results($2, $3)) forked, store_cursors(array(
        select row(id, own.name, purged_offset, own.generation)::cursors
        from collections join cursors own on own.collection = id
        where id = $1 and own.xmin = pg_current_xact_id()::xid and own.log_offset > purged_offset
            and not (own.name = any($4) and exists (select from cursors where collection = $1 and name = $5))
    ), null)";

/// Returns the query that creates `target` from the records of `source` starting at `from`, as request `number` of `caller`.
pub(crate) fn query(source: StreamId, target: StreamId, from: LogOffset, caller: Uuid, number: i64) -> Query {
    let fork = params![uuid(source), uuid(target), caller, number, to_bigint(from.0.max(1))];
    let (retention, prefix) = (Vec::from(CHROMA_RETENTION_CURSOR), Vec::from(BASE_PREFIX));
    let complete = params![uuid(target), caller, number, chroma_cursors(), retention, uuid(source), prefix];
    let before = Some(Box::new(Query::maintenance(FORK, fork)));
    // The first statement checks the schema's version, which would make this one a subquery, where it could not insert.
    Query { before, overtime: FORK_TIMEOUT, ..Query::write(COMPLETE, complete).unversioned() }
}
