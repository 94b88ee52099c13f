-- The log's own clock.

create function current_unix_micros() returns bigint language sql as $$
    select (extract(epoch from clock_timestamp()) * 1000000)::bigint
$$;

insert into clock (log_micros, unix_micros) values (current_unix_micros(), current_unix_micros());

-- Returns the time on the log's clock. Clients tick it several times a minute, so if the last tick seems to be
-- older, the server's clock may have jumped. The result is then null.
create function read_clock() returns bigint language plpgsql as $$
declare
    tick clock;
    elapsed bigint;
begin
    select * into tick from clock;
    elapsed := current_unix_micros() - tick.unix_micros;
    return case when elapsed between 0 and 60000000 then tick.log_micros + elapsed end;
end $$;

-- Returns the first time from `micros` on that is later than every batch.
create function after_batches(micros bigint) returns bigint language plpgsql as $$
begin
    return (select coalesce(max(log_micros) + 1, micros) from batches where log_micros >= micros);
end $$;

-- Advances the log's clock and returns its time. A possible jump counts only as far as an uptime confirms it.
create function tick_clock(client_host bytea, client_uptime bigint) returns bigint language plpgsql as $$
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

-- Returns the time with which to date a row. After a possible jump it ticks first, because a later tick could
-- otherwise add the whole gap to the row's age.
create function current_log_micros() returns bigint language sql as $$
    select coalesce(read_clock(), tick_clock(null, null))
$$;
