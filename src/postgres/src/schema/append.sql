-- Group commit. `append_batches`, at the end of this file, appends to many collections in one transaction.
--
-- A request has one payload, which holds the encoded records of all its batches. A *part* of the request consists of
-- the batches of one collection.

-- Consecutive records in the payload. `start` counts bytes from 1.
create type payload_slice as (start int, size int, record_count int);

-- One batch of an append.
create type batch_input as (
    start int,
    size int,
    record_count int,
    -- If set, the batch is skipped if it equals the newest records and none of them predates this time.
    repeat_since bigint,
    -- These two are null unless the batch has a producer, and the next two count only then.
    producer uuid,
    sequence bigint,
    checksum bigint,
    input_position bigint,
    -- The log offset at which the batch must start, if any.
    required_offset bigint
);

-- One part of an append.
create type part_input as (
    id uuid,
    -- The name to store if the collection has none, in hexadecimal.
    hex_name text,
    -- The part's ranges in the request's `inputs` and `slices`.
    first_batch int,
    last_batch int,
    first_slice int,
    last_slice int
);

-- A row of `batches` whose records are still in the payload.
create type new_row as (
    collection uuid, first_offset bigint, unix_micros bigint, log_micros bigint, records payload_slice, is_group boolean
);

-- What has been decided for the batches of one part.
create type decision as (
    results outcome[],
    accepted payload_slice[],
    -- The number and the total size of the accepted records.
    record_count int,
    size int,
    -- The arguments of `store_requests` for the producers of the accepted batches.
    producers requests[],
    first_sequences bigint[]
);

-- Returns whether `batch` equals all records from log offset `start` on. These are the stored records, which
-- must be unpurged and written at `since` or later, followed by the `pending` ones.
create function ends_with(
    state collections, pending bytea, pending_count int, batch bytea, start bigint, since bigint
) returns boolean language plpgsql as $$
begin
    if start >= state.next_offset then
        return batch = substr(pending, 1 + prefix_bytes(pending, pending_count, start - state.next_offset));
    end if;
    return start > state.purged_offset and batch = (
        select string_agg(
            substr(records, 1 + prefix_bytes(records, record_count, start - first_offset)), ''
            order by first_offset)
        from batches
        where collection = state.id and unix_micros >= since and first_offset >= (
            select max(first_offset) from batches where collection = state.id and first_offset <= start)
    ) || pending;
end $$;

-- Returns whether a batch equals a collection's newest records. Those end with the `accepted` batches, which are not
-- stored yet.
create function repeats_newest(state collections, accepted payload_slice[], input batch_input, payload bytea)
returns boolean language plpgsql as $$
declare
    batch bytea := substr(payload, input.start, input.size);
    previous payload_slice := accepted[cardinality(accepted)];
    overlap int := least(input.size, previous.size);
    suffix bytea := substr(payload, previous.start + previous.size - overlap, overlap);
    pending bytea;
    pending_count int;
begin
    -- Comparing with the end of the previous batch alone rules out nearly all new batches.
    if suffix is null then
        select substr(records, greatest(1, 1 + octet_length(records) - input.size)) into suffix
        from batches where collection = state.id order by first_offset desc limit 1;
    end if;
    if suffix is null or suffix <> substr(batch, 1 + input.size - length(suffix)) then
        return false;
    end if;
    select coalesce(string_agg(substr(payload, start, size), '' order by start), ''), coalesce(sum(record_count), 0)
    into pending, pending_count from unnest(accepted);
    return ends_with(
        state, pending, pending_count, batch, state.next_offset + pending_count - input.record_count, input.repeat_since);
end $$;

-- Returns the outcome of a producer's batch that does not follow its `previous` one.
create function unexpected_sequence(state collections, input batch_input, previous requests)
returns outcome language plpgsql stable as $$
declare
    original outcome := (previous.results::outcome[])[1];
begin
    if previous.number is distinct from input.sequence then
        return make_outcome('out_of_sequence', number => coalesce(previous.number, 0));
    elsif (previous.collection, previous.checksum) is distinct from (state.id, input.checksum)
        or original.log_offset <= state.deleted_offset
    then
        return make_outcome('sequence_reused');
    end if;
    return make_outcome('repeated', original.log_offset, original.number);
