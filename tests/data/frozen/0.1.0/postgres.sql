--
-- PostgreSQL database dump
--


-- Dumped from database version 15.18 (Debian 15.18-0+deb12u1)
-- Dumped by pg_dump version 15.18 (Debian 15.18-0+deb12u1)

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

--
-- Name: stratalog; Type: SCHEMA; Schema: -; Owner: -
--

CREATE SCHEMA stratalog;


--
-- Name: batch_input; Type: TYPE; Schema: stratalog; Owner: -
--

CREATE TYPE stratalog.batch_input AS (
	size integer,
	record_count integer,
	required_offset bigint,
	repeat_since bigint,
	producer uuid,
	sequence bigint,
	checksum bigint,
	input_position bigint
);


--
-- Name: status; Type: TYPE; Schema: stratalog; Owner: -
--

CREATE TYPE stratalog.status AS ENUM (
    'done',
    'repeated',
    'offset_mismatch',
    'out_of_sequence',
    'sequence_reused',
    'records_lost',
    'purged',
    'blocked_by_cursor',
    'cursor_not_found',
    'cursor_reset',
    'log_wide_cursor',
    'diverged',
    'locked',
    'not_empty',
    'too_many_attributes'
);


--
-- Name: outcome; Type: TYPE; Schema: stratalog; Owner: -
--

CREATE TYPE stratalog.outcome AS (
	status stratalog.status,
	log_offset bigint,
	number bigint
);


