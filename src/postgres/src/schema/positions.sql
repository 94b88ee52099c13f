-- Spans, and the conversion between log offsets and SeqIds.
--
-- A function whose name ends with `_at` searches a collection's spans. Its counterpart with `_in` receives the newest
-- span, and searches only for a position before that.

-- Identifies the database and transaction that wrote a row. A dump or a template changes one of them.
-- The database's OID is taken from the name of its directory, which is cheaper than querying the catalog.
create function row_origin(writer xid) returns text language sql stable as $$
    select split_part(reverse(pg_relation_filepath('pg_class')), '/', 2) || ' ' || writer::text
$$;

-- Identifies a period in which the log cannot have gone back. Every way to lose commits either starts another server or
-- copies the rows.
create function current_history() returns text language plpgsql stable as $$
begin
    return (select extract(epoch from pg_postmaster_start_time()) || ' ' || row_origin(xmin) from metadata);
end $$;

-- Returns a collection's newest span, if it has one. The span is open if its next SeqId is certain to be unused.
create function newest_span(target uuid) returns table (span spans, is_open boolean) language sql stable as $$
    select spans, server_start = pg_postmaster_start_time() and origin = row_origin(xmin)
    from spans where collection = target order by base_seq desc limit 1
$$;

-- Returns the SeqId to jump to from `newest`. A clock that is behind, or would use up the SeqIds below 2^53, is
-- replaced by a distance that depends on `chance`, which is from 0 to 1.
create function jump_from(newest bigint, chance float8) returns bigint language sql as $$
    select case when micros between newest + 2 and 2 ^ 52 then micros
        else newest + (2 ^ 32 + chance * 2 ^ 36)::bigint end
    from current_unix_micros() micros
$$;

create function continue_seq_ids(next_seq bigint) returns void language sql as $$
    update metadata set min_seq = next_seq where min_seq < next_seq
$$;

-- Starts a span after log offset `base` of a locked collection. Of the spans that start before the purge point, the
-- newest 1,000 are kept.
create function start_span(state collections, base bigint) returns spans language plpgsql as $$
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

-- Returns the SeqId of a committed log offset.
create function seq_at(target uuid, log_offset bigint) returns bigint language plpgsql stable as $$
begin
    return coalesce((
        select base_seq + (log_offset - base_offset) from spans
        where collection = target and base_offset < log_offset order by base_seq desc limit 1), 0);
end $$;

create function seq_in(newest spans, log_offset bigint) returns bigint language sql stable as $$
    select case
        when log_offset > newest.base_offset then newest.base_seq + (log_offset - newest.base_offset)
        when log_offset > 0 then seq_at(newest.collection, log_offset)
        else 0
    end
$$;

-- Returns the last SeqId up to `seq` that is in the collection's history.
create function previous_seq_at(target uuid, seq bigint) returns bigint language plpgsql stable as $$
begin
    return least(seq, coalesce(
        (select previous_seq from spans where collection = target and base_seq > seq order by base_seq limit 1),
        (select newest_seq from collections where id = target), 0));
end $$;

create function previous_seq_in(state collections, newest spans, seq bigint) returns bigint language sql stable as $$
    select case
        when seq = 0 or seq between newest.base_seq and state.newest_seq then seq
        else previous_seq_at(state.id, seq)
    end
$$;

-- Returns the log offset of a SeqId that is in the collection's history.
create function known_offset_at(target uuid, seq bigint) returns bigint language plpgsql stable as $$
begin
    return coalesce((
        select base_offset + (seq - base_seq) from spans
        where collection = target and base_seq <= seq order by base_seq desc limit 1), 0);
end $$;

create function known_offset_in(newest spans, seq bigint) returns bigint language sql stable as $$
    select case
        when seq >= newest.base_seq then newest.base_offset + (seq - newest.base_seq)
        when seq > 0 then known_offset_at(newest.collection, seq)
        else 0
    end
$$;

-- Checks a SeqId that a caller has passed, and returns its log offset.
create function offset_at(target uuid, seq bigint) returns bigint language plpgsql stable strict as $$
declare
    previous bigint := previous_seq_at(target, seq);
begin
    if previous = seq then
        return known_offset_at(target, seq);
    end if;
    raise 'the SeqId is not in the history' using errcode = 'SL003', detail = seq || ' ' || previous;
end $$;
