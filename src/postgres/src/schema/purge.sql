-- Purges, and the deletion of purged rows.

-- Returns the cursor that limits a purge of a collection whose purge point is `purged`, if any does. If `only_cursor` is
-- set, the other cursors are ignored.
create function slowest_cursor(target uuid, purged bigint, only_cursor bytea)
returns table (cursor_name bytea, cursor_offset bigint) language sql stable as $$
    select * from (
        select name, log_offset from cursors where collection = target
        union all select cursor_name, purged from missing_cursors(target)
    ) holding
    where only_cursor is null or name = only_cursor order by log_offset, name limit 1
$$;

-- Locks the rows that become unneeded when the purge point moves from `purged` to `upto`, and returns their total size.
-- A row that is locked is already being deleted.
create function lock_purged_rows(target uuid, purged bigint, upto bigint, out row_ids tid[], out size bigint)
language plpgsql as $$
begin
    select array_agg(ctid), coalesce(sum(octet_length(records)), 0) into row_ids, size from (
        select ctid, records from batches
        where collection = target and first_offset between (select * from row_at(target, purged + 1)) and upto
            and first_offset + record_count - 1 <= upto
        for update skip locked
    ) unneeded;
end $$;

-- Purges each of the distinct and locked `targets` up to its entry in `offsets`, but not past its `slowest_cursor`.
-- Without either limit, nothing is purged. A null target stands for a collection that could not be locked.
--
-- A purge of up to `max_deleted` records also deletes their rows. Each outcome has the purge point, and the number of
-- newly purged records whose rows are left to `delete_purged_batches`.
create function purge_collections(
    targets uuid[], offsets bigint[], only_cursor bytea, max_deleted int, out results outcome[], out deleted_bytes bigint
) language plpgsql as $$
declare
    loaded record;
    state collections;
    record_count bigint;
    unneeded record;
    row_ids tid[];
    changed collections[];
begin
    deleted_bytes := 0;
    for loaded in
        select collections,
            least(requested, (select cursor_offset from slowest_cursor(target, purged_offset, only_cursor))) as upto
        from unnest(targets, offsets) with ordinality listed (target, requested, i)
            left join lateral (select collections, purged_offset from collections where id = target offset 0) own on true
        order by i
    loop
        state := loaded.collections;
        if state.id is null then
            results := results || make_outcome('locked');
            continue;
        end if;
        record_count := greatest(least(coalesce(loaded.upto, 0), state.next_offset - 1) - state.purged_offset, 0);
        if record_count between 1 and max_deleted then
            unneeded := lock_purged_rows(state.id, state.purged_offset, state.purged_offset + record_count);
            row_ids := row_ids || unneeded.row_ids;
            state.stored_bytes := state.stored_bytes - unneeded.size;
            deleted_bytes := deleted_bytes + unneeded.size;
        end if;
        if record_count > 0 then
            state.purged_offset := state.purged_offset + record_count;
            changed := changed || state;
        end if;
        results := results
            || make_outcome('done', state.purged_offset, case when record_count > max_deleted then record_count else 0 end);
    end loop;
    delete from batches where ctid = any(row_ids);
    perform store_collections(changed);
end $$;

-- Moves the purge point to `seq`, or to the slowest cursor if `seq` is null. Returns the purge point and
-- whether any cursor exists.
create function purge_collection(target uuid, seq bigint, out results outcome[], out blocking_cursor bytea)
language plpgsql set plan_cache_mode = force_generic_plan set enable_bitmapscan = off as $$
declare
    state collections := lock_collection(target);
    upto bigint := offset_at(target, seq);
    slowest record;
begin
    select * into slowest from slowest_cursor(target, state.purged_offset, null);
    if slowest.cursor_offset < upto then
        results := result('blocked_by_cursor', slowest.cursor_offset);
        blocking_cursor := slowest.cursor_name;
    else
        results := (purge_collections(array[target], array[upto], null, max_deleted => 0)).results;
        results := result('done', results[1].log_offset, (slowest.cursor_name is not null)::int);
    end if;
end $$;

-- Calls `purge_collections` for a retention policy. The outcome is 'locked' for each collection that was skipped.
create function purge_expired(
    targets uuid[], caller_id uuid, request bigint, offsets bigint[], only_cursor bytea, may_wait boolean
) returns outcome[] language plpgsql as $$
declare
    states collections[] := lock_collections(targets, may_wait);
    results outcome[] := load_results(caller_id, request);
begin
    if results is not null then
        return results;
    end if;
    if only_cursor is not null then
        -- A cursor that its consumer creates later would start after these records, and hide their loss.
        perform move_cursor(id, cursor_name, cursor_generation, purged_offset)
        from unnest(states), missing_cursors(id) where id is not null;
    end if;
    results := (purge_collections(array(select id from unnest(states)), offsets, only_cursor, max_deleted => 0)).results;
    return store_results(caller_id, request, results);
end $$;

-- Returns the time before which the unpurged records exceed `max_bytes`, or null if they do not. The function
-- is stable, so it reads a single snapshot.
create function size_cutoff(max_bytes bigint) returns bigint language plpgsql stable as $$
declare
    remaining bigint := (
        select sum(stored_bytes - (
            select coalesce(sum(prefix_bytes(records, record_count, purged_offset + 1 - first_offset)), 0)
            from batches where collection = id and first_offset <= purged_offset))
        from collections where has_records);
    -- An explicit cursor is planned to return its first rows quickly, which avoids sorting the table.
    oldest cursor for
        select log_micros, is_group,
            octet_length(records) - prefix_bytes(records, record_count, 1 - first_offset
                + (select purged_offset from collections where id = collection)) as size
        from batches order by log_micros;
    cutoff bigint;
begin
    for batch in oldest loop
        exit when coalesce(remaining, 0) <= max_bytes;
        continue when batch.size = 0;
        cutoff := batch.log_micros + (not batch.is_group)::int;
        remaining := remaining - batch.size;
    end loop;
    return cutoff;
end $$;

-- Deletes up to `max_rows` fully purged rows of `targets`. A concurrent call may delete some of the rows that this one
-- has found, and `deleted_bytes` then excludes them.
create function delete_purged_batches(targets uuid[], max_rows int, out found_rows bigint, out deleted_bytes bigint)
language plpgsql as $$
declare
    ids uuid[];
    sizes bigint[];
    purged_rows tid[] := array(
        select row_id from unnest(targets) target,
            lateral (select purged_offset from collections where id = target offset 0) own,
            lateral (
                select ctid as row_id from batches
                where collection = target and first_offset <= purged_offset
                    and first_offset + record_count - 1 <= purged_offset
                order by first_offset limit max_rows
            ) purged
        limit max_rows);
begin
    -- The calling statement's snapshot keeps vacuum from reusing the row IDs.
    with deleted as (
        delete from batches where ctid = any(purged_rows) returning collection, octet_length(records) as size
    )
    select array_agg(collection), array_agg(bytes), coalesce(sum(bytes), 0) into ids, sizes, deleted_bytes
    from (select collection, sum(size) as bytes from deleted group by collection) sums;
    -- The collections are locked last, so that appends do not wait for the deletion. A list keeps some of them locked
    -- while it waits for another, so it gives up soon.
    if cardinality(ids) > 1 then
        set local lock_timeout = '100ms';
    end if;
    perform from collections where id = any(ids) order by id for no key update;
    update collections set stored_bytes = stored_bytes - sizes[array_position(ids, id)] where id = any(ids);
    found_rows := cardinality(purged_rows);
end $$;