end $$;

-- Returns the outcome of a batch that would follow the `accepted` ones, at `end_offset`. `state` is null if the
-- collection could not be locked, and `previous` is the latest batch of the same producer.
create function decide_batch(
    state collections, accepted payload_slice[], end_offset bigint, input batch_input, previous requests, payload bytea
) returns outcome language plpgsql as $$
begin
    if state.id is null then
        return make_outcome('locked');
    elsif input.sequence <> coalesce(previous.number, 0) + 1 then
        return unexpected_sequence(state, input, previous);
    elsif input.required_offset <> end_offset then
        return make_outcome('offset_mismatch', end_offset);
    elsif input.repeat_since is not null and repeats_newest(state, accepted, input, payload) then
        return make_outcome('repeated', end_offset - input.record_count, input.record_count);
    end if;
    return make_outcome('done', end_offset, input.record_count);
end $$;

-- Accepts or rejects each batch of a part, without writing anything. `latest` has the stored row of each input's
-- producer.
create function decide_part(
    state collections, part part_input, inputs batch_input[], latest requests[], payload bytea, log_micros bigint
) returns decision language plpgsql as $$
declare
    input batch_input;
    item outcome;
    results outcome[];
    accepted payload_slice[];
    end_offset bigint := state.next_offset;
    size int := 0;
    -- These have an entry for each producer that has an accepted batch.
    producer_ids uuid[];
    producers requests[];
    first_sequences bigint[];
begin
    for i in part.first_batch .. part.last_batch loop
        input := inputs[i];
        item := decide_batch(state, accepted, end_offset, input,
            coalesce(producers[array_position(producer_ids, input.producer)], latest[i]), payload);
        results := results || item;
        continue when item.status <> 'done';
        accepted := accepted || row(input.start, input.size, input.record_count)::payload_slice;
        end_offset := end_offset + input.record_count;
        size := size + input.size;
        if input.producer is not null then
            if array_position(producer_ids, input.producer) is null then
                producer_ids := producer_ids || input.producer;
                first_sequences := first_sequences || input.sequence;
            end if;
            producers[array_position(producer_ids, input.producer)] := row(input.producer, input.sequence,
                array[item]::text, log_micros, state.id, input.checksum, input.input_position)::requests;
        end if;
    end loop;
    return row(results, accepted, end_offset - state.next_offset, size, producers, first_sequences)::decision;
end $$;

-- Returns the state of a collection after the accepted batches of a part, which continue the span `newest`.
create function appended_state(state collections, newest spans, part part_input, decided decision, log_micros bigint)
returns collections language plpgsql as $$
begin
    state.next_offset := state.next_offset + decided.record_count;
    state.newest_seq := newest.base_seq + (state.next_offset - 1 - newest.base_offset);
    state.newest_unix_micros := greatest(state.newest_unix_micros + 1, current_unix_micros());
    state.newest_log_micros := log_micros;
    state.stored_bytes := state.stored_bytes + decided.size;
    state.name := coalesce(state.name, decode(part.hex_name, 'hex'));
    state.settled_cursor := '';
    return state;
end $$;

-- Returns the rows for the accepted batches of a part, given the state that follows them. The client's `slices` cover
-- all of its batches, so if any was rejected, each of the others gets its own row.
create function appended_rows(state collections, part part_input, decided decision, slices payload_slice[])
returns new_row[] language plpgsql immutable as $$
declare
    records payload_slice;
    first_offset bigint := state.next_offset - decided.record_count;
    new_rows new_row[];
begin
    foreach records in array case when cardinality(decided.accepted) = cardinality(decided.results)
        then slices[part.first_slice : part.last_slice] else decided.accepted end
    loop
        new_rows := new_rows || row(state.id, first_offset, state.newest_unix_micros, state.newest_log_micros, records,
            cardinality(decided.accepted) > 1)::new_row;
        first_offset := first_offset + records.record_count;
    end loop;
    return new_rows;
