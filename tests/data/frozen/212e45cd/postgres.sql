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
	start integer,
	size integer,
	record_count integer,
	repeat_since bigint,
	producer uuid,
	sequence bigint,
	checksum bigint,
	input_position bigint,
	required_offset bigint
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
    'deletion_waits',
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
-- Name: payload_slice; Type: TYPE; Schema: stratalog; Owner: -
--

CREATE TYPE stratalog.payload_slice AS (
	start integer,
	size integer,
	record_count integer
);


SET default_tablespace = '';

SET default_table_access_method = heap;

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
-- Name: decision; Type: TYPE; Schema: stratalog; Owner: -
--

CREATE TYPE stratalog.decision AS (
	results stratalog.outcome[],
	accepted stratalog.payload_slice[],
	record_count integer,
	size integer,
	producers stratalog.requests[],
	first_sequences bigint[]
);


--
-- Name: new_row; Type: TYPE; Schema: stratalog; Owner: -
--

CREATE TYPE stratalog.new_row AS (
	collection uuid,
	first_offset bigint,
	unix_micros bigint,
	log_micros bigint,
	records stratalog.payload_slice,
	is_group boolean
);


--
-- Name: part_input; Type: TYPE; Schema: stratalog; Owner: -
--

CREATE TYPE stratalog.part_input AS (
	id uuid,
	hex_name text,
	first_batch integer,
	last_batch integer,
	first_slice integer,
	last_slice integer
);


--
-- Name: response; Type: TYPE; Schema: stratalog; Owner: -
--

CREATE TYPE stratalog.response AS (
	statuses text[],
	log_offsets bigint[],
	numbers bigint[],
	seq_ids bigint[]
);


--
-- Name: save_input; Type: TYPE; Schema: stratalog; Owner: -
--

