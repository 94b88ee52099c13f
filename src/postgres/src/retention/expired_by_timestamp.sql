-- Finds the last record of each collection that is older than a limit on the server's clock. purgeable.sql completes the query.
--
-- $2 is the only collection to look at, or null for all.
-- $3 is the limit in microseconds.
with expired as (
    select id, coalesce(oldest_kept.first_offset, next_offset) - 1 as upto
    from collections
    -- Timestamps never decrease within a collection.
    left join lateral (
        select first_offset from batches
        where collection = id and unix_micros >= (select current_unix_micros() - $3::bigint)
        order by first_offset
        limit 1
    ) oldest_kept on true
    where has_records and ($2::uuid is null or id = $2)
)
