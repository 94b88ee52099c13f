-- The results of requests, and the deduplication of retries.
--
-- Most functions of the schema return one `outcome` per operation. They share these parameters:
--   target       the collection ID
--   caller_id    the caller ID
--   request      the caller's request number
--   expected     the generation that a cursor must have
--   may_wait     whether to wait for locks instead of returning 'locked', which only a list of one entry may do

-- The comments give the meaning of an outcome's other fields.
create type status as enum (
    'done',                 -- for an append: the first log offset, and the number of records
    'repeated',             -- the same, for a batch that had already been appended
    'offset_mismatch',      -- the next log offset
    'out_of_sequence',      -- the producer's latest number
    'sequence_reused',      -- the sequence number belongs to a different or deleted batch
    'records_lost',         -- the number is the last SeqId before the acknowledged records that were lost
    'purged',               -- the purge point, and the number of cursors that it has passed
    'blocked_by_cursor',    -- the cursor's log offset
    'cursor_not_found',     -- the number is the generation
    'cursor_reset',         -- the cursor has a different generation
    'log_wide_cursor',      -- the cursor cannot be removed from one collection
    'diverged',             -- the number is the last SeqId in the history before the requested one
    'locked',               -- someone else holds a lock
    'deletion_waits',       -- a consumer has yet to learn that the collection was deleted
    'not_empty',
    'too_many_attributes'
);

-- The result of one operation.
create type outcome as (status status, log_offset bigint, number bigint);

-- Outcomes in built-in types, which the client can decode, with the SeqId of each log offset.
create type response as (statuses text[], log_offsets bigint[], numbers bigint[], seq_ids bigint[]);

create function make_outcome(status status, log_offset bigint default 0, number bigint default 0)
returns outcome language sql immutable as $$
    select row(status, log_offset, number)::outcome
$$;

-- Returns the results of a single operation.
create function result(status status, log_offset bigint default 0, number bigint default 0)
returns outcome[] language sql immutable as $$
    select array[make_outcome(status, log_offset, number)]
$$;

-- Converts results for the client, given the newest span of each one's collection.
create function report_list(newest spans[], results outcome[]) returns response language plpgsql stable as $$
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

-- Converts the result of a single operation. The function is volatile, so that it sees a span that the same statement
-- has started.
create function report(target uuid, results outcome[]) returns response language plpgsql as $$
begin
    return report_list(array(select span from newest_span(target)), results);
end $$;

-- Makes the commit wait for a standby, even if the transaction has neither changed nor locked a row.
create function require_standby() returns void language sql as $$
    select pg_logical_emit_message(true, 'stratalog', '')
$$;

-- Returns the stored results of a request, or null if it has not been executed.
create function load_results(caller_id uuid, request bigint) returns outcome[] language plpgsql as $$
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

-- Stores the latest request of several callers. `first_numbers` has the lowest number that this transaction has
-- executed for each, and the function fails if another transaction has executed that too.
create function store_requests(entries requests[], first_numbers bigint[]) returns void language plpgsql as $$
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

-- Returns the row for the results of a caller that is not a producer.
create function request_entry(caller_id uuid, request bigint, results outcome[], log_micros bigint)
returns requests language sql stable as $$
    select row(caller_id, request, results::text, log_micros, null, null, null)::requests
$$;

-- Stores and returns the results of a request.
create function store_results(caller_id uuid, request bigint, results outcome[])
returns outcome[] language plpgsql set plan_cache_mode = force_generic_plan as $$
begin
    perform store_requests(array[request_entry(caller_id, request, results, current_log_micros())], array[request]);
    return results;
end $$;

-- Deletes stored results: after one day for requests, and for producers only if their ID encodes a time to live
-- (see `ProducerId::temporary`). Epochs are kept for 30 days. Waiting for a row could deadlock with an append.
create function expire_requests() returns void language sql as $$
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
