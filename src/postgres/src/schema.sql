-- Version 1. Numbers are log_offsets, from 1. The SeqId of a record is its log_offset.

create table log (
    -- 0 until every shard of a new log has its tables.
    version int not null,
    -- The same in all databases of a log.
    id uuid not null,
    -- Of this database, and of all that the log is spread over, with a blank between them.
    name text not null,
    databases text not null,
    -- Random. The log's id is the XOR of its shards' ids. Used only during creation; older logs lack this column.
    shard_id uuid not null
);

create table collections (
    id uuid primary key,
    -- Is given out next.
    next bigint not null default 1,
    -- Every record up to here is gone.
    purged bigint not null default 0,
    -- When the newest batch was written. Times never decrease.
    micros bigint not null default 0,
    -- Has records that are not purged.
    filled boolean not null default false,
    is_fork boolean not null default false
) with (fillfactor = 50);
create index collections_filled on collections (id) where filled;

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
    -- The last record that is applied.
    applied bigint not null,
    primary key (collection, name)
) with (fillfactor = 50);

-- The last batch of each producer, and the last of each program's own calls: what is made again gets the same results.
create table calls (
    caller uuid primary key,
    number bigint not null,
    results bigint[] not null,
    micros bigint not null,
    -- Of a producer's batch.
    collection uuid
) with (fillfactor = 50);

-- Results are groups of three: what happened, and two numbers that belong to it.
--   0 done: the first number, the count    1 another number is due: that one
--   2 the caller has made later calls: the last    3 not there yet: the newest
--   4 purged: up to there    5 the cursor is elsewhere: there    6 no such cursor    7 exists already
--   8 the producer's batch went to another collection

-- Locks a collection until the transaction ends, and makes it if it is new. What may only find something begins with this:
-- so it has something to commit, and the commit waits for the standbys, also where it only finds what was written before.
create function locked(target uuid) returns collections language plpgsql as $$
declare
    held collections;
begin
    select * into held from collections where id = target for no key update;
    if not found then
        insert into collections (id) values (target) on conflict do nothing;
        select * into held from collections where id = target for no key update;
    end if;
    return held;
end $$;

-- The results of a call that was made before. Null if it was not.
create function made(given uuid, this bigint) returns bigint[] language plpgsql as $$
declare
    last calls;
begin
    select * into last from calls where caller = given;
    if last.number > this then
        raise 'call % came after call %', this, last.number using errcode = 'serialization_failure';
    end if;
    return case when last.number = this then last.results end;
end $$;

create function note(given uuid, this bigint, found_out bigint[], at bigint, target uuid default null) returns void
language plpgsql as $$
begin
    insert into calls values (given, this, found_out, at, target)
    on conflict (caller) do update
    set number = excluded.number, results = excluded.results, micros = excluded.micros, collection = excluded.collection
    where calls.number < excluded.number;
    if not found then
        raise 'call % came after a later one', this using errcode = 'serialization_failure';
    end if;
end $$;

create function micros_now() returns bigint language sql as $$
    select (extract(epoch from clock_timestamp()) * 1000000)::bigint
$$;

-- Appends batches, each under its own condition. `records` has them one after the other, `sizes` and `counts` their bytes
-- and records. `due` has the number that a batch must get, or null. `row_sizes` and `row_counts` say how they are cut into
-- rows: one that is read for a part of it must not be long.
create function append(
    target uuid, given uuid, this bigint,
    records bytea, sizes int[], counts int[], producers uuid[], sequences bigint[], due bigint[],
    row_sizes int[], row_counts int[]
) returns bigint[] language plpgsql as $$
declare
    held collections := locked(target);
    results bigint[] := made(given, this);
    at bigint := greatest(held.micros, micros_now());
    next_one bigint := held.next;
    taken int[] := '{}';
    last calls;
