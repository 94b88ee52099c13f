-- Schema version 1. Positions are log offsets, which start at 1 and also serve as SeqIds.
-- Existing databases depend on the names of all tables, columns and functions, so these must not change.

-- A single row that identifies the log and this shard.
create table log (
    -- 0 until every shard of a new log has its tables.
    version int not null,
    -- The log's ID, which is the same on every shard.
    id uuid not null,
    -- This shard's name.
    name text not null,
    -- The names of all shards, sorted and separated by spaces.
    databases text not null,
    -- A random ID, used only during creation: `id` is the XOR of all shard IDs. Older logs lack this column.
    shard_id uuid not null
);

create table collections (
    id uuid primary key,
    -- The next log offset to assign.
    next bigint not null default 1,
    -- The last purged log offset.
    purged bigint not null default 0,
    -- The newest batch's timestamp, in microseconds since the Unix epoch. It never decreases.
    micros bigint not null default 0,
    -- Whether the collection has unpurged records.
    filled boolean not null default false,
    is_fork boolean not null default false
) with (fillfactor = 50);
create index collections_filled on collections (id) where filled;

-- Each row holds `count` consecutive records starting at log offset `first`, all with the timestamp `micros`.
-- payload.rs describes the encoding of `records`.
create table batches (
    collection uuid,
    first bigint,
    count int not null,
    micros bigint not null,
    records bytea not null,
    primary key (collection, first)
) with (autovacuum_vacuum_scale_factor = 0.05, toast.autovacuum_vacuum_scale_factor = 0.05);
alter table batches alter records set storage external;

create table cursors (
    collection uuid,
    name bytea,
    -- The log offset of the last record that the consumer has processed.
    applied bigint not null,
    primary key (collection, name)
) with (fillfactor = 50);

-- The latest request of each caller and the latest batch of each producer, used to deduplicate retries.
create table calls (
    -- A caller ID or producer ID.
    caller uuid primary key,
    -- The request number or producer sequence number.
    number bigint not null,
    results bigint[] not null,
    -- The time of the request, used to expire the row.
    micros bigint not null,
    -- The collection that a producer wrote to. Null for other callers.
    collection uuid
) with (fillfactor = 50);

