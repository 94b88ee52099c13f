-- Reads of records, and of the state of collections.

-- Returns the size of the first `wanted` records in a row that holds `total` records.
create function prefix_bytes(records bytea, total int, wanted bigint)
returns int language plpgsql immutable as $$
declare
    size int := 0;
begin
    if wanted >= total then
        return octet_length(records);
    elsif wanted <= 0 then
        return 0;
    end if;
    -- Fetch the value from TOAST storage once instead of on every access.
    records := substr(records, 1);
    for i in 1 .. wanted loop
        exit when size + 8 > octet_length(records);
        size := least(octet_length(records), size + 8 + get_byte(records, size)
            + (get_byte(records, size + 1) << 8) + (get_byte(records, size + 2) << 16)
            + (get_byte(records, size + 3)::bigint << 24));
    end loop;
    return size;
end $$;

-- Returns the first log offset of the row in `batches` that should contain `log_offset`. It is a table so that the
-- planner can inline the function.
create function row_at(target uuid, log_offset bigint) returns table (row_offset bigint) language sql stable as $$
    select first_offset from batches
    where collection = target and first_offset <= log_offset order by first_offset desc limit 1
$$;

-- Finds up to 1,000 whole rows with the records from `start` to before `stop`, until they reach `max_bytes`. Returns the
-- `first_offset` of the first and the last row, the number of records in that range, and the size of the rows.
create function find_rows(target uuid, start bigint, stop bigint, max_bytes bigint)
returns table (first_row bigint, last_row bigint, record_count bigint, size bigint) language sql stable as $$
    select min(first_offset), max(first_offset), least(max(end_offset), stop) - start, max(total_bytes)
    from (
        select first_offset, first_offset + record_count as end_offset, octet_length(records) as row_bytes,
            sum(octet_length(records)) over (order by first_offset) as total_bytes
        from batches
        where collection = target and first_offset >= (select * from row_at(target, start)) and first_offset < stop
        order by first_offset limit 1000
    ) candidates where total_bytes - row_bytes < max_bytes
$$;

-- Finds a page of records for each of `targets`, until `records_left` or `bytes_left` is used up.
--
-- A page starts at its entry in `offsets` or, if that is null, after its entry in `seqs`. It consists of whole rows, and
-- ends after its limits or with its span.
create function find_pages(
    targets uuid[], offsets bigint[], seqs bigint[], max_records bigint[], max_bytes bigint[],
    records_left bigint, bytes_left bigint
) returns table (
    request int, state collections, newest spans, purged_seq bigint,
    -- The last SeqId in the history up to the requested one. If the two differ, there is no page.
    valid_seq bigint,
    start_offset bigint, start_seq bigint,
    -- The `first_offset` of the page's first and last rows, or null if it is empty.
    first_row bigint, last_row bigint
) language plpgsql stable rows 10 set plan_cache_mode = force_generic_plan set enable_bitmapscan = off as $$
declare
    loaded record;
    stop_offset bigint;
    page_records bigint;
    page_bytes bigint;
begin
    for loaded in
        select i, (select collections from collections where id = target), (select span from newest_span(target))
        from unnest(targets) with ordinality listed (target, i)
    loop
        request := loaded.i;
        state := loaded.collections;
        newest := loaded.span;
        purged_seq := seq_in(newest, state.purged_offset);
        valid_seq := previous_seq_in(state, newest, seqs[request]);
        start_offset := coalesce(offsets[request], known_offset_in(newest, valid_seq) + 1);
        start_seq := null;
        first_row := null;
        last_row := null;
        if max_records[request] > 0 and valid_seq = seqs[request]
            and start_offset > state.purged_offset and start_offset < state.next_offset
        then
            start_seq := seq_in(newest, start_offset);
            stop_offset := start_offset + least(max_records[request], records_left, state.next_offset - start_offset);
            if start_offset <= newest.base_offset then
                stop_offset := least(stop_offset,
                    (select min(base_offset) + 1 from spans where collection = state.id and base_offset >= start_offset));
            end if;
            select * into first_row, last_row, page_records, page_bytes
            from find_rows(state.id, start_offset, stop_offset, least(max_bytes[request], bytes_left));
            records_left := records_left - greatest(page_records, 0);
            bytes_left := bytes_left - coalesce(page_bytes, 0);
        end if;
        return next;
        exit when records_left <= 0 or bytes_left <= 0;
    end loop;
end $$;

-- Returns a row for each of `targets`, in order, with its log offsets, its cursor in `cursor_names` and its attributes.
create function peek_collections(targets uuid[], cursor_names bytea[]) returns table (
    start_offset bigint, end_offset bigint, cursor_offset bigint, history text, keys bytea[], contents bytea[]
) language plpgsql stable set plan_cache_mode = force_generic_plan set enable_bitmapscan = off as $$
begin
    return query
    select coalesce(purged_offset, 0) + 1, coalesce(next_offset, 1),
        (select log_offset from cursors where collection = target and cursors.name = cursor_name),
        (select current_history()), stored.*
    from unnest(targets, cursor_names) with ordinality listed (target, cursor_name, i)
        left join lateral (select * from collections where id = target offset 0) state on true,
        lateral (select array_agg(key), array_agg(value) from attributes where collection = target) stored
    order by i;
end $$;

-- Returns the collections that may have changed since an earlier call returned `old_snapshot` and `old_server`. The list
-- is null if the two snapshots cannot be compared.
--
-- A row has changed if its writer was still running in the old snapshot, or came later. A snapshot does not list
-- subtransactions, so those must not update `collections`.
create function changed_collections(
    old_snapshot pg_snapshot, old_server text, out snapshot pg_snapshot, out server text, out changed uuid[]
) language plpgsql stable set plan_cache_mode = force_generic_plan as $$
declare
    -- Rows have only the low 32 bits of a transaction ID, which `age` compares correctly across a wraparound. The ID
    -- in an old, frozen row can seem recent for a moment, which merely lists that row.
    oldest_age int := age(pg_snapshot_xmin(old_snapshot)::xid);
    newest_age int := age(pg_snapshot_xmax(old_snapshot)::xid);
    running xid[] := array(select pg_snapshot_xip(old_snapshot)::xid);
begin
    snapshot := pg_current_snapshot();
    -- A recovery from the crash of one process keeps the history, but can reuse the IDs of aborted transactions.
    server := concat_ws(' ', current_history(), pg_last_wal_replay_lsn());
    if server = old_server
        and pg_snapshot_xmax(snapshot)::text::numeric - pg_snapshot_xmin(old_snapshot)::text::numeric < 2 ^ 30
    then
        changed := array(
            select id from collections
            where age(xmin) between 0 and oldest_age and (age(xmin) <= newest_age or xmin = any(running)));
    end if;
end $$;