begin
    if results is not null then
        return results;
    end if;
    results := '{}';
    for k in 1 .. cardinality(counts) loop
        if producers[k] is not null then
            select * into last from calls where caller = producers[k];
            if last.number = sequences[k] and last.collection is distinct from target then
                results := results || array[8, 0, 0]::bigint[];
                continue;
            elsif last.number = sequences[k] then
                results := results || last.results;
                continue;
            elsif last.number > sequences[k] then
                results := results || array[2, last.number, 0];
                continue;
            end if;
        end if;
        if due[k] <> next_one then
            results := results || array[1, next_one, 0];
            continue;
        end if;
        if producers[k] is not null then
            perform note(producers[k], sequences[k], array[0, next_one, counts[k]], at, target);
        end if;
        results := results || array[0, next_one, counts[k]];
        taken := taken || k;
        next_one := next_one + counts[k];
    end loop;
    if cardinality(taken) > 0 then
        if cardinality(taken) < cardinality(counts) then
            select string_agg(substr(records, 1 + (select coalesce(sum(size), 0) from unnest(sizes[:k - 1]) size)::int, sizes[k]), '' order by k)
            into records from unnest(taken) k;
            row_sizes := array[length(records)];
            row_counts := array[next_one - held.next];
        end if;
        insert into batches
        select target, held.next + counted - count, count, at, substr(records, (1 + measured - size)::int, size)
        from (
            select size, count, sum(size) over (order by k) as measured, sum(count) over (order by k) as counted
            from unnest(row_sizes, row_counts) with ordinality cut (size, count, k)
        ) cuts;
        update collections set next = next_one, micros = at, filled = true where id = target;
    end if;
    if given is not null then
        perform note(given, this, results, at);
    end if;
    return results;
end $$;

-- Moves a cursor forward, and makes it if it is new.
create function advance(target uuid, given uuid, this bigint, named bytea, upto bigint) returns bigint[]
language plpgsql as $$
declare
    results bigint[] := made(given, this);
    held collections;
    stands bigint;
begin
    if results is not null then
        perform locked(target);
        return results;
    end if;
    -- The usual case holds up no append.
    update cursors set applied = upto
    where collection = target and name = named and applied <= upto
        and upto < (select next from collections where id = target);
    if found then
        results := array[0, upto, 0];
    else
        held := locked(target);
        -- Locked as well: the usual case of another call may move it at the same time.
        select applied into stands from cursors where collection = target and name = named for no key update;
        results := case
            when upto >= held.next then array[3, held.next - 1, 0]
            when stands > upto then array[5, stands, 0]
            when stands is null and upto < held.purged then array[4, held.purged, 0]
            else array[0, upto, 0]
        end;
        if results[1] = 0 then
            insert into cursors values (target, named, upto) on conflict (collection, name) do update set applied = upto;
        end if;
    end if;
    perform note(given, this, results, micros_now());
    return results;
end $$;

create function roll_back(target uuid, given uuid, this bigint, named bytea, upto bigint) returns bigint[] language plpgsql as $$
declare
    held collections := locked(target);
    results bigint[] := made(given, this);
    stands bigint;
begin
    if results is not null then
        return results;
    end if;
    select applied into stands from cursors where collection = target and name = named;
    results := case
        when stands is null then array[6, 0, 0]
        when upto > stands then array[5, stands, 0]
        when upto < held.purged then array[4, held.purged, 0]
        else array[0, upto, 0]
    end;
    if results[1] = 0 then
        update cursors set applied = upto where collection = target and name = named;
    end if;
    perform note(given, this, results, micros_now());
    return results;
end $$;

create function drop_cursor(target uuid, given uuid, this bigint, named bytea) returns bigint[] language plpgsql as $$
declare
    held collections := locked(target);
    results bigint[] := made(given, this);
begin
    if results is null then
        delete from cursors where collection = target and name = named;
        results := array[0, case when found then 1 else 0 end, 0];
        perform note(given, this, results, micros_now());
    end if;
    return results;
