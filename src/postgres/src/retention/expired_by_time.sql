-- Finds the last record of each collection that is older than a cutoff. purgeable.sql completes the query.
--
-- $2 is the only collection to look at, or null for all.
-- $3 is the cutoff on the log's clock. If it is null, the cutoff is $4 microseconds ago.
with expired as (
    select collection as id, max(first_offset + record_count - 1) as upto
    from (
        select * from batches
        where ($2::uuid is null or collection = $2)
            and log_micros >= 0
            and log_micros < (select coalesce($3::bigint, read_clock() - $4::bigint))
        -- This keeps the planner from reading the whole table in the order of the groups.
        offset 0
    ) oldest
    group by collection
)
