-- Describes the table named $1, together with its TOAST table. `Table` in vacuum.rs explains the columns.
select server_version,
    -- A vacuum without the privilege would only send a warning, and report success.
    pg_has_role(main.relowner, 'usage') or pg_has_role(datdba, 'usage')
        or case when server_version >= 170000 then has_table_privilege(main.oid, 'maintain') else false end
        as may_vacuum,
    -- Autovacuum has no user. Unlike the type of a process, its user is visible to every role.
    exists (
        select from pg_locks join pg_stat_activity using (pid)
        where database = pg_database.oid and relation = main.oid and mode = 'ShareUpdateExclusiveLock'
            and usesysid is not null
    ) as is_being_vacuumed,
    pg_indexes_size(main.oid) + pg_indexes_size(main.reltoastrelid) as index_bytes,
    (
        select sum(greatest(relpages - relallvisible, 0)) * current_setting('block_size')::int
        from pg_class where oid in (main.oid, main.reltoastrelid)
    ) as leftover_bytes
from pg_class main, pg_database, cast(current_setting('server_version_num') as int) server_version
where main.oid = $1::text::regclass and datname = current_database()