end $$;

-- Executes an append for the first time, given the result of `lock_collections`. It loads the rows of all parts, decides
-- in memory, and then writes each table once.
create function execute_append(
    states collections[], caller_id uuid, request bigint,
    payload bytea, parts part_input[], inputs batch_input[], slices payload_slice[]
) returns response language plpgsql as $$
declare
    micros bigint := after_batches(current_log_micros());
    latest requests[] := array(select (select requests from requests where caller = producer) from unnest(inputs));
    loaded record;
    part part_input;
    state collections;
    decided decision;
    results outcome[];
    newest spans[];
    changed collections[];
    new_rows new_row[];
    producers requests[];
    first_sequences bigint[];
begin
    for loaded in
        select ordinality::int as i, span, is_open
        from unnest(parts) with ordinality left join newest_span(id) on true order by ordinality
    loop
        part := parts[loaded.i];
        state := states[loaded.i];
        decided := decide_part(state, part, inputs, latest, payload, micros);
        if decided.record_count > 0 then
            if loaded.is_open is not true then
                loaded.span := start_span(state, state.next_offset - 1);
            end if;
            -- Retention purges all rows with the same time together, so each part gets its own.
            state := appended_state(state, loaded.span, part, decided, micros + loaded.i - 1);
            changed := changed || state;
            new_rows := new_rows || appended_rows(state, part, decided, slices);
            producers := producers || decided.producers;
            first_sequences := first_sequences || decided.first_sequences;
        end if;
        results := results || decided.results;
        newest := newest || array_fill(loaded.span, array[cardinality(decided.results)]);
    end loop;

    insert into batches
    select collection, first_offset, (records).record_count, unix_micros, log_micros,
        substr(payload, (records).start, (records).size), is_group
    from unnest(new_rows);
    -- 'locked' is stored like any result. A delayed attempt would otherwise write batches that were sent again.
    perform store_collections(changed),
        store_requests(producers || request_entry(caller_id, request, results, micros), first_sequences || request);
    return report_list(newest, results);
end $$;

-- Returns the last SeqId up to `seq` that a collection is not known to have lost. Damage to that collection is reported
-- to its own users, and must not fail the appends to others.
create function last_kept_seq(target uuid, seq bigint) returns bigint language plpgsql stable as $$
begin
    return previous_seq_at(target, seq);
exception when data_corrupted or index_corrupted then
    -- A server's SeqIds start at the current time. A lower one precedes a restart, which may have been a restore.
    if seq between 1 and extract(epoch from pg_postmaster_start_time()) * 1000000 then
        raise data_corrupted using
            message = format('collection %s is corrupt, so earlier appends may not have survived the restart', target),
            hint = 'Check whether the database has been restored, and then restart this client.';
    end if;
    return seq;
end $$;

-- Appends batches to the distinct collections `targets`, and returns the outcome of each batch.
create function append_batches(
    targets uuid[], caller_id uuid, request bigint, may_wait boolean,
    payload bytea, parts part_input[], inputs batch_input[],
    -- These split each part into rows, so that a small read does not have to fetch a large part.
    slices payload_slice[],
    -- The last record that the client has appended.
    known_collection uuid, known_seq bigint
) returns response language plpgsql set plan_cache_mode = force_generic_plan set enable_bitmapscan = off as $$
declare
    states collections[] := lock_collections(targets, may_wait);
    -- The condition only saves the lookup.
    kept_seq bigint := case when (states[1].id, states[1].newest_seq) = (known_collection, known_seq) then known_seq
        else last_kept_seq(known_collection, known_seq) end;
    results outcome[];
begin
    if kept_seq < known_seq then
        -- A deposed primary does not know its successor's SeqIds.
        perform require_standby();
        return report(null, result('records_lost', number => kept_seq));
    end if;
    results := load_results(caller_id, request);
    if results is null then
        return execute_append(states, caller_id, request, payload, parts, inputs, slices);
    end if;
    return report_list(array(
        select (select span from newest_span(id)) from unnest(parts), generate_series(first_batch, last_batch) i order by i
    ), results);
end $$;