end $$;

-- Purges up to a number; without one, what every cursor has passed. Rows are removed later, by `free`. `held_by` is the
-- cursor that is in the way.
create function purge(target uuid, upto bigint, out result bigint[], out held_by bytea) language plpgsql as $$
declare
    held collections := locked(target);
    least cursors;
begin
    select * into least from cursors where collection = target order by applied, name limit 1;
    upto := coalesce(upto, least.applied, held.purged);
    if upto >= held.next then
        result := array[3, held.next - 1, 0];
    elsif least.applied < upto then
        result := array[5, least.applied, 0];
        held_by := least.name;
    else
        upto := greatest(upto, held.purged);
        update collections set purged = upto, filled = upto < next - 1 where id = target;
        result := array[0, upto, (least.name is not null)::int];
    end if;
end $$;

-- Removes rows whose records are all purged, some at a time. Returns how many.
create function free(target uuid, most int) returns bigint language sql as $$
    with gone as (
        delete from batches where collection = target and first in (
            select first from batches
            where collection = target
                and first <= (select purged from collections where id = target)
                and first + count - 1 <= (select purged from collections where id = target)
            order by first limit most
        ) returning 1
    )
    select count(*) from gone
$$;

-- Purges all of a collection, and drops its cursors. Without a collection: of all.
create function delete_all(target uuid, given uuid, this bigint) returns bigint[] language plpgsql as $$
declare
    results bigint[];
begin
    perform 1 from collections where target is null or id = target order by id for no key update;
    results := made(given, this);
    if results is null then
        delete from cursors where target is null or collection = target;
        update collections set purged = next - 1, filled = false
        where (target is null or id = target) and purged < next - 1;
        results := array[0, 0, 0];
        perform note(given, this, results, micros_now());
    end if;
    return results;
end $$;

-- Begins `target` with the records of `source` from a number on, and its cursors. One statement copies: it sees the source
-- as it is at one moment, and holds up no append to it.
create function fork(source uuid, target uuid, given uuid, this bigint, start bigint) returns bigint[] language plpgsql as $$
declare
    held collections := locked(target);
    results bigint[] := made(given, this);
    due bigint;
begin
    if results is not null then
        return results;
    end if;
    select next into due from collections where id = source;
    if held.next > 1 or exists (select from cursors where collection = target) then
        results := array[7, 0, 0];
    elsif start > coalesce(due, 1) then
        results := array[1, coalesce(due, 1), 0];
    elsif due is null then
        results := array[0, 0, 0];
    else
        with begun as (
            update collections
            set next = origin.next, purged = greatest(origin.purged, start - 1), micros = origin.micros,
                filled = greatest(origin.purged, start - 1) < origin.next - 1, is_fork = true
            from collections origin where collections.id = target and origin.id = source
            returning collections.next, collections.purged
        ), copied as (
            insert into batches
            select target, first, count, batches.micros, records from batches, begun
            where collection = source and first + count - 1 > begun.purged
                and first >= coalesce((select max(first) from batches where collection = source and first <= begun.purged + 1), 1)
        ), applied as (
            insert into cursors
            select target, name, greatest(applied, begun.purged) from cursors, begun where collection = source
        )
        select array[0, next - 1, 0] into results from begun;
    end if;
    perform note(given, this, results, micros_now());
    return results;
end $$;

-- Lets the numbers of a collection without records go on at `start`.
create function continue_at(target uuid, start bigint) returns bigint[] language plpgsql as $$
declare
    held collections := locked(target);
begin
    if start < held.next then
        return array[1, held.next, 0];
    elsif start > held.next and held.purged < held.next - 1 then
        return array[7, 0, 0];
    end if;
    if start > held.next then
        update collections set next = start, purged = start - 1 where id = target;
        update cursors set applied = start - 1 where collection = target;
    end if;
    return array[0, start, 0];
end $$;
