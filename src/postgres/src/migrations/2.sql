-- Upgrades version 1 to version 2, without rewriting the records.
--
-- Version 1 clients do not check the version when they write. Each of their writes uses a function or column
-- that is dropped or renamed here, so these names must not be reused.

lock table log, collections, calls, cursors, batches;

drop function locked, made, note, micros_now, append, advance, roll_back, drop_cursor, purge, free,
    delete_all, fork, continue_at;

alter table log rename to shard;
alter table shard rename id to log_id;
alter table shard rename databases to shard_names;
-- The earliest logs have no shard IDs, and version 0 marked a pending shard.
alter table shard alter log_id drop not null, add if not exists shard_id uuid;
update shard set shard_id = coalesce(shard_id, log_id), log_id = case when version > 0 then log_id end;
alter table shard alter shard_id set not null;
create view log as
select version, '00000000-0000-0000-0000-000000000000'::uuid as id, name, shard_names as databases from shard;
grant select on log to public;

alter table batches rename first to first_offset;
alter table batches rename count to record_count;
alter table batches rename micros to unix_micros;
alter table batches add is_group boolean not null default true;
create index batches_by_time on batches (unix_micros);

alter table collections rename next to next_offset;
alter table collections rename purged to purged_offset;
alter table collections rename micros to newest_unix_micros;
alter table collections rename filled to has_records;
alter index collections_filled rename to collections_with_records;
alter table collections add name bytea, add stored_bytes bigint not null default 0;
update collections set stored_bytes = size
from (select collection, sum(octet_length(records)) as size from batches group by collection) sizes
where id = collection;

alter table cursors rename applied to log_offset;

alter table calls rename to requests;
alter table requests rename micros to unix_micros;
alter index calls_pkey rename to requests_pkey;