CREATE TYPE stratalog.save_input AS (
	target uuid,
	cursor_name bytea,
	expected bigint,
	seq bigint,
	purge boolean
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
        return results;
    end if;
    return store_results(caller_id, request, move_cursor(target, cursor_name, expected, upto));
end $$;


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
-- Name: advance_cursors(stratalog.save_input[], boolean[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.advance_cursors(saves stratalog.save_input[], has_locks boolean[], OUT newest stratalog.spans[], OUT results stratalog.outcome[]) RETURNS record
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: after_batches(bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.after_batches(micros bigint) RETURNS bigint
    LANGUAGE plpgsql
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
-- Name: append_batches(uuid[], uuid, bigint, boolean, bytea, stratalog.part_input[], stratalog.batch_input[], stratalog.payload_slice[], uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.append_batches(targets uuid[], caller_id uuid, request bigint, may_wait boolean, payload bytea, parts stratalog.part_input[], inputs stratalog.batch_input[], slices stratalog.payload_slice[], known_collection uuid, known_seq bigint) RETURNS stratalog.response
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_bitmapscan TO 'off'
    AS $$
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
    settled_cursor bytea DEFAULT '\x'::bytea NOT NULL,
    notice_unix_micros bigint
)
WITH (fillfactor='50');


--
-- Name: appended_rows(stratalog.collections, stratalog.part_input, stratalog.decision, stratalog.payload_slice[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.appended_rows(state stratalog.collections, part stratalog.part_input, decided stratalog.decision, slices stratalog.payload_slice[]) RETURNS stratalog.new_row[]
    LANGUAGE plpgsql IMMUTABLE
    AS $$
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


--
-- Name: appended_state(stratalog.collections, stratalog.spans, stratalog.part_input, stratalog.decision, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.appended_state(state stratalog.collections, newest stratalog.spans, part stratalog.part_input, decided stratalog.decision, log_micros bigint) RETURNS stratalog.collections
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: changed_collections(pg_snapshot, text); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.changed_collections(old_snapshot pg_snapshot, old_server text, OUT snapshot pg_snapshot, OUT server text, OUT changed uuid[]) RETURNS record
    LANGUAGE plpgsql STABLE
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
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


--
-- Name: check_epochs(uuid[], bigint[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.check_epochs(writers uuid[], numbers bigint[]) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
declare
    highest bigint;
    ended int[];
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
            ended := ended || i - 1;
        end if;
    end loop;
    if ended is not null then
        raise 'a write from a later epoch has committed' using errcode = 'SL002', detail = array_to_string(ended, ' ');
    end if;
    return true;
end $$;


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
-- Name: check_move(stratalog.collections, stratalog.cursors, bigint, bigint, boolean); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.check_move(state stratalog.collections, stored stratalog.cursors, expected bigint, upto bigint, is_forward boolean) RETURNS stratalog.outcome
    LANGUAGE plpgsql STABLE
    AS $$
begin
    if coalesce(stored.generation, state.cursor_generation) <> expected then
        return make_outcome('cursor_reset');
    elsif stored.log_offset is null and not is_forward then
        return make_outcome('cursor_not_found');
    elsif is_forward and upto < stored.log_offset or not is_forward and upto > stored.log_offset then
        return make_outcome('blocked_by_cursor', stored.log_offset);
    elsif stored.log_offset is distinct from upto and upto < state.purged_offset then
        return purged_outcome(state);
    end if;
    return make_outcome('done', upto, expected);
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
        perform append_batches(
            array[id], id, 1, may_wait => true, payload => repeat('x', size)::bytea,
            parts => array[row(id, null, 1, 1, 1, 1)::part_input],
            inputs => array[row(1, size, 1, null, null, null, null, null, null)::batch_input],
            slices => array[row(1, size, 1)::payload_slice], known_collection => null, known_seq => 0);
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
    elsif start > state.next_offset and has_waiting_deletion(state) then
        return result('deletion_waits');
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
    refused uuid[];
begin
    -- A conflict locks the row even if it is not updated.
    with moved as (
        insert into collections (id, next_offset, purged_offset)
        select id, start, start - 1 from unnest(targets, starts) positions (id, start) order by id
        on conflict (id) do update
        set next_offset = excluded.next_offset, purged_offset = excluded.purged_offset
        where not collections.has_records and collections.next_offset < excluded.next_offset
            and not has_waiting_deletion(collections)
        returning id
    )
    select array_agg(id) into moved_ids from moved;
    -- The purge point takes one SeqId, however many log offsets were skipped.
    update collections set newest_seq = (start_span(collections, purged_offset - 1)).base_seq + 1
    where id = any(moved_ids) and purged_offset > 0;
    update cursors set log_offset = (select purged_offset from collections where id = collection)
    where collection = any(moved_ids);
    refused := array(select id from collections where id = any(targets) and (has_records or has_waiting_deletion(collections)));
    insert into cursors
    select id, cursor_name, purged_offset, cursor_generation
    from unnest(targets, cursor_names) positions (id, cursor_name) join collections using (id)
    where cursor_name is not null and id <> all(refused)
    on conflict do nothing;
    return refused;
end $$;


--
-- Name: continue_seq_ids(bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.continue_seq_ids(next_seq bigint) RETURNS void
    LANGUAGE sql
    AS $$
    update metadata set min_seq = next_seq where min_seq < next_seq
$$;


--
-- Name: current_history(); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.current_history() RETURNS text
    LANGUAGE plpgsql STABLE
    AS $$
begin
    return (select extract(epoch from pg_postmaster_start_time()) || ' ' || row_origin(xmin) from metadata);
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
-- Name: decide_batch(stratalog.collections, stratalog.payload_slice[], bigint, stratalog.batch_input, stratalog.requests, bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.decide_batch(state stratalog.collections, accepted stratalog.payload_slice[], end_offset bigint, input stratalog.batch_input, previous stratalog.requests, payload bytea) RETURNS stratalog.outcome
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: decide_part(stratalog.collections, stratalog.part_input, stratalog.batch_input[], stratalog.requests[], bytea, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.decide_part(state stratalog.collections, part stratalog.part_input, inputs stratalog.batch_input[], latest stratalog.requests[], payload bytea, log_micros bigint) RETURNS stratalog.decision
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: delete_collections(uuid, uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.delete_collections(target uuid, caller_id uuid, request bigint) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
declare
    state collections;
    results outcome[];
    kept bytea[];
begin
    if target is not null then
        -- The row must exist to record the new generation.
        state := lock_collection(target);
    end if;
    perform from collections where target is null or id = target order by id for no key update;
    results := load_results(caller_id, request);
    if results is not null then
        return results;
    end if;
    if state.next_offset > 1 then
        -- If the collection is deleted already, the cursors that it lacks have passed that deletion. The lock keeps a
        -- cursor from being retired before its new row is visible.
        kept := array(
            select name from cursors log_wide
            where collection = all_collections() and (state.deleted_offset < state.next_offset - 1
                or exists (select from cursors own where own.collection = target and own.name = log_wide.name))
            for key share of log_wide);
    end if;
    delete from cursors where target is null or collection = target;
    insert into cursors select target, name, state.next_offset - 1, state.cursor_generation + 2 from unnest(kept) name;
    delete from attributes where target is null or collection = target;
    update collections
    set purged_offset = next_offset - 1, has_records = false, cursor_generation = cursor_generation + 2,
        name = null, deleted_offset = next_offset - 1, fork_offset = null,
        notice_unix_micros = case when cardinality(kept) > 0 then
            coalesce(case when deleted_offset = next_offset - 1 then notice_unix_micros end, current_unix_micros())
        end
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
        perform update_notices(array[target]);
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

CREATE FUNCTION stratalog.delete_purged_batches(targets uuid[], max_rows integer, OUT found_rows bigint, OUT deleted_bytes bigint) RETURNS record
    LANGUAGE plpgsql
    AS $$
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
-- Name: execute_append(stratalog.collections[], uuid, bigint, bytea, stratalog.part_input[], stratalog.batch_input[], stratalog.payload_slice[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.execute_append(states stratalog.collections[], caller_id uuid, request bigint, payload bytea, parts stratalog.part_input[], inputs stratalog.batch_input[], slices stratalog.payload_slice[]) RETURNS stratalog.response
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: expire_requests(); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.expire_requests() RETURNS void
    LANGUAGE sql
    AS $$
    delete from epochs where writer = any(array(
        select writer from epochs where ((select read_clock()) - log_micros) / 60000000 > 30 * 24 * 60
        for update skip locked));
    delete from requests where caller = any(array(
        select caller from requests where ((select read_clock()) - log_micros) / 60000000 > case
            when collection is null then 24 * 60
            when caller::text like '9d5c7e31-____-80%'
                then get_byte(uuid_send(caller), 4) * 256 + get_byte(uuid_send(caller), 5)
        end
        for update skip locked))
$$;


--
-- Name: find_pages(uuid[], bigint[], bigint[], bigint[], bigint[], bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.find_pages(targets uuid[], offsets bigint[], seqs bigint[], max_records bigint[], max_bytes bigint[], records_left bigint, bytes_left bigint) RETURNS TABLE(request integer, state stratalog.collections, newest stratalog.spans, purged_seq bigint, valid_seq bigint, start_offset bigint, start_seq bigint, first_row bigint, last_row bigint)
    LANGUAGE plpgsql STABLE ROWS 10
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_bitmapscan TO 'off'
    AS $$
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


--
-- Name: find_rows(uuid, bigint, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.find_rows(target uuid, start bigint, stop bigint, max_bytes bigint) RETURNS TABLE(first_row bigint, last_row bigint, record_count bigint, size bigint)
    LANGUAGE sql STABLE
    AS $$
    select min(first_offset), max(first_offset), least(max(end_offset), stop) - start, max(total_bytes)
    from (
        select first_offset, first_offset + record_count as end_offset, octet_length(records) as row_bytes,
            sum(octet_length(records)) over (order by first_offset) as total_bytes
        from batches
        where collection = target and first_offset >= (select * from row_at(target, start)) and first_offset < stop
        order by first_offset limit 1000
    ) candidates where total_bytes - row_bytes < max_bytes
$$;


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
                newest_log_micros, newest_seq, purged_offset as source_purged, deleted_offset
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
            from cursors, origin
            -- A consumer of all collections has nothing of the fork yet, so it has to start at the fork's first record.
            where collection = source and name <> all(array(select name from cursors where collection = all_collections()))
        )
        update collections
        set next_offset = origin.next_offset, purged_offset = origin.purged_offset, deleted_offset = origin.deleted_offset,
            fork_offset = origin.next_offset - 1, newest_seq = origin.newest_seq,
            newest_unix_micros = origin.newest_unix_micros, newest_log_micros = origin.newest_log_micros,
            has_records = origin.purged_offset < origin.next_offset - 1, settled_cursor = '',
            stored_bytes = (select coalesce(sum(size), 0) from copied_batches)
        from origin where id = target
        returning result('done', origin.next_offset - 1) into results;
        perform update_notices(array[target]);
    end if;
    return store_results(caller_id, request, results);
end $$;


--
-- Name: has_notice(bigint, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.has_notice(purged_offset bigint, deleted_offset bigint, cursor_offset bigint) RETURNS boolean
    LANGUAGE sql IMMUTABLE
    AS $$
    select coalesce(cursor_offset between 1 and deleted_offset, purged_offset > deleted_offset)
$$;


--
-- Name: has_waiting_deletion(stratalog.collections); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.has_waiting_deletion(state stratalog.collections) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
begin
    return state.deleted_offset > 0 and exists (
        select from cursors own
        where own.collection = state.id and own.log_offset between 1 and state.deleted_offset
            and exists (select from cursors where collection = all_collections() and name = own.name));
end $$;


--
-- Name: is_unsettled_by(stratalog.collections, bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.is_unsettled_by(state stratalog.collections, cursor_name bytea) RETURNS boolean
    LANGUAGE sql IMMUTABLE
    AS $$
    select state.settled_cursor = cursor_name or not state.has_records and state.purged_offset > 0
$$;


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
-- Name: known_offset_in(stratalog.spans, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.known_offset_in(newest stratalog.spans, seq bigint) RETURNS bigint
    LANGUAGE sql STABLE
    AS $$
    select case
        when seq >= newest.base_seq then newest.base_offset + (seq - newest.base_seq)
        when seq > 0 then known_offset_at(newest.collection, seq)
        else 0
    end
$$;


--
-- Name: last_kept_seq(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.last_kept_seq(target uuid, seq bigint) RETURNS bigint
    LANGUAGE plpgsql STABLE
    AS $$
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
    elsif previous.number = request then
        -- The first attempt may not have been replicated yet.
        perform require_standby();
        return previous.results::outcome[];
    end if;
    return null;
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
-- Name: lock_collections(uuid[], boolean); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.lock_collections(targets uuid[], may_wait boolean) RETURNS stratalog.collections[]
    LANGUAGE plpgsql
    AS $$
declare
    states collections[];
begin
    if may_wait and cardinality(targets) = 1 then
        return array[lock_collection(targets[1])];
    end if;
    states := try_lock_collections(targets);
    if num_nulls(variadic states) > 0 and try_create_collections(targets) then
        return try_lock_collections(targets);
    end if;
    return states;
end $$;


--
-- Name: lock_cursor(uuid, bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.lock_cursor(target uuid, cursor_name bytea) RETURNS stratalog.cursors
    LANGUAGE plpgsql
    AS $$
declare
    stored cursors;
begin
    select * into stored from cursors where collection = target and name = cursor_name for no key update;
    if not found then
        perform lock_collection(target);
        select * into stored from cursors where collection = target and name = cursor_name for no key update;
    end if;
    return stored;
end $$;


--
-- Name: lock_purged_rows(uuid, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.lock_purged_rows(target uuid, purged bigint, upto bigint, OUT row_ids tid[], OUT size bigint) RETURNS record
    LANGUAGE plpgsql
    AS $$
begin
    select array_agg(ctid), coalesce(sum(octet_length(records)), 0) into row_ids, size from (
        select ctid, records from batches
        where collection = target and first_offset between (select * from row_at(target, purged + 1)) and upto
            and first_offset + record_count - 1 <= upto
        for update skip locked
    ) unneeded;
end $$;


--
-- Name: lock_saves(stratalog.save_input[], boolean); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.lock_saves(saves stratalog.save_input[], may_wait boolean) RETURNS boolean[]
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: make_outcome(stratalog.status, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.make_outcome(status stratalog.status, log_offset bigint DEFAULT 0, number bigint DEFAULT 0) RETURNS stratalog.outcome
    LANGUAGE sql IMMUTABLE
    AS $$
    select row(status, log_offset, number)::outcome
$$;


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
    stored cursors := lock_cursor(target, cursor_name);
    state collections := (select collections from collections where id = target);
    item outcome := check_move(state, stored, expected, upto, is_forward => true);
begin
    if item.status = 'done' then
        perform store_cursors(array[row(target, cursor_name, upto, expected)::cursors],
            case when stored.name is null and is_unsettled_by(state, cursor_name) then array[target] end);
    end if;
    return array[item];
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
-- Name: newest_span(uuid); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.newest_span(target uuid) RETURNS TABLE(span stratalog.spans, is_open boolean)
    LANGUAGE sql STABLE
    AS $$
    select spans, server_start = pg_postmaster_start_time() and origin = row_origin(xmin)
    from spans where collection = target order by base_seq desc limit 1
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
-- Name: peek_collections(uuid[], bytea[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.peek_collections(targets uuid[], cursor_names bytea[]) RETURNS TABLE(start_offset bigint, end_offset bigint, cursor_offset bigint, history text, keys bytea[], contents bytea[])
    LANGUAGE plpgsql STABLE
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_bitmapscan TO 'off'
    AS $$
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
-- Name: previous_seq_in(stratalog.collections, stratalog.spans, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.previous_seq_in(state stratalog.collections, newest stratalog.spans, seq bigint) RETURNS bigint
    LANGUAGE sql STABLE
    AS $$
    select case
        when seq = 0 or seq between newest.base_seq and state.newest_seq then seq
        else previous_seq_at(state.id, seq)
    end
$$;


--
-- Name: purge_collection(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.purge_collection(target uuid, seq bigint, OUT results stratalog.outcome[], OUT blocking_cursor bytea) RETURNS record
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_bitmapscan TO 'off'
    AS $$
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


--
-- Name: purge_collections(uuid[], bigint[], bytea, integer); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.purge_collections(targets uuid[], offsets bigint[], only_cursor bytea, max_deleted integer, OUT results stratalog.outcome[], OUT deleted_bytes bigint) RETURNS record
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: purge_expired(uuid[], uuid, bigint, bigint[], bytea, boolean); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.purge_expired(targets uuid[], caller_id uuid, request bigint, offsets bigint[], only_cursor bytea, may_wait boolean) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: purged_outcome(stratalog.collections); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.purged_outcome(state stratalog.collections) RETURNS stratalog.outcome
    LANGUAGE sql STABLE
    AS $$
    select make_outcome('purged', state.purged_offset, count(*))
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
-- Name: repeats_newest(stratalog.collections, stratalog.payload_slice[], stratalog.batch_input, bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.repeats_newest(state stratalog.collections, accepted stratalog.payload_slice[], input stratalog.batch_input, payload bytea) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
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


--
-- Name: report(uuid, stratalog.outcome[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.report(target uuid, results stratalog.outcome[]) RETURNS stratalog.response
    LANGUAGE plpgsql
    AS $$
begin
    return report_list(array(select span from newest_span(target)), results);
end $$;


--
-- Name: report_list(stratalog.spans[], stratalog.outcome[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.report_list(newest stratalog.spans[], results stratalog.outcome[]) RETURNS stratalog.response
    LANGUAGE plpgsql STABLE
    AS $$
declare
    item outcome;
    span spans;
    statuses text[];
    log_offsets bigint[];
    numbers bigint[];
    seq_ids bigint[];
begin
    for i in 1 .. cardinality(results) loop
        item := results[i];
        span := newest[i];
        statuses[i] := item.status::text;
        log_offsets[i] := item.log_offset;
        numbers[i] := item.number;
        seq_ids[i] := seq_in(span, item.log_offset);
    end loop;
    return row(statuses, log_offsets, numbers, seq_ids)::response;
end $$;


--
-- Name: request_entry(uuid, bigint, stratalog.outcome[], bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.request_entry(caller_id uuid, request bigint, results stratalog.outcome[], log_micros bigint) RETURNS stratalog.requests
    LANGUAGE sql STABLE
    AS $$
    select row(caller_id, request, results::text, log_micros, null, null, null)::requests
$$;


--
-- Name: require_standby(); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.require_standby() RETURNS void
    LANGUAGE sql
    AS $$
    select pg_logical_emit_message(true, 'stratalog', '')
$$;


--
-- Name: result(stratalog.status, bigint, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.result(status stratalog.status, log_offset bigint DEFAULT 0, number bigint DEFAULT 0) RETURNS stratalog.outcome[]
    LANGUAGE sql IMMUTABLE
    AS $$
    select array[make_outcome(status, log_offset, number)]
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
begin
    if results is not null then
        return results;
    end if;
    results := array[check_move(state, lock_cursor(target, cursor_name), expected, upto, is_forward => false)];
    if results[1].status = 'done' then
        results := result('done', upto, state.cursor_generation + 1);
        update collections set cursor_generation = cursor_generation + 2, settled_cursor = '' where id = target;
        update cursors set log_offset = upto, generation = results[1].number
        where collection = target and name = cursor_name;
    end if;
    return store_results(caller_id, request, results);
end $$;


--
-- Name: row_at(uuid, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.row_at(target uuid, log_offset bigint) RETURNS TABLE(row_offset bigint)
    LANGUAGE sql STABLE
    AS $$
    select first_offset from batches
    where collection = target and first_offset <= log_offset order by first_offset desc limit 1
$$;


--
-- Name: row_origin(xid); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.row_origin(writer xid) RETURNS text
    LANGUAGE sql STABLE
    AS $$
    select split_part(reverse(pg_relation_filepath('pg_class')), '/', 2) || ' ' || writer::text
$$;


--
-- Name: save_cursors(stratalog.save_input[], boolean); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.save_cursors(saves stratalog.save_input[], may_wait boolean, OUT reported stratalog.response, OUT deleted_bytes bigint) RETURNS record
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_bitmapscan TO 'off'
    AS $$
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
-- Name: seq_in(stratalog.spans, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.seq_in(newest stratalog.spans, log_offset bigint) RETURNS bigint
    LANGUAGE sql STABLE
    AS $$
    select case
        when log_offset > newest.base_offset then newest.base_seq + (log_offset - newest.base_offset)
        when log_offset > 0 then seq_at(newest.collection, log_offset)
        else 0
    end
$$;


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
-- Name: slowest_cursor(uuid, bigint, bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.slowest_cursor(target uuid, purged bigint, only_cursor bytea) RETURNS TABLE(cursor_name bytea, cursor_offset bigint)
    LANGUAGE sql STABLE
    AS $$
    select * from (
        select name, log_offset from cursors where collection = target
        union all select cursor_name, purged from missing_cursors(target)
    ) holding
    where only_cursor is null or name = only_cursor order by log_offset, name limit 1
$$;


--
-- Name: start_span(stratalog.collections, bigint); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.start_span(state stratalog.collections, base bigint) RETURNS stratalog.spans
    LANGUAGE plpgsql
    AS $$
declare
    seq bigint := case when (select is_open from newest_span(state.id)) then state.newest_seq + 1
        else jump_from(greatest(state.newest_seq, (select min_seq from metadata)), random()) end;
    started spans;
begin
    delete from spans where collection = state.id and base_seq <= (
        select base_seq from spans where collection = state.id and base_offset < state.purged_offset
        order by base_seq desc offset 1000 limit 1);
    insert into spans
    values (state.id, seq, base, state.newest_seq, pg_postmaster_start_time(), row_origin(pg_current_xact_id()::xid))
    returning * into started;
    return started;
end $$;


--
-- Name: store_collections(stratalog.collections[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.store_collections(states stratalog.collections[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
    insert into collections select * from unnest(states)
    on conflict (id) do update
    set next_offset = excluded.next_offset, newest_seq = excluded.newest_seq, purged_offset = excluded.purged_offset,
        newest_unix_micros = excluded.newest_unix_micros, newest_log_micros = excluded.newest_log_micros,
        has_records = excluded.purged_offset < excluded.next_offset - 1, name = excluded.name,
        stored_bytes = excluded.stored_bytes, settled_cursor = excluded.settled_cursor,
        -- The records bring each consumer to the collection, where it finds its notice.
        notice_unix_micros = case when excluded.next_offset = collections.next_offset then collections.notice_unix_micros end;
end $$;


--
-- Name: store_cursors(stratalog.cursors[], uuid[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.store_cursors(moved stratalog.cursors[], unsettled uuid[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
    insert into cursors select * from unnest(moved)
    on conflict (collection, name) do update set log_offset = excluded.log_offset;
    if cardinality(unsettled) > 0 then
        update collections set settled_cursor = '' where id = any(unsettled) and settled_cursor <> '';
        perform update_notices(unsettled);
    end if;
end $$;


--
-- Name: store_requests(stratalog.requests[], bigint[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.store_requests(entries stratalog.requests[], first_numbers bigint[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
declare
    stored int;
begin
    -- The order keeps two transactions from waiting for each other.
    insert into requests select * from unnest(entries) order by caller
    on conflict (caller) do update
    set number = excluded.number, results = excluded.results, log_micros = excluded.log_micros,
        collection = excluded.collection, checksum = excluded.checksum, input_position = excluded.input_position
    where requests.number < first_numbers[array_position(array(select caller from unnest(entries)), excluded.caller)];
    get diagnostics stored = row_count;
    if stored < cardinality(entries) then
        raise 'the request was superseded' using errcode = 'serialization_failure';
    end if;
end $$;


--
-- Name: store_results(uuid, bigint, stratalog.outcome[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.store_results(caller_id uuid, request bigint, results stratalog.outcome[]) RETURNS stratalog.outcome[]
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
begin
    perform store_requests(array[request_entry(caller_id, request, results, current_log_micros())], array[request]);
    return results;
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
-- Name: try_create_collections(uuid[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.try_create_collections(targets uuid[]) RETURNS boolean
    LANGUAGE plpgsql
    SET lock_timeout TO '5ms'
    AS $$
begin
    insert into collections (id)
    select target from unnest(targets) target where (select id from collections where id = target) is null order by target
    on conflict do nothing;
    return found;
exception when lock_not_available then
    if cardinality(targets) = 1 then
        return false;
    end if;
    return (select count(*) > 0 from unnest(targets) target where try_create_collections(array[target]));
end $$;


--
-- Name: try_lock_collections(uuid[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.try_lock_collections(targets uuid[]) RETURNS stratalog.collections[]
    LANGUAGE plpgsql
    AS $$
begin
    return array(
        select (select collections from collections where id = target for no key update skip locked)
        from unnest(targets) target);
end $$;


--
-- Name: unexpected_sequence(stratalog.collections, stratalog.batch_input, stratalog.requests); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.unexpected_sequence(state stratalog.collections, input stratalog.batch_input, previous stratalog.requests) RETURNS stratalog.outcome
    LANGUAGE plpgsql STABLE
    AS $$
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


--
-- Name: unsettled_collections(bytea); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.unsettled_collections(cursor_name bytea) RETURNS TABLE(id uuid, next_offset bigint, consumed bigint)
    LANGUAGE sql STABLE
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
-- Name: update_notices(uuid[]); Type: FUNCTION; Schema: stratalog; Owner: -
--

CREATE FUNCTION stratalog.update_notices(targets uuid[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
    update collections
    set notice_unix_micros = case when notice_unix_micros is null then current_unix_micros() end
    where id = any(targets) and not has_records and (notice_unix_micros is not null) <> exists (
        select from cursors log_wide
        where log_wide.collection = all_collections() and has_notice(purged_offset, deleted_offset,
            (select log_offset from cursors own where own.collection = id and own.name = log_wide.name)));
end $$;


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
WITH (autovacuum_vacuum_scale_factor='0.05', autovacuum_vacuum_cost_delay='0', toast.autovacuum_vacuum_scale_factor='0.05', toast.autovacuum_vacuum_cost_delay='0');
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
    is_migrated boolean DEFAULT false NOT NULL,
    min_seq bigint DEFAULT 0 NOT NULL
);


--
-- Data for Name: attributes; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.attributes (collection, key, value) FROM stdin;
72cb49a9-6634-55e9-a276-5223b77ca40f	\\x6d6f64656c	\\x616c6c2d4d696e694c4d2d4c362d7632
\.


--
-- Data for Name: batches; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.batches (collection, first_offset, record_count, unix_micros, log_micros, records, is_group) FROM stdin;
72cb49a9-6634-55e9-a276-5223b77ca40f	1	3	1799157462361565	1799157462352321	\\x7100000004b24a490100010f01000000030000000f0000000d000000300000000000003f000080be0000803f616e61c3af7665207465787420e29c9373333a2f2f6275636b65742f6103000000040002706167650300000000000000040005746167730200000001000000780000000005000464726166740025000000df0f5cee0102010101000000030000000000000000000000000000000000803f00000040000040406225000000bdbab3ec01010008010000000000000000000000000000000c00000061010000000500006472616674	f
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	1	3	1799157462361565	1799157462352321	\\x7100000004b24a490100010f01000000030000000f0000000d000000300000000000003f000080be0000803f616e61c3af7665207465787420e29c9373333a2f2f6275636b65742f6103000000040002706167650300000000000000040005746167730200000001000000780000000005000464726166740025000000df0f5cee0102010101000000030000000000000000000000000000000000803f00000040000040406225000000bdbab3ec01010008010000000000000000000000000000000c00000061010000000500006472616674	f
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	4	1	1799157462493697	1799157462492116	\\x2800000086ea9ff10102000010000000000000000000000000000000000000006f6e6c7920696e2074686520666f726b	f
ef6c35cd-6ef1-54c9-b122-1f41fcc51a4c	6	1	1799157462604104	1799157462602936	\\x1d00000044e593240102000005000000000000000000000000000000000000006a6f622035	f
760668d6-83e0-5d35-97cf-2ec3323fc730	2	1	1799157462701892	1799157462700595	\\x230000000a3c065b010200000b000000000000000000000000000000000000007365636f6e64206c696665	f
72cb49a9-6634-55e9-a276-5223b77ca40f	4	1	1799157462826116	1799157462824922	\\x1c000000072d75260103000004000000000000000000000000000000000000006c617374	f
\.


--
-- Data for Name: clock; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.clock (singleton, log_micros, unix_micros, host, uptime_micros) FROM stdin;
t	1799157462196517	1799157462197476	\\x766d	561993236
\.


--
-- Data for Name: collections; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.collections (id, next_offset, newest_seq, purged_offset, deleted_offset, newest_unix_micros, newest_log_micros, has_records, fork_offset, name, stored_bytes, cursor_generation, settled_cursor, notice_unix_micros) FROM stdin;
a11c011e-c710-4a11-8a11-5f3b9d27e640	1	0	0	0	0	0	f	\N	\N	0	0	\\x	\N
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	5	1799157462493613	0	0	1799157462493697	1799157462492116	t	3	\\x666f726b	259	0	\\x	\N
ef6c35cd-6ef1-54c9-b122-1f41fcc51a4c	7	1799157462555302	5	0	1799157462604104	1799157462602936	t	\N	\\x7175657565	37	0	\\x	\N
760668d6-83e0-5d35-97cf-2ec3323fc730	3	1799157462631966	1	1	1799157462701892	1799157462700595	t	\N	\\x7265626f726e	43	2	\\x	\N
a11c011e-1ea5-8e00-a7a2-9b8257b8dbe1	1	0	0	0	0	0	f	\N	\N	0	4	\\x	\N
f68066d9-024a-5491-bb6e-1f07c8622d97	2	1799157462760142	1	1	1799157462760234	1799157462758644	f	\N	\N	0	2	\\x	1799157462817890
72cb49a9-6634-55e9-a276-5223b77ca40f	5	1799157462360872	0	0	1799157462826116	1799157462824922	t	\N	\\x706170657273	247	0	\\x	\N
\.


--
-- Data for Name: cursors; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.cursors (collection, name, log_offset, generation) FROM stdin;
a11c011e-c710-4a11-8a11-5f3b9d27e640	\\x696e6465786572	0	0
72cb49a9-6634-55e9-a276-5223b77ca40f	\\x696e6465786572	3	0
72cb49a9-6634-55e9-a276-5223b77ca40f	\\x696e646578	3	0
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	\\x696e646578	3	0
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	\\x696e6465786572	4	0
ef6c35cd-6ef1-54c9-b122-1f41fcc51a4c	\\x696e6465786572	6	0
760668d6-83e0-5d35-97cf-2ec3323fc730	\\x696e6465786572	2	2
f68066d9-024a-5491-bb6e-1f07c8622d97	\\x696e6465786572	1	2
\.


--
-- Data for Name: epochs; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.epochs (writer, number, log_micros) FROM stdin;
\.


--
-- Data for Name: metadata; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.metadata (version, log_id, is_migrated, min_seq) FROM stdin;
1	525ef74a-ea06-4fa5-b65c-9399f210c0e9	f	0
\.


--
-- Data for Name: requests; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.requests (caller, number, results, log_micros, collection, checksum, input_position) FROM stdin;
9d5c7e31-0002-80b2-bb4e-478b99492706	6	{"(done,1,1)"}	1799157462758644	f68066d9-024a-5491-bb6e-1f07c8622d97	-6177352191178423186	0
00000000-0000-0000-0000-000000000001	2	{"(done,4,1)"}	1799157462824922	72cb49a9-6634-55e9-a276-5223b77ca40f	5646210187422800350	0
b7fdd9a5-0663-41f5-be45-6e4584772f35	18	{"(done,4,1)"}	1799157462824922	\N	\N	\N
\.


--
-- Data for Name: spans; Type: TABLE DATA; Schema: stratalog; Owner: -
--

COPY stratalog.spans (collection, base_seq, base_offset, previous_seq, server_start, origin) FROM stdin;
72cb49a9-6634-55e9-a276-5223b77ca40f	1799157462360868	0	0	2027-01-05 13:57:41.559562+00	5 744
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	1799157462360868	0	0	2027-01-05 13:57:41.559562+00	
2b3a6d70-f454-50af-b1b6-0fe8be8d22e3	1799157462493612	3	1799157462360871	2027-01-05 13:57:41.559562+00	5 760
ef6c35cd-6ef1-54c9-b122-1f41fcc51a4c	1799157462555296	0	0	2027-01-05 13:57:41.559562+00	5 765
760668d6-83e0-5d35-97cf-2ec3323fc730	1799157462631964	0	0	2027-01-05 13:57:41.559562+00	5 776
f68066d9-024a-5491-bb6e-1f07c8622d97	1799157462760141	0	0	2027-01-05 13:57:41.559562+00	5 791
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

CREATE INDEX collections_with_records ON stratalog.collections USING btree (settled_cursor) WHERE (has_records OR (notice_unix_micros IS NOT NULL));


--
-- PostgreSQL database dump complete
--


