-- The saves of consumers. `save_cursors`, at the end of this file, advances and purges many collections in one
-- transaction.

-- Advances a cursor to `seq` unless `cursor_name` is null, and then purges if `purge` is set.
create type save_input as (target uuid, cursor_name bytea, expected bigint, seq bigint, purge boolean);

-- Takes the locks of `lock_cursor` for each save, and that of the collection for a purge. Returns whether each save has
-- all of its locks.
create function lock_saves(saves save_input[], may_wait boolean) returns boolean[] language plpgsql as $$
declare
    targets uuid[] := array(
        select target from unnest(saves)
        where purge or (select name from cursors where collection = target and name = cursor_name) is null);
    locked uuid[] := array(select id from unnest(lock_collections(targets, may_wait)) where id is not null);
begin
    if may_wait and cardinality(saves) = 1 then
        perform lock_cursor(saves[1].target, saves[1].cursor_name);
        return array[true];
    end if;
    return array(
        select case
            when purge and target <> all(locked) then false
            when (select true from cursors where collection = target and name = cursor_name for no key update skip locked)
                then true
            else target = any(locked) and (select name from cursors where collection = target and name = cursor_name) is null
        end
        from unnest(saves));
end $$;

-- Advances the cursors of the saves that have their locks. Returns the arguments of `report_list`, in which a success
-- has the purge point.
create function advance_cursors(saves save_input[], has_locks boolean[], out newest spans[], out results outcome[])
language plpgsql as $$
declare
    save record;
    state collections;
    stored cursors;
    item outcome;
    moved cursors[];
    unsettled uuid[];
begin
    for save in
        select *, (select collections from collections where id = target), (select span from newest_span(target)),
            (select cursors from cursors where collection = target and name = cursor_name)
        from unnest(saves) with ordinality
    loop
        state := save.collections;
        stored := save.cursors;
        if not has_locks[save.ordinality] then
            item := make_outcome('locked');
        elsif save.cursor_name is null then
            item := make_outcome('done', state.purged_offset);
        elsif previous_seq_in(state, save.span, save.seq) < save.seq then
            item := make_outcome('diverged', number => previous_seq_at(state.id, save.seq));
        else
            item := check_move(state, stored, save.expected, known_offset_in(save.span, save.seq), is_forward => true);
            if item.status = 'done' then
                moved := moved || row(state.id, save.cursor_name, item.log_offset, save.expected)::cursors;
                if stored.name is null and is_unsettled_by(state, save.cursor_name) then
                    unsettled := unsettled || state.id;
                end if;
                item := make_outcome(
                    case when stored.log_offset = item.log_offset then 'repeated'::status else 'done' end,
                    state.purged_offset);
            end if;
        end if;
        newest := newest || save.span;
        results := results || item;
    end loop;
    perform store_cursors(moved, unsettled);
end $$;

-- Applies saves of distinct cursors. A success has the fields that `purge_collections` returns, and its status is
-- 'repeated' if the cursor was in place already.
create function save_cursors(saves save_input[], may_wait boolean, out reported response, out deleted_bytes bigint)
language plpgsql set plan_cache_mode = force_generic_plan set enable_bitmapscan = off as $$
declare
    advanced record := advance_cursors(saves, lock_saves(saves, may_wait));
    results outcome[] := advanced.results;
    -- The indexes and the collections of the saves that go on to purge.
    purging int[];
    targets uuid[];
    purged record;
    point outcome;
    i int;
begin
    deleted_bytes := 0;
    select array_agg(ordinality), array_agg(distinct target) into purging, targets
    from unnest(saves, results) with ordinality where purge and status in ('done', 'repeated');
    if targets is not null then
        -- A few records are not worth another transaction, but producers must not wait for the deletion of many.
        purged := purge_collections(targets, null, null, max_deleted => 32);
        deleted_bytes := purged.deleted_bytes;
        foreach i in array purging loop
            point := purged.results[array_position(targets, saves[i].target)];
            results[i] := make_outcome(results[i].status, point.log_offset, point.number);
        end loop;
    end if;
    reported := report_list(advanced.newest, results);
end $$;