--
-- Name: advance_cursor(uuid, uuid, bigint, bytea, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.advance_cursor(target uuid, caller_id uuid, request bigint, cursor_name bytea, expected bigint, seq bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    upto bigint := offset_at(target, seq);
    results outcome[] := load_results(caller_id, request);
begin
    if results is not null then
        perform lock_collection(target);
        return results;
    end if;
    return store_results(caller_id, request, move_cursor(target, cursor_name, expected, upto));
end $$;


--
-- Name: after_batches(bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.after_batches(micros bigint) RETURNS bigint
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    AS $$
begin
    return (select coalesce(max(log_micros) + 1, micros) from batches where log_micros >= micros);
end $$;


--
-- Name: all_collections(); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.all_collections() RETURNS uuid
    LANGUAGE sql IMMUTABLE
    AS $$
    select 'a11c011e-c710-4a11-8a11-5f3b9d27e640'::uuid
$$;


--
-- Name: append_batches(uuid, uuid, bigint, bytea, stratalog.batch_input[], integer[], integer[], uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.append_batches(target uuid, caller_id uuid, request bigint, payload bytea, inputs stratalog.batch_input[], row_sizes integer[], row_counts integer[], known_collection uuid, known_seq bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    state collections := lock_collection(target);
    span record;
    batch_micros bigint := greatest(state.newest_unix_micros + 1, current_unix_micros());
    batch_log_micros bigint := after_batches(current_log_micros());
    end_offset bigint := state.next_offset;
    results outcome[];
    batch_results outcome[];
    input batch_input;
    -- The indexes of the accepted batches.
    accepted int[] := '{}';
    batch bytea;
    -- The byte positions in `payload` at which the current batch and the last accepted batch end.
    batch_end int := 0;
    accepted_end int;
    accepted_size int;
    overlap int;
    suffix bytea;
    row_offset bigint := state.next_offset;
    row_start int := 1;
begin
    select * into span from open_span(target);
    -- The first condition only saves the lookup.
    if (known_collection = target and known_seq between span.base_seq and state.newest_seq) is not true
        and previous_seq_at(known_collection, known_seq) < known_seq
    then
        return result('records_lost', number => previous_seq_at(known_collection, known_seq));
    end if;
    results := load_results(caller_id, request);
    if results is not null then
        return results;
    end if;
    foreach input in array inputs loop
        batch_end := batch_end + input.size;
        batch_results := case when input.producer is not null then check_sequence(state, input) end;
        if batch_results is null and input.required_offset <> end_offset then
            batch_results := result('offset_mismatch', end_offset);
        end if;
        if batch_results is null and input.repeat_since is not null then
            -- Comparing with the end of the previous batch alone rules out nearly all new batches.
            if accepted_end is null then
                select substr(records, greatest(1, 1 + octet_length(records) - input.size)) into suffix
                from batches where collection = target order by first_offset desc limit 1;
            else
                overlap := least(input.size, accepted_size);
                suffix := substr(payload, 1 + accepted_end - overlap, overlap);
            end if;
            batch := substr(payload, 1 + batch_end - input.size, input.size);
            if suffix = substr(batch, 1 + input.size - length(suffix)) and ends_with(
                state, select_batches(payload, inputs, accepted), (end_offset - state.next_offset)::int,
                batch, end_offset - input.record_count, input.repeat_since
            ) then
                batch_results := result('repeated', end_offset - input.record_count, input.record_count);
            end if;
        end if;
        if batch_results is null then
            batch_results := result('done', end_offset, input.record_count);
            if input.producer is not null then
                perform store_results(
                    input.producer, input.sequence, batch_results, target, input.checksum, input.input_position);
            end if;
            accepted := accepted || coalesce(cardinality(results), 0) + 1;
            accepted_end := batch_end;
            accepted_size := input.size;
            end_offset := end_offset + input.record_count;
        end if;
        results := results || batch_results[1];
    end loop;
    if cardinality(accepted) > 0 then
        if cardinality(accepted) < cardinality(inputs) then
            -- Remove the rejected and duplicate batches, and store the rest as one row.
            payload := select_batches(payload, inputs, accepted);
            row_sizes := array[length(payload)];
            row_counts := array[end_offset - state.next_offset];
        end if;
        for i in 1 .. cardinality(row_sizes) loop
            insert into batches values (target, row_offset, row_counts[i], batch_micros, batch_log_micros,
                substr(payload, row_start, row_sizes[i]), cardinality(accepted) > 1);
            row_offset := row_offset + row_counts[i];
            row_start := row_start + row_sizes[i];
        end loop;
        if span is null then
            state.newest_seq := start_span(state, state.next_offset - 1);
        end if;
        update collections
        set next_offset = end_offset, newest_unix_micros = batch_micros, newest_log_micros = batch_log_micros,
            has_records = true, newest_seq = state.newest_seq + (end_offset - next_offset),
            stored_bytes = stored_bytes + length(payload), settled_cursor = ''
        where id = target;
    end if;
    return store_results(caller_id, request, results);
end $$;


--
-- Name: check_epochs(uuid[], bigint[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.check_epochs(writers uuid[], numbers bigint[]) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
declare
    highest bigint;
begin
    for i in 1 .. cardinality(writers) loop
        if numbers[i] > 0 then
            if not exists (select from epochs where writer = writers[i] and number >= numbers[i]) then
                perform pg_advisory_xact_lock(uuid_hash_extended(writers[i], 0));
                insert into epochs values (writers[i], numbers[i], current_log_micros())
                on conflict (writer) do update
                set number = excluded.number, log_micros = excluded.log_micros
                where epochs.number < excluded.number;
            end if;
        end if;
        perform pg_advisory_xact_lock_shared(uuid_hash_extended(writers[i], 0));
        select number into highest from epochs where writer = writers[i];
        if highest > numbers[i] then
            raise 'a write from a later epoch has committed' using errcode = 'SL002', detail = i - 1;
        end if;
    end loop;
    return true;
end $$;


SET default_tablespace = '';

SET default_table_access_method = heap;

--
-- Name: collections; Type: TABLE; Schema: stratalog; Owner: -
--

CREATE TABLE stratalog.collections (
    id uuid NOT NULL,
    next_offset bigint DEFAULT 1 NOT NULL,
    newest_seq bigint DEFAULT 0 NOT NULL,
    purged_offset bigint DEFAULT 0 NOT NULL,
    deleted_offset bigint DEFAULT 0 NOT NULL,
    newest_unix_micros bigint DEFAULT 0 NOT NULL,
    newest_log_micros bigint DEFAULT 0 NOT NULL,
    has_records boolean DEFAULT false NOT NULL,
    fork_offset bigint,
    name bytea,
    stored_bytes bigint DEFAULT 0 NOT NULL,
    cursor_generation bigint DEFAULT 0 NOT NULL,
    settled_cursor bytea DEFAULT '\x'::bytea NOT NULL
)
WITH (fillfactor='50');


--
-- Name: check_sequence(stratalog.collections, stratalog.batch_input); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.check_sequence(state stratalog.collections, input stratalog.batch_input) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    previous requests;
    original outcome;
begin
    select * into previous from requests where caller = input.producer;
    if coalesce(previous.number, 0) + 1 = input.sequence then
        return null;
    elsif previous.number is distinct from input.sequence then
        return result('out_of_sequence', number => coalesce(previous.number, 0));
    end if;
    original := (previous.results::outcome[])[1];
    if (previous.collection, previous.checksum) is distinct from (state.id, input.checksum)
        or original.log_offset <= state.deleted_offset
    then
        return result('sequence_reused');
    end if;
    return result('repeated', original.log_offset, original.number);
end $$;


--
-- Name: check_version(integer); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.check_version(client_version integer) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
declare
    log metadata;
begin
    select * into log from metadata;
    if log.version is distinct from client_version then
        raise 'the log has schema version %, but this process uses version %; upgrade and restart it',
            log.version, client_version using errcode = 'SL001';
    elsif log.is_migrated then
        raise 'the log has been migrated, and accepts no more writes; use the new log. If that has never been used, '
            'you can instead remove it and run `update %.metadata set is_migrated = false`',
            quote_ident(current_schema()) using errcode = 'SL001';
    end if;
    return true;
end $$;


--
-- Name: check_writable(integer); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.check_writable(size integer) RETURNS void
    LANGUAGE plpgsql
    AS $$
declare
    id uuid := gen_random_uuid();
begin
    begin
        perform append_batches(id, id, 1, repeat('x', size)::bytea,
            array[row(size, 1, null, null, null, null, null, null)::batch_input], array[size], '{1}', null, 0);
        perform advance_cursor(id, id, 2, 'check', 0, 0);
        perform set_attribute(id, id, 3, 'check', '', 1);
        perform check_epochs(array[id], '{1}');
        raise sqlstate 'SL005';
    exception when sqlstate 'SL005' then
    end;
end $$;


--
-- Name: continue_collection(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.continue_collection(target uuid, start bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    state collections := lock_collection(target);
begin
    if start < state.next_offset then
        return result('offset_mismatch', state.next_offset);
    elsif start > state.next_offset and state.has_records then
        return result('not_empty');
    end if;
    perform continue_collections(array[target], array[start], array[null::bytea]);
    return result('done', start);
end $$;


--
-- Name: continue_collections(uuid[], bigint[], bytea[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.continue_collections(targets uuid[], starts bigint[], cursor_names bytea[]) RETURNS uuid[]
    LANGUAGE plpgsql
    AS $$
declare
    moved_ids uuid[];
begin
    -- A conflict locks the row even if it is not updated.
    with moved as (
        insert into collections (id, next_offset, purged_offset)
        select id, start, start - 1 from unnest(targets, starts) positions (id, start) order by id
        on conflict (id) do update
        set next_offset = excluded.next_offset, purged_offset = excluded.purged_offset
        where not collections.has_records and collections.next_offset < excluded.next_offset
        returning id
    )
    select array_agg(id) into moved_ids from moved;
    -- The purge point takes one SeqId, however many log offsets were skipped.
    update collections set newest_seq = start_span(collections, purged_offset - 1) + 1
    where id = any(moved_ids) and purged_offset > 0;
    update cursors set log_offset = (select purged_offset from collections where id = collection)
    where collection = any(moved_ids);
    insert into cursors
    select id, cursor_name, purged_offset, cursor_generation
    from unnest(targets, cursor_names) positions (id, cursor_name) join collections using (id)
    where cursor_name is not null and not has_records
    on conflict do nothing;
    return array(select id from collections where id = any(targets) and has_records);
end $$;


--
-- Name: current_log_micros(); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.current_log_micros() RETURNS bigint
    LANGUAGE sql
    AS $$
    select coalesce(read_clock(), tick_clock(null, null))
$$;


--
-- Name: current_unix_micros(); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.current_unix_micros() RETURNS bigint
    LANGUAGE sql
    AS $$
    select (extract(epoch from clock_timestamp()) * 1000000)::bigint
$$;


--
-- Name: delete_collections(uuid, uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.delete_collections(target uuid, caller_id uuid, request bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    results outcome[];
begin
    if target is not null then
        -- The row must exist to record the new generation.
        perform lock_collection(target);
    end if;
    perform from collections where target is null or id = target order by id for no key update;
    results := load_results(caller_id, request);
    if results is not null then
        return results;
    end if;
    delete from cursors where target is null or collection = target;
    delete from attributes where target is null or collection = target;
    update collections
    set purged_offset = next_offset - 1, has_records = false, cursor_generation = cursor_generation + 2,
        name = null, deleted_offset = next_offset - 1, fork_offset = null
    where target is null or id = target;
    return store_results(caller_id, request, result('done'));
end $$;


--
-- Name: delete_cursor(uuid, uuid, bigint, bytea, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.delete_cursor(target uuid, caller_id uuid, request bigint, cursor_name bytea, expected bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    state collections := lock_collection(target);
    results outcome[] := load_results(caller_id, request);
    stored cursors;
begin
    if results is not null then
        return results;
    end if;
    select * into stored from cursors where collection = target and name = cursor_name for update;
    if coalesce(stored.generation, state.cursor_generation) <> expected then
        results := result('cursor_reset');
    elsif found and state.deleted_offset < state.next_offset - 1
        and exists (select from cursors where collection = all_collections() and name = cursor_name)
    then
        -- The consumer of all collections would start again at the purge point.
        results := result('log_wide_cursor');
    else
        results := case when found then result('done', stored.log_offset, state.cursor_generation + 2)
            else result('cursor_not_found', number => state.cursor_generation + 2) end;
        update collections set cursor_generation = cursor_generation + 2 where id = target;
        delete from cursors where collection = target and name = cursor_name;
    end if;
    return store_results(caller_id, request, results);
end $$;


--
-- Name: delete_if_empty(uuid, uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.delete_if_empty(target uuid, caller_id uuid, request bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    state collections := lock_collection(target);
    results outcome[] := load_results(caller_id, request);
begin
    if results is not null then
        return results;
    elsif state.has_records then
        return store_results(caller_id, request, result('not_empty'));
    end if;
    return delete_collections(target, caller_id, request);
end $$;


--
-- Name: delete_purged_batches(uuid[], integer); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.delete_purged_batches(targets uuid[], max_rows integer) RETURNS bigint
    LANGUAGE plpgsql
    AS $$
declare
    ids uuid[];
    sizes bigint[];
    purged_rows tid[] := array(
        select row_id from collections, lateral (
            select ctid as row_id from batches
            where collection = id and first_offset <= purged_offset
                and first_offset + record_count - 1 <= purged_offset
            order by first_offset limit max_rows
        ) purged
        where id = any(targets) limit max_rows);
begin
    -- The calling statement's snapshot keeps vacuum from reusing the row IDs.
    with deleted as (
        delete from batches where ctid = any(purged_rows) returning collection, octet_length(records) as size
    )
    select array_agg(collection), array_agg(bytes) into ids, sizes
    from (select collection, sum(size) as bytes from deleted group by collection) sums;
    -- The collections are locked last, so that appends do not wait for the deletion.
    perform from collections where id = any(ids) order by id for no key update;
    update collections set stored_bytes = stored_bytes - size
    from unnest(ids, sizes) deleted (collection, size) where id = collection;
    return cardinality(purged_rows);
end $$;


--
-- Name: ends_with(stratalog.collections, bytea, integer, bytea, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.ends_with(state stratalog.collections, pending bytea, pending_count integer, batch bytea, start bigint, since bigint) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: expire_requests(); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.expire_requests() RETURNS void
    LANGUAGE sql
    AS $$
    delete from epochs where ((select read_clock()) - log_micros) / 60000000 > 30 * 24 * 60;
    delete from requests where ((select read_clock()) - log_micros) / 60000000 > case
        when collection is null then 24 * 60
        when caller::text like '9d5c7e31-____-80%'
            then get_byte(uuid_send(caller), 4) * 256 + get_byte(uuid_send(caller), 5)
    end
$$;


--
-- Name: find_pages(uuid[], bigint[], bigint[], bigint[], bigint[], bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.find_pages(targets uuid[], offsets bigint[], seqs bigint[], max_records bigint[], max_bytes bigint[], records_left bigint, bytes_left bigint) RETURNS TABLE(request integer, state stratalog.collections, purged_seq bigint, valid_seq bigint, start_offset bigint, start_seq bigint, first_row bigint, last_row bigint)
    LANGUAGE plpgsql STABLE ROWS 10
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    AS $$
declare
    stop_offset bigint;
    page_records bigint;
    page_bytes bigint;
begin
    for i in 1 .. cardinality(targets) loop
        request := i;
        select * into state from collections where id = targets[i];
        purged_seq := case when state.purged_offset > 0 then seq_at(state.id, state.purged_offset) else 0 end;
        valid_seq := case when seqs[i] > 0 then previous_seq_at(targets[i], seqs[i]) else 0 end;
        start_offset := coalesce(offsets[i], case when valid_seq > 0 then known_offset_at(state.id, valid_seq) + 1 end, 1);
        start_seq := null;
        first_row := null;
        last_row := null;
        if max_records[i] > 0 and valid_seq = seqs[i]
            and start_offset > state.purged_offset and start_offset < state.next_offset
        then
            start_seq := seq_at(state.id, start_offset);
            first_row := row_at(state.id, start_offset);
            stop_offset := least(
                start_offset + least(max_records[i], records_left, state.next_offset - start_offset),
                (select min(base_offset) + 1 from spans where collection = state.id and base_offset >= start_offset));
            select max(first_offset), least(max(first_offset + record_count), stop_offset) - start_offset, max(total_bytes)
            into last_row, page_records, page_bytes
            from (
                select first_offset, record_count, octet_length(records) as size,
                    sum(octet_length(records)) over (order by first_offset) as total_bytes
                from batches where collection = state.id and first_offset >= first_row and first_offset < stop_offset
                order by first_offset limit 1000
            ) candidates where total_bytes - size < least(max_bytes[i], bytes_left);
            records_left := records_left - greatest(page_records, 0);
            bytes_left := bytes_left - coalesce(page_bytes, 0);
        end if;
        return next;
        exit when records_left <= 0 or bytes_left <= 0;
    end loop;
end $$;


--
-- Name: fork_collection(uuid, uuid, uuid, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.fork_collection(source uuid, target uuid, caller_id uuid, request bigint, start bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    state collections := lock_collection(target);
    results outcome[] := load_results(caller_id, request);
    source_next bigint := coalesce((select next_offset from collections where id = source), 1);
begin
    if results is not null then
        return results;
    elsif state.next_offset > 1 or exists (select from cursors where collection = target) then
        results := result('not_empty');
    elsif start > source_next then
        results := result('offset_mismatch', source_next);
    elsif source_next = 1 and not exists (select from cursors where collection = source) then
        results := result('done');
    else
        with origin as (
            select next_offset, greatest(purged_offset, start - 1) as purged_offset, newest_unix_micros,
                newest_log_micros, newest_seq, purged_offset as source_purged
            from collections where id = source
        ), copied_batches as (
            insert into batches
            select target, first_offset, record_count, unix_micros, log_micros, records, is_group from batches, origin
            where collection = source and first_offset + record_count - 1 > purged_offset
                and first_offset >= (
                    select coalesce(max(first_offset), 1) from batches
                    where collection = source and first_offset <= (select purged_offset + 1 from origin))
            returning octet_length(records) as size
        ), copied_spans as (
            insert into spans
            select target, base_seq, base_offset, previous_seq, server_start, '' from spans where collection = source
        ), copied_cursors as (
            insert into cursors
            -- An overrun cursor keeps its position, so that its consumer still learns that it lost records.
            select target, name, case
                when log_offset < source_purged then log_offset else greatest(log_offset, purged_offset)
            end, state.cursor_generation
            from cursors, origin where collection = source
        )
        update collections
        set next_offset = origin.next_offset, purged_offset = origin.purged_offset,
            fork_offset = origin.next_offset - 1, newest_seq = origin.newest_seq,
            newest_unix_micros = origin.newest_unix_micros, newest_log_micros = origin.newest_log_micros,
            has_records = origin.purged_offset < origin.next_offset - 1, settled_cursor = '',
            stored_bytes = (select coalesce(sum(size), 0) from copied_batches)
        from origin where id = target
        returning result('done', origin.next_offset - 1) into results;
    end if;
    return store_results(caller_id, request, results);
end $$;


--
-- Name: jump_from(bigint, double precision); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.jump_from(newest bigint, chance double precision) RETURNS bigint
    LANGUAGE sql
    AS $$
    select case when micros between newest + 2 and 2 ^ 52 then micros
        else newest + (2 ^ 32 + chance * 2 ^ 36)::bigint end
    from current_unix_micros() micros
$$;


--
-- Name: known_offset_at(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.known_offset_at(target uuid, seq bigint) RETURNS bigint
    LANGUAGE plpgsql STABLE
    AS $$
begin
    return coalesce((
        select base_offset + (seq - base_seq) from spans
        where collection = target and base_seq <= seq order by base_seq desc limit 1), 0);
end $$;


--
-- Name: load_results(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.load_results(caller_id uuid, request bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    previous requests;
begin
    select * into previous from requests where caller = caller_id;
    if previous.number > request then
        raise 'request % was superseded by %', request, previous.number
            using errcode = 'serialization_failure';
    end if;
    return case when previous.number = request then previous.results::outcome[] end;
end $$;


--
-- Name: lock_collection(uuid); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.lock_collection(target uuid) RETURNS stratalog.collections
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: missing_cursors(uuid); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.missing_cursors(target uuid) RETURNS TABLE(cursor_name bytea)
    LANGUAGE sql STABLE
    AS $$
    select log_wide.name from cursors log_wide
    where log_wide.collection = all_collections()
        and not exists (select from cursors own where own.collection = target and own.name = log_wide.name)
$$;


--
-- Name: move_cursor(uuid, bytea, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.move_cursor(target uuid, cursor_name bytea, expected bigint, upto bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    results outcome[];
    state collections;
    stored cursors;
begin
    -- The fast path does not lock the collection, so it never blocks appends.
    update cursors set log_offset = upto
    where collection = target and name = cursor_name and generation = expected and log_offset <= upto
        and (select upto >= purged_offset from collections where id = target);
    if found then
        return result('done', upto, expected);
    end if;
    state := lock_collection(target);
    -- Lock the cursor too, since a concurrent request may move it on the fast path.
    select * into stored from cursors where collection = target and name = cursor_name for no key update;
    results := case
        when coalesce(stored.generation, state.cursor_generation) <> expected then result('cursor_reset')
        when stored.log_offset > upto then result('blocked_by_cursor', stored.log_offset)
        when stored.log_offset is distinct from upto and upto < state.purged_offset
            then purged_result(state)
        else result('done', upto, expected)
    end;
    if results[1].status = 'done' then
        insert into cursors values (target, cursor_name, upto, expected)
        on conflict (collection, name) do update set log_offset = upto;
        update collections set settled_cursor = '' where id = target and settled_cursor = cursor_name;
    end if;
    return results;
end $$;


--
-- Name: name_collection(uuid, bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.name_collection(target uuid, new_name bytea) RETURNS void
    LANGUAGE sql
    AS $$
    insert into collections (id, name) values (target, new_name)
    on conflict (id) do update set name = new_name
$$;


--
-- Name: offset_at(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.offset_at(target uuid, seq bigint) RETURNS bigint
    LANGUAGE plpgsql STABLE STRICT
    AS $$
declare
    previous bigint := previous_seq_at(target, seq);
begin
    if previous = seq then
        return known_offset_at(target, seq);
    end if;
    raise 'the SeqId is not in the history' using errcode = 'SL003', detail = seq || ' ' || previous;
end $$;


--
-- Name: open_span(uuid); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.open_span(target uuid) RETURNS TABLE(base_seq bigint, base_offset bigint)
    LANGUAGE sql STABLE
    AS $$
    select base_seq, base_offset
    from (select *, xmin from spans where collection = target order by base_seq desc limit 1) newest
    where server_start = pg_postmaster_start_time() and origin = row_origin(xmin)
$$;


--
-- Name: prefix_bytes(bytea, integer, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.prefix_bytes(records bytea, total integer, wanted bigint) RETURNS integer
    LANGUAGE plpgsql IMMUTABLE
    AS $$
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


--
-- Name: previous_seq_at(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.previous_seq_at(target uuid, seq bigint) RETURNS bigint
    LANGUAGE plpgsql STABLE
    AS $$
begin
    return least(seq, coalesce(
        (select previous_seq from spans where collection = target and base_seq > seq order by base_seq limit 1),
        (select newest_seq from collections where id = target), 0));
end $$;


--
-- Name: purge_collection(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.purge_collection(target uuid, seq bigint, OUT results stratalog.outcome[], OUT blocking_cursor bytea) RETURNS record
    LANGUAGE plpgsql
    AS $$
declare
    state collections := lock_collection(target);
    upto bigint := offset_at(target, seq);
    slowest record;
begin
    select * into slowest from (
        select name, log_offset from cursors where collection = target
        union all select cursor_name, state.purged_offset from missing_cursors(target)
    ) holding order by log_offset, name limit 1;
    upto := coalesce(upto, slowest.log_offset, state.purged_offset);
    if slowest.log_offset < upto then
        results := result('blocked_by_cursor', slowest.log_offset);
        blocking_cursor := slowest.name;
    else
        upto := greatest(upto, state.purged_offset);
        update collections set purged_offset = upto, has_records = upto < next_offset - 1 where id = target;
        results := result('done', upto, (slowest.name is not null)::int);
    end if;
end $$;


--
-- Name: purge_expired(uuid[], uuid, bigint, bigint[], bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.purge_expired(targets uuid[], caller_id uuid, request bigint, offsets bigint[], only_cursor bytea) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    results outcome[];
begin
    perform from collections where id = any(targets) order by id for no key update;
    results := load_results(caller_id, request);
    if results is not null then
        return results;
    end if;
    with points as (
        select id, purged_offset as previous, least(requested, next_offset - 1,
            (select min(log_offset) from cursors
                where collection = id and (only_cursor is null or cursors.name = only_cursor))) as upto
        from unnest(targets, offsets) expired (id, requested) join collections using (id)
        where only_cursor is not null or not exists (select from missing_cursors(id))
    ), purged as (
        update collections set purged_offset = upto, has_records = upto < next_offset - 1
        from points where collections.id = points.id and upto > previous
        returning upto - previous as records
    )
    select result('done', number => coalesce(sum(records), 0)::bigint) into results from purged;
    return store_results(caller_id, request, results);
end $$;


--
-- Name: purged_result(stratalog.collections); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.purged_result(state stratalog.collections) RETURNS stratalog.outcome[]
    LANGUAGE sql
    AS $$
    select result('purged', state.purged_offset, count(*))
    from cursors where collection = state.id and log_offset < state.purged_offset
$$;


--
-- Name: read_clock(); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.read_clock() RETURNS bigint
    LANGUAGE plpgsql
    AS $$
declare
    tick clock;
    elapsed bigint;
begin
    select * into tick from clock;
    elapsed := current_unix_micros() - tick.unix_micros;
    return case when elapsed between 0 and 60000000 then tick.log_micros + elapsed end;
end $$;


--
-- Name: report(uuid, stratalog.outcome[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.report(target uuid, results stratalog.outcome[], OUT statuses text[], OUT log_offsets bigint[], OUT numbers bigint[], OUT seq_ids bigint[]) RETURNS record
    LANGUAGE plpgsql
    AS $$
declare
    newest spans;
    item outcome;
begin
    select * into newest from spans where collection = target order by base_seq desc limit 1;
    foreach item in array results loop
        statuses := statuses || item.status::text;
        log_offsets := log_offsets || item.log_offset;
        numbers := numbers || item.number;
        seq_ids := seq_ids || case
            when item.log_offset > newest.base_offset then newest.base_seq + (item.log_offset - newest.base_offset)
            when item.log_offset > 0 then seq_at(target, item.log_offset)
            else 0
        end;
    end loop;
end $$;


--
-- Name: result(stratalog.status, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.result(status stratalog.status, log_offset bigint DEFAULT 0, number bigint DEFAULT 0) RETURNS stratalog.outcome[]
    LANGUAGE sql IMMUTABLE
    AS $$
    select array[row(status, log_offset, number)::outcome]
$$;


--
-- Name: rollback_cursor(uuid, uuid, bigint, bytea, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.rollback_cursor(target uuid, caller_id uuid, request bigint, cursor_name bytea, expected bigint, seq bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    upto bigint := offset_at(target, seq);
    state collections := lock_collection(target);
    results outcome[] := load_results(caller_id, request);
    stored cursors;
begin
    if results is not null then
        return results;
    end if;
    select * into stored from cursors where collection = target and name = cursor_name;
    results := case
        when coalesce(stored.generation, state.cursor_generation) <> expected then result('cursor_reset')
        when stored.log_offset is null then result('cursor_not_found')
        when upto > stored.log_offset then result('blocked_by_cursor', stored.log_offset)
        when upto < stored.log_offset and upto < state.purged_offset then purged_result(state)
        else result('done', upto, state.cursor_generation + 1)
    end;
    if results[1].status = 'done' then
        update collections set cursor_generation = cursor_generation + 2, settled_cursor = '' where id = target;
        update cursors set log_offset = upto, generation = results[1].number
        where collection = target and name = cursor_name;
    end if;
    return store_results(caller_id, request, results);
end $$;


--
-- Name: row_at(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.row_at(target uuid, log_offset bigint) RETURNS bigint
    LANGUAGE plpgsql STABLE
    AS $$
begin
    return (
        select first_offset from batches
        where collection = target and first_offset <= log_offset order by first_offset desc limit 1);
end $$;


--
-- Name: row_origin(xid); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.row_origin(writer xid) RETURNS text
    LANGUAGE sql STABLE
    AS $$
    select split_part(reverse(pg_relation_filepath('pg_class')), '/', 2) || ' ' || writer::text
$$;


--
-- Name: save_cursor(uuid, bytea, bigint, bigint, boolean, boolean); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.save_cursor(target uuid, cursor_name bytea, expected bigint, seq bigint, purge boolean, may_wait boolean) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    previous bigint := previous_seq_at(target, seq);
    upto bigint;
    purged bigint;
    success status;
    results outcome[];
begin
    if previous < seq then
        -- This makes the commit wait for a standby. A deposed primary does not know its successor's SeqIds.
        perform pg_logical_emit_message(true, 'stratalog', '');
        return result('diverged', number => previous);
    end if;
    upto := known_offset_at(target, seq);
    if may_wait then
        perform lock_collection(target);
    elsif not try_lock_for_save(target, cursor_name, expected, upto, purge) then
        return result('locked');
    end if;
    select purged_offset, case when log_offset = upto then 'repeated'::status else 'done' end into purged, success
    from collections left join cursors on collection = id and cursors.name = cursor_name where id = target;
    if cursor_name is not null then
        results := move_cursor(target, cursor_name, expected, upto);
        if results[1].status <> 'done' then
            return results;
        end if;
    end if;
    if not purge then
        return result(success, purged);
    end if;
    upto := (purge_collection(target, null)).results[1].log_offset;
    -- A few records are not worth another transaction, but producers must not wait for the deletion of many.
    if upto - purged not between 1 and 32 then
        return result(success, upto, upto - purged);
    end if;
    with deleted as (
        delete from batches where collection = target and first_offset = any(array(
            select first_offset from batches
            where collection = target and first_offset between row_at(target, purged + 1) and upto
                and first_offset + record_count - 1 <= upto
            for update skip locked))
        returning octet_length(records) as size
    )
    update collections set stored_bytes = stored_bytes - (select coalesce(sum(size), 0) from deleted) where id = target;
    return result(success, upto);
end $$;


--
-- Name: save_cursors(uuid[], bytea[], bigint[], bigint[], boolean[], boolean); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.save_cursors(targets uuid[], cursor_names bytea[], generations bigint[], seqs bigint[], purges boolean[], may_wait boolean, OUT statuses text[], OUT log_offsets bigint[], OUT numbers bigint[], OUT seq_ids bigint[]) RETURNS record
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    AS $$
declare
    item outcome;
begin
    for i in 1 .. cardinality(targets) loop
        item := (save_cursor(targets[i], cursor_names[i], generations[i], seqs[i], purges[i], may_wait))[1];
        statuses := statuses || item.status::text;
        log_offsets := log_offsets || item.log_offset;
        numbers := numbers || item.number;
        seq_ids := seq_ids || seq_at(targets[i], item.log_offset);
    end loop;
end $$;


--
-- Name: select_batches(bytea, stratalog.batch_input[], integer[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.select_batches(records bytea, inputs stratalog.batch_input[], indexes integer[]) RETURNS bytea
    LANGUAGE plpgsql IMMUTABLE
    AS $$
begin
    return (
        select coalesce(string_agg(substr(records, (1 + total - size)::int, size), '' order by i), '')
        from (
            select ordinality as i, size, sum(size) over (order by ordinality) as total
            from unnest(inputs) with ordinality
        ) positions
        where i = any(indexes));
end $$;


--
-- Name: seq_at(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.seq_at(target uuid, log_offset bigint) RETURNS bigint
    LANGUAGE plpgsql STABLE
    AS $$
begin
    return coalesce((
        select base_seq + (log_offset - base_offset) from spans
        where collection = target and base_offset < log_offset order by base_seq desc limit 1), 0);
end $$;


--
-- Name: set_attribute(uuid, uuid, bigint, bytea, bytea, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.set_attribute(target uuid, caller_id uuid, request bigint, attribute_key bytea, new_value bytea, max_attributes bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    results outcome[];
begin
    perform lock_collection(target);
    results := load_results(caller_id, request);
    if results is not null then
        return results;
    end if;
    results := result('done');
    if new_value is null then
        delete from attributes where collection = target and key = attribute_key;
    elsif (select count(*) from attributes where collection = target and key <> attribute_key) >= max_attributes then
        results := result('too_many_attributes');
    else
        insert into attributes values (target, attribute_key, new_value)
        on conflict (collection, key) do update set value = new_value;
    end if;
    return store_results(caller_id, request, results);
end $$;


--
-- Name: set_migrated(boolean); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.set_migrated(new_value boolean, OUT previous boolean) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
begin
    lock table metadata;
    select is_migrated into previous from metadata;
    update metadata set is_migrated = new_value where log_id is not null;
end $$;


--
-- Name: settle_collections(uuid[], bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.settle_collections(targets uuid[], cursor_name bytea) RETURNS void
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    AS $$
declare
    locked uuid[] := array(select id from collections where id = any(targets) for no key update skip locked);
begin
    update collections set settled_cursor = cursor_name
    where id = any(locked)
        and (select log_offset < next_offset - 1 from cursors where collection = id and name = cursor_name) is not true;
end $$;


--
-- Name: size_cutoff(bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.size_cutoff(max_bytes bigint) RETURNS bigint
    LANGUAGE plpgsql STABLE
    AS $$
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


--
-- Name: start_span(stratalog.collections, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.start_span(state stratalog.collections, base bigint) RETURNS bigint
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    AS $$
declare
    seq bigint := case when exists (select from open_span(state.id)) then state.newest_seq + 1
        else jump_from(state.newest_seq, random()) end;
begin
    delete from spans where collection = state.id and base_seq <= (
        select base_seq from spans where collection = state.id and base_offset < state.purged_offset
        order by base_seq desc offset 1000 limit 1);
    insert into spans
    values (state.id, seq, base, state.newest_seq, pg_postmaster_start_time(), row_origin(pg_current_xact_id()::xid));
    return seq;
end $$;


--
-- Name: store_results(uuid, bigint, stratalog.outcome[], uuid, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.store_results(caller_id uuid, request bigint, new_results stratalog.outcome[], target uuid DEFAULT NULL::uuid, new_checksum bigint DEFAULT NULL::bigint, new_position bigint DEFAULT NULL::bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
begin
    insert into requests
    values (caller_id, request, new_results::text, current_log_micros(), target, new_checksum, new_position)
    on conflict (caller) do update
    set number = excluded.number, results = excluded.results, log_micros = excluded.log_micros,
        collection = excluded.collection, checksum = excluded.checksum, input_position = excluded.input_position
    where requests.number < excluded.number;
    if not found then
        raise 'request % was superseded', request using errcode = 'serialization_failure';
    end if;
    return new_results;
end $$;


--
-- Name: tick_clock(bytea, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.tick_clock(client_host bytea, client_uptime bigint) RETURNS bigint
    LANGUAGE plpgsql
    AS $$
declare
    tick clock;
    micros bigint;
begin
    select * into tick from clock for no key update;
    micros := after_batches(coalesce(read_clock(), tick.log_micros + greatest(0, case when tick.host = client_host
        then least(current_unix_micros() - tick.unix_micros, client_uptime - tick.uptime_micros) end)));
    update clock
    set log_micros = micros, unix_micros = current_unix_micros(), host = client_host, uptime_micros = client_uptime
    where singleton;
    return micros;
end $$;


--
-- Name: try_lock_for_save(uuid, bytea, bigint, bigint, boolean); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.try_lock_for_save(target uuid, cursor_name bytea, expected bigint, upto bigint, purge boolean) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
begin
    if not purge then
        -- This is the condition of the fast path in `move_cursor`.
        perform from cursors
        where collection = target and name = cursor_name and generation = expected and log_offset <= upto
            and (select upto >= purged_offset from collections where id = target)
        for no key update skip locked;
        if found then
            return true;
        end if;
    end if;
    perform from collections where id = target for no key update skip locked;
    if not found then
        return false;
    end if;
    perform from cursors where collection = target and name = cursor_name for no key update skip locked;
    if found then
        return true;
    end if;
    return not exists (select from cursors where collection = target and name = cursor_name);
end $$;


--
-- Name: unsettled_collections(bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.unsettled_collections(cursor_name bytea) RETURNS TABLE(id uuid, next_offset bigint, consumed bigint)
    LANGUAGE sql STABLE
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    AS $$
    select id, next_offset,
        (select greatest(log_offset, purged_offset) from cursors where collection = id and name = cursor_name)
    from (
        select * from collections where has_records and settled_cursor < cursor_name
        union all select * from collections where has_records and settled_cursor > cursor_name
    ) unsettled
$$;


--
-- Name: attributes; Type: TABLE; Schema: stratalog; Owner: -
--

CREATE TABLE stratalog.attributes (
    collection uuid NOT NULL,
    key bytea NOT NULL,
    value bytea NOT NULL
);


--
-- Name: batches; Type: TABLE; Schema: stratalog; Owner: -
--

CREATE TABLE stratalog.batches (
    collection uuid NOT NULL,
    first_offset bigint NOT NULL,
    record_count integer NOT NULL,
    unix_micros bigint NOT NULL,
    log_micros bigint NOT NULL,
    records bytea NOT NULL,
    is_group boolean NOT NULL
)
WITH (autovacuum_vacuum_scale_factor='0.05', toast.autovacuum_vacuum_scale_factor='0.05');
ALTER TABLE ONLY stratalog.batches ALTER COLUMN records SET STORAGE EXTERNAL;


--
-- Name: clock; Type: TABLE; Schema: stratalog; Owner: -
--

CREATE TABLE stratalog.clock (
    singleton boolean DEFAULT true NOT NULL,
    log_micros bigint NOT NULL,
    unix_micros bigint NOT NULL,
    host bytea,
    uptime_micros bigint
);


--
-- Name: cursors; Type: TABLE; Schema: stratalog; Owner: -
--

CREATE TABLE stratalog.cursors (
    collection uuid NOT NULL,
    name bytea NOT NULL,
    log_offset bigint NOT NULL,
    generation bigint NOT NULL
)
WITH (fillfactor='50');


--
-- Name: epochs; Type: TABLE; Schema: stratalog; Owner: -
--

CREATE TABLE stratalog.epochs (
    writer uuid NOT NULL,
    number bigint NOT NULL,
    log_micros bigint NOT NULL
);


--
-- Name: metadata; Type: TABLE; Schema: stratalog; Owner: -
--

CREATE TABLE stratalog.metadata (
    version integer NOT NULL,
    log_id uuid NOT NULL,
    is_migrated boolean DEFAULT false NOT NULL
);


--
-- Name: requests; Type: TABLE; Schema: stratalog; Owner: -
--

CREATE TABLE stratalog.requests (
    caller uuid NOT NULL,
    number bigint NOT NULL,
    results text NOT NULL,
    log_micros bigint NOT NULL,
    collection uuid,
    checksum bigint,
    input_position bigint
)
WITH (fillfactor='50');


--
-- Name: spans; Type: TABLE; Schema: stratalog; Owner: -
--

CREATE TABLE stratalog.spans (
    collection uuid NOT NULL,
    base_seq bigint NOT NULL,
    base_offset bigint NOT NULL,
    previous_seq bigint NOT NULL,
    server_start timestamp with time zone NOT NULL,
    origin text NOT NULL
);


--
-- Data for Name: attributes; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.attributes (collection, key, value) FROM stdin;
72cb49a9-6634-55e9-a276-5223b77ca40f	\\x6d6f64656c	\\x616c6c2d4d696e694c4d2d4c362d7632
72cb49a9-6634-55e9-a276-5223b77ca40f	\\x62696e617279	\\x00ff
\.


--
-- Data for Name: batches; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.batches (collection, first_offset, record_count, unix_micros, log_micros, records, is_group) FROM stdin;
72cb49a9-6634-55e9-a276-5223b77ca40f	1	8	1798563532439777	1798563532438762	\\x7a00000011c6efec0100010f01000000030000000f0000000d000000390000000000003f000080bec2160100616e61c3af7665207465787420e29c9373333a2f2f6275636b65742f610400000004000270616765030000000000000005000373636f72659a9999999999b93f0500017469746c65010000004105000464726166740025000000ed8c76e00102020101000000030000000000000000000000000000000000008000000000ffffff7f628d000000a9d2a005010100080100000000000000000000000000000074000000610600000005000064726166740300026d696e00000000000000800400057461677302000000010000007800000000040006696e7473020000000100000000000000feffffffffffffff060007666c6f61747302000000000000000000e03f0000000000000080050008666c6167730200000001004200000045c99f200100010b010000000300000000000000000000001d0000000100c07f0000803f0000004063020000000400056e6f6e65000000000300036e616e010000000000f87f5700000031cea61501020008010000000000000000000000000000003e00000064020000000600097370617273650200000001000000050000000000003f0000004005000a776f72647301000000070000000000c03f05000000736576656e1900000069eeb481010300000100000000000000000000000000000000000000621d0000002240c8d2010101080100000000000000000000000000000004000000650000000019000000071dc1b701040000010000000000000000000000000000000000000066	f
72cb49a9-6634-55e9-a276-5223b77ca40f	9	1	1798563532449995	1798563532448933	\\xeb120000dfa742a6010201030700000003000000c01200000000000000000000000000000000003f000080bf6368756e6b2d306368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e20	f
72cb49a9-6634-55e9-a276-5223b77ca40f	10	1	1798563532475069	1798563532474004	\\xeb1200001fd607c5010201030700000003000000c01200000000000000000000000040400000003f000080bf6368756e6b2d336368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e20	f
72cb49a9-6634-55e9-a276-5223b77ca40f	11	1	1798563532481746	1798563532480678	\\xeb120000d4249fce010201030700000003000000c012000000000000000000000000c0400000003f000080bf6368756e6b2d366368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e20	f
72cb49a9-6634-55e9-a276-5223b77ca40f	12	1	1798563532487694	1798563532486626	\\xeb1200008fb612a9010201030700000003000000c01200000000000000000000000010410000003f000080bf6368756e6b2d396368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e20	f
ef6c35cd-6ef1-54c9-b122-1f41fcc51a4c	21	2	1798563532488889	1798563532487822	\\x7d140000d5a7432a0102010309000000030000005014000000000000000000000000f0420000003f000080bf6368756e6b2d3132306368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e206368756e6b20313230206f662061206c6f6e6720746578742e207d140000b93959ef0102010309000000030000005014000000000000000000000000f2420000003f000080bf6368756e6b2d3132316368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e206368756e6b20313231206f662061206c6f6e6720746578742e20	f
ef6c35cd-6ef1-54c9-b122-1f41fcc51a4c	23	2	1798563532489966	1798563532488898	\\x7d1400004c9d077b0102010309000000030000005014000000000000000000000000f4420000003f000080bf6368756e6b2d3132326368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e206368756e6b20313232206f662061206c6f6e6720746578742e207d14000020031dbe0102010309000000030000005014000000000000000000000000f6420000003f000080bf6368756e6b2d3132336368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e206368756e6b20313233206f662061206c6f6e6720746578742e20	f
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	1	8	1798563532439777	1798563532438762	\\x7a00000011c6efec0100010f01000000030000000f0000000d000000390000000000003f000080bec2160100616e61c3af7665207465787420e29c9373333a2f2f6275636b65742f610400000004000270616765030000000000000005000373636f72659a9999999999b93f0500017469746c65010000004105000464726166740025000000ed8c76e00102020101000000030000000000000000000000000000000000008000000000ffffff7f628d000000a9d2a005010100080100000000000000000000000000000074000000610600000005000064726166740300026d696e00000000000000800400057461677302000000010000007800000000040006696e7473020000000100000000000000feffffffffffffff060007666c6f61747302000000000000000000e03f0000000000000080050008666c6167730200000001004200000045c99f200100010b010000000300000000000000000000001d0000000100c07f0000803f0000004063020000000400056e6f6e65000000000300036e616e010000000000f87f5700000031cea61501020008010000000000000000000000000000003e00000064020000000600097370617273650200000001000000050000000000003f0000004005000a776f72647301000000070000000000c03f05000000736576656e1900000069eeb481010300000100000000000000000000000000000000000000621d0000002240c8d2010101080100000000000000000000000000000004000000650000000019000000071dc1b701040000010000000000000000000000000000000000000066	f
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	9	1	1798563532449995	1798563532448933	\\xeb120000dfa742a6010201030700000003000000c01200000000000000000000000000000000003f000080bf6368756e6b2d306368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e206368756e6b2030206f662061206c6f6e6720746578742e20	f
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	10	1	1798563532475069	1798563532474004	\\xeb1200001fd607c5010201030700000003000000c01200000000000000000000000040400000003f000080bf6368756e6b2d336368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e206368756e6b2033206f662061206c6f6e6720746578742e20	f
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	11	1	1798563532481746	1798563532480678	\\xeb120000d4249fce010201030700000003000000c012000000000000000000000000c0400000003f000080bf6368756e6b2d366368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e206368756e6b2036206f662061206c6f6e6720746578742e20	f
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	12	1	1798563532487694	1798563532486626	\\xeb1200008fb612a9010201030700000003000000c01200000000000000000000000010410000003f000080bf6368756e6b2d396368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e206368756e6b2039206f662061206c6f6e6720746578742e20	f
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	13	1	1798563532580228	1798563532579230	\\x280000002fe116bf0103000010000000000000000000000000000000000000006f6e6c7920696e2074686520666f726b	f
00000000-0000-0000-0000-000000000007	1000	1	1798563532623149	1798563532622095	\\x24000000dff0bc9f010300000c000000000000000000000000000000000000006166746572206120736b6970	f
72cb49a9-6634-55e9-a276-5223b77ca40f	13	1	1798563532630718	1798563532629662	\\x1c000000072d75260103000004000000000000000000000000000000000000006c617374	f
\.


--
-- Data for Name: clock; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.clock (singleton, log_micros, unix_micros, host, uptime_micros) FROM stdin;
t	1798563532431404	1798563532432482	\\x766d	12185636355
\.


--
-- Data for Name: collections; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.collections (id, next_offset, newest_seq, purged_offset, deleted_offset, newest_unix_micros, newest_log_micros, has_records, fork_offset, name, stored_bytes, cursor_generation, settled_cursor) FROM stdin;
ef6c35cd-6ef1-54c9-b122-1f41fcc51a4c	25	1798563532448268	21	0	1798563532489966	1798563532488898	t	\N	\\x7175657565	21012	0	\\x
00000000-0000-0000-0000-000000000007	1001	1798563532610032	999	0	1798563532623149	1798563532622095	t	\N	\N	44	0	\\x
72cb49a9-6634-55e9-a276-5223b77ca40f	14	1798563532443047	0	0	1798563532630718	1798563532629662	t	\N	\\x706170657273	20036	4	\\x
3329f8f7-d3b0-53d8-894e-8a98770a2258	4	1798563532456013	3	3	1798563532485231	1798563532484163	f	\N	\N	0	2	\\x
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	14	1798563532586786	6	0	1798563532580228	1798563532579230	t	12	\\x666f726b	20048	0	\\x
\.


--
-- Data for Name: cursors; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.cursors (collection, name, log_offset, generation) FROM stdin;
72cb49a9-6634-55e9-a276-5223b77ca40f	\\x696e646578	4	1
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	\\x696e646578	6	0
ef6c35cd-6ef1-54c9-b122-1f41fcc51a4c	\\x776f726b6572	21	0
\.


--
-- Data for Name: epochs; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.epochs (writer, number, log_micros) FROM stdin;
\.


--
-- Data for Name: metadata; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.metadata (version, log_id, is_migrated) FROM stdin;
1	d3c47333-af26-4f4a-b553-364bb9d87a49	f
\.


--
-- Data for Name: requests; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.requests (caller, number, results, log_micros, collection, checksum, input_position) FROM stdin;
00000000-0000-0000-0000-000000000001	2	{"(done,13,1)"}	1798563532629928	72cb49a9-6634-55e9-a276-5223b77ca40f	5646210187422800350	0
151b1450-3ad0-41eb-9eea-45a0199effe8	34	{"(done,13,1)"}	1798563532630039	\N	\N	\N
\.


--
-- Data for Name: spans; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.spans (collection, base_seq, base_offset, previous_seq, server_start, origin) FROM stdin;
72cb49a9-6634-55e9-a276-5223b77ca40f	1798563532443034	0	0	2026-12-29 16:58:32.628916+00	48361 731
ef6c35cd-6ef1-54c9-b122-1f41fcc51a4c	1798563532448244	0	0	2026-12-29 16:58:32.628916+00	48361 733
3329f8f7-d3b0-53d8-894e-8a98770a2258	1798563532456010	0	0	2026-12-29 16:58:32.628916+00	48361 736
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	1798563532443034	0	0	2026-12-29 16:58:32.628916+00	
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	1798563532586785	12	1798563532443046	2026-12-29 16:58:32.628916+00	48361 771
00000000-0000-0000-0000-000000000007	1798563532610030	998	0	2026-12-29 16:58:32.628916+00	48361 776
\.


--
-- Name: attributes attributes_pkey; Type: CONSTRAINT; Schema: stratalog; Owner: -
--

ALTER TABLE ONLY stratalog.attributes
    ADD CONSTRAINT attributes_pkey PRIMARY KEY (collection, key);


--
-- Name: batches batches_pkey; Type: CONSTRAINT; Schema: stratalog; Owner: -
--

ALTER TABLE ONLY stratalog.batches
    ADD CONSTRAINT batches_pkey PRIMARY KEY (collection, first_offset);


--
-- Name: clock clock_pkey; Type: CONSTRAINT; Schema: stratalog; Owner: -
--

ALTER TABLE ONLY stratalog.clock
    ADD CONSTRAINT clock_pkey PRIMARY KEY (singleton);


--
-- Name: collections collections_pkey; Type: CONSTRAINT; Schema: stratalog; Owner: -
--

ALTER TABLE ONLY stratalog.collections
    ADD CONSTRAINT collections_pkey PRIMARY KEY (id);


--
-- Name: cursors cursors_pkey; Type: CONSTRAINT; Schema: stratalog; Owner: -
--

ALTER TABLE ONLY stratalog.cursors
    ADD CONSTRAINT cursors_pkey PRIMARY KEY (collection, name);


--
-- Name: epochs epochs_pkey; Type: CONSTRAINT; Schema: stratalog; Owner: -
--

ALTER TABLE ONLY stratalog.epochs
    ADD CONSTRAINT epochs_pkey PRIMARY KEY (writer);


--
-- Name: metadata metadata_pkey; Type: CONSTRAINT; Schema: stratalog; Owner: -
--

ALTER TABLE ONLY stratalog.metadata
    ADD CONSTRAINT metadata_pkey PRIMARY KEY (log_id);


--
-- Name: requests requests_pkey; Type: CONSTRAINT; Schema: stratalog; Owner: -
--

ALTER TABLE ONLY stratalog.requests
    ADD CONSTRAINT requests_pkey PRIMARY KEY (caller);


--
-- Name: spans spans_pkey; Type: CONSTRAINT; Schema: stratalog; Owner: -
--

ALTER TABLE ONLY stratalog.spans
    ADD CONSTRAINT spans_pkey PRIMARY KEY (collection, base_seq);


--
-- Name: attributes_by_key; Type: INDEX; Schema: stratalog; Owner: -
--

CREATE INDEX attributes_by_key ON stratalog.attributes USING btree (key);


--
-- Name: batches_by_time; Type: INDEX; Schema: stratalog; Owner: -
--

CREATE INDEX batches_by_time ON stratalog.batches USING btree (log_micros);


--
-- Name: collections_with_records; Type: INDEX; Schema: stratalog; Owner: -
--

CREATE INDEX collections_with_records ON stratalog.collections USING btree (settled_cursor) WHERE has_records;


--
-- PostgreSQL database dump complete
--