-- The functions below share these parameters:
--   target       the collection ID
--   caller_id    the caller ID
--   request      the caller's request number
--   cursor_name  the cursor name
--
-- Most return one triple per operation, consisting of a status code and up to two values:
--   0  success (for an append: first log offset, record count)
--   1  offset mismatch (next log offset)
--   2  stale sequence number (the producer's latest)
--   3  not committed (newest log offset)
--   4  purged (purge point)
--   5  blocked by a cursor's position (that position)
--   6  cursor not found
--   7  collection not empty
--   8  the original batch was written to another collection
--   9  acknowledged records were lost (next log offset); produced by the query in append.rs

-- Locks and returns a collection's row, creating it if necessary.
--
-- Locking a row writes WAL, which makes the commit wait for a standby. A retry must therefore call this even
-- if it only returns stored results, because the first attempt may not have been replicated yet.
create function locked(target uuid) returns collections language plpgsql as $$
declare
    state collections;
begin
    select * into state from collections where id = target for no key update;
    if not found then
        insert into collections (id) values (target) on conflict do nothing;
        select * into state from collections where id = target for no key update;
    end if;
    return state;
end $$;

-- Returns the stored results of a request, or null if it has not been executed.
create function made(caller_id uuid, request bigint) returns bigint[] language plpgsql as $$
declare
    previous calls;
begin
    select * into previous from calls where caller = caller_id;
    if previous.number > request then
        raise 'request % was superseded by %', request, previous.number using errcode = 'serialization_failure';
    end if;
    return case when previous.number = request then previous.results end;
end $$;

-- Stores the results and timestamp of a request.
create function note(
    caller_id uuid, request bigint, new_results bigint[], request_micros bigint, target uuid default null
) returns void language plpgsql as $$
begin
    insert into calls values (caller_id, request, new_results, request_micros, target)
    on conflict (caller) do update
    set number = excluded.number, results = excluded.results, micros = excluded.micros,
        collection = excluded.collection
    where calls.number < excluded.number;
    if not found then
        raise 'request % was superseded', request using errcode = 'serialization_failure';
    end if;
end $$;

create function micros_now() returns bigint language sql as $$
    select (extract(epoch from clock_timestamp()) * 1000000)::bigint
$$;

-- Appends a group of batches, accepting or rejecting each one individually.
--
-- `records` is the concatenation of the batches. The next five arrays have one element per batch.
-- `required_offsets` holds its required first log offset, or null. `row_sizes` and `row_counts` split
-- `records` into rows, so that a small read does not have to fetch a large group.
create function append(
    target uuid, caller_id uuid, request bigint,
    records bytea, sizes int[], counts int[], producers uuid[], sequences bigint[], required_offsets bigint[],
    row_sizes int[], row_counts int[]
) returns bigint[] language plpgsql as $$
declare
    state collections := locked(target);
    results bigint[] := made(caller_id, request);
    batch_micros bigint := greatest(state.micros, micros_now());
    next_offset bigint := state.next;
    accepted int[] := '{}';
    previous calls;
begin
    if results is not null then
        return results;
    end if;
    results := '{}';
    for i in 1 .. cardinality(counts) loop
        if producers[i] is not null then
            select * into previous from calls where caller = producers[i];
            if previous.number = sequences[i] and previous.collection is distinct from target then
                results := results || array[8, 0, 0]::bigint[];
                continue;
            elsif previous.number = sequences[i] then
                results := results || previous.results;
                continue;
            elsif previous.number > sequences[i] then
                results := results || array[2, previous.number, 0];
                continue;
            end if;
        end if;
        if required_offsets[i] <> next_offset then
            results := results || array[1, next_offset, 0];
            continue;
        end if;
        if producers[i] is not null then
            perform note(producers[i], sequences[i], array[0, next_offset, counts[i]], batch_micros, target);
        end if;
        results := results || array[0, next_offset, counts[i]];
        accepted := accepted || i;
        next_offset := next_offset + counts[i];
    end loop;
    if cardinality(accepted) > 0 then
        if cardinality(accepted) < cardinality(counts) then
            -- Remove the rejected and duplicate batches, and store the rest as one row.
            select string_agg(
                substr(records, 1 + (select coalesce(sum(n), 0) from unnest(sizes[:i - 1]) n)::int, sizes[i]),
                '' order by i)
            into records from unnest(accepted) i;
            row_sizes := array[length(records)];
            row_counts := array[next_offset - state.next];
        end if;
        insert into batches
        select target, state.next + total_count - count, count, batch_micros,
            substr(records, (1 + total_size - size)::int, size)
        from (
            select size, count,
                sum(size) over (order by i) as total_size, sum(count) over (order by i) as total_count
            from unnest(row_sizes, row_counts) with ordinality chunk (size, count, i)
        ) chunks;
        update collections set next = next_offset, micros = batch_micros, filled = true where id = target;
    end if;
    if caller_id is not null then
        perform note(caller_id, request, results, batch_micros);
    end if;
    return results;
end $$;

-- Moves a cursor forward, creating it if necessary.
create function advance(target uuid, caller_id uuid, request bigint, cursor_name bytea, upto bigint)
returns bigint[] language plpgsql as $$
declare
    results bigint[] := made(caller_id, request);
    state collections;
    cursor_offset bigint;
begin
    if results is not null then
        perform locked(target);
        return results;
    end if;
    -- The fast path does not lock the collection, so it never blocks appends.
    update cursors set applied = upto
    where collection = target and name = cursor_name and applied <= upto
        and upto < (select next from collections where id = target);
    if found then
        results := array[0, upto, 0];
    else
        state := locked(target);
        -- Lock the cursor too, since a concurrent request may move it on the fast path.
        select applied into cursor_offset from cursors
        where collection = target and name = cursor_name for no key update;
        results := case
            when upto >= state.next then array[3, state.next - 1, 0]
            when cursor_offset > upto then array[5, cursor_offset, 0]
            when cursor_offset is null and upto < state.purged then array[4, state.purged, 0]
            else array[0, upto, 0]
        end;
        if results[1] = 0 then
            insert into cursors values (target, cursor_name, upto)
            on conflict (collection, name) do update set applied = upto;
        end if;
    end if;
    perform note(caller_id, request, results, micros_now());
    return results;
end $$;

-- Moves an existing cursor back.
create function roll_back(target uuid, caller_id uuid, request bigint, cursor_name bytea, upto bigint)
returns bigint[] language plpgsql as $$
declare
    state collections := locked(target);
    results bigint[] := made(caller_id, request);
    cursor_offset bigint;
begin
    if results is not null then
        return results;
    end if;
    select applied into cursor_offset from cursors where collection = target and name = cursor_name;
    results := case
        when cursor_offset is null then array[6, 0, 0]
        when upto > cursor_offset then array[5, cursor_offset, 0]
        when upto < state.purged then array[4, state.purged, 0]
        else array[0, upto, 0]
    end;
    if results[1] = 0 then
        update cursors set applied = upto where collection = target and name = cursor_name;
    end if;
    perform note(caller_id, request, results, micros_now());
    return results;
end $$;

-- Deletes a cursor. The first result value is 1 if it existed.
create function drop_cursor(target uuid, caller_id uuid, request bigint, cursor_name bytea)
returns bigint[] language plpgsql as $$
declare
    state collections := locked(target);
    results bigint[] := made(caller_id, request);
begin
    if results is null then
        delete from cursors where collection = target and name = cursor_name;
        results := array[0, case when found then 1 else 0 end, 0];
        perform note(caller_id, request, results, micros_now());
    end if;
    return results;
end $$;

-- Moves the purge point to `upto`, or to the slowest cursor if `upto` is null. `free` deletes the rows later.
-- Returns the purge point and whether any cursor exists. `held_by` names a cursor that blocks the purge.
create function purge(target uuid, upto bigint, out result bigint[], out held_by bytea) language plpgsql as $$
declare
    state collections := locked(target);
    slowest cursors;
begin
    select * into slowest from cursors where collection = target order by applied, name limit 1;
    upto := coalesce(upto, slowest.applied, state.purged);
    if upto >= state.next then
        result := array[3, state.next - 1, 0];
    elsif slowest.applied < upto then
        result := array[5, slowest.applied, 0];
        held_by := slowest.name;
    else
        upto := greatest(upto, state.purged);
        update collections set purged = upto, filled = upto < next - 1 where id = target;
        result := array[0, upto, (slowest.name is not null)::int];
    end if;
end $$;

-- Deletes up to `max_rows` fully purged rows, and returns the number deleted.
create function free(target uuid, max_rows int) returns bigint language sql as $$
    with deleted as (
        delete from batches where collection = target and first in (
            select first from batches
            where collection = target
                and first <= (select purged from collections where id = target)
                and first + count - 1 <= (select purged from collections where id = target)
            order by first limit max_rows
        ) returning 1
    )
    select count(*) from deleted
$$;

-- Purges all records and deletes all cursors of a collection, or of every collection if `target` is null.
create function delete_all(target uuid, caller_id uuid, request bigint) returns bigint[] language plpgsql as $$
declare
    results bigint[];
begin
    perform 1 from collections where target is null or id = target order by id for no key update;
    results := made(caller_id, request);
    if results is null then
        delete from cursors where target is null or collection = target;
        update collections set purged = next - 1, filled = false
        where (target is null or id = target) and purged < next - 1;
        results := array[0, 0, 0];
        perform note(caller_id, request, results, micros_now());
    end if;
    return results;
end $$;

-- Copies the cursors of `source`, and its records from log offset `start`, to `target`. The copy is a single
-- statement, so it sees a consistent snapshot without blocking appends to the source.
create function fork(source uuid, target uuid, caller_id uuid, request bigint, start bigint)
returns bigint[] language plpgsql as $$
declare
    state collections := locked(target);
    results bigint[] := made(caller_id, request);
    source_next bigint;
begin
    if results is not null then
        return results;
    end if;
    select next into source_next from collections where id = source;
    if state.next > 1 or exists (select from cursors where collection = target) then
        results := array[7, 0, 0];
    elsif start > coalesce(source_next, 1) then
        results := array[1, coalesce(source_next, 1), 0];
    elsif source_next is null then
        results := array[0, 0, 0];
    else
        with forked as (
            update collections
            set next = origin.next, purged = greatest(origin.purged, start - 1), micros = origin.micros,
                filled = greatest(origin.purged, start - 1) < origin.next - 1, is_fork = true
            from collections origin where collections.id = target and origin.id = source
            returning collections.next, collections.purged
        ), copied_batches as (
            insert into batches
            select target, first, count, batches.micros, records from batches, forked
            where collection = source and first + count - 1 > forked.purged
                and first >= coalesce(
                    (select max(first) from batches where collection = source and first <= forked.purged + 1),
                    1)
        ), copied_cursors as (
            insert into cursors
            select target, name, greatest(applied, forked.purged)
            from cursors, forked where collection = source
        )
        select array[0, next - 1, 0] into results from forked;
    end if;
    perform note(caller_id, request, results, micros_now());
    return results;
end $$;

-- Sets the next log offset of an empty collection to `start`.
create function continue_at(target uuid, start bigint) returns bigint[] language plpgsql as $$
declare
    state collections := locked(target);
begin
    if start < state.next then
        return array[1, state.next, 0];
    elsif start > state.next and state.purged < state.next - 1 then
        return array[7, 0, 0];
    end if;
    if start > state.next then
        update collections set next = start, purged = start - 1 where id = target;
        update cursors set applied = start - 1 where collection = target;
    end if;
    return array[0, start, 0];
end $$;
