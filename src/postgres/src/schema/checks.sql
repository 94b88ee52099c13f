-- The checks that precede and follow a write, and the check of readiness.

-- Runs before every write, and must keep its signature in all versions. Reading `metadata` locks the table
-- until the transaction ends, so a write either commits before a migration starts or sees its effect.
create function check_version(client_version int) returns boolean language plpgsql as $$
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

-- Waits for the writes in progress, and sets `is_migrated`. Returns its previous value.
create function set_migrated(new_value boolean, out previous boolean) language plpgsql as $$
begin
    lock table metadata;
    select is_migrated into previous from metadata;
    update metadata set is_migrated = new_value where log_id is not null;
end $$;

-- Runs at the end of every write, with the epochs of the writers on whose behalf it is made, in descending
-- order. Fails if any of them has committed in a later epoch. The error's detail lists their indexes, from 0.
--
-- The locks last until the commit, so a write that passes commits before any write from a later epoch. They
-- are taken last, so that a write that is merely slow or blocked does not hold up its successors.
create function check_epochs(writers uuid[], numbers bigint[]) returns boolean language plpgsql as $$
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

-- Appends `size` bytes to a new collection, makes the writes that accompany appends, and rolls them all back.
create function check_writable(size int) returns void language plpgsql as $$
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
