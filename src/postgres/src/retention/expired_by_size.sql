-- Finds the last record of each collection that exceeds a size limit. purgeable.sql completes the query.
--
-- $2 is the only collection to look at, or null for all.
-- $3 is the number of bytes to keep.
with oversized as (
    select id, stored_bytes, purged_offset, newest_log_micros
    from collections
    where has_records and stored_bytes > $3::bigint and ($2::uuid is null or id = $2)
),
-- A collection's boundary is the row that straddles the limit.
boundaries as (
    select *
    from oversized, lateral (
        -- No row is empty, so this limit only keeps the planner from sorting the whole collection.
        with oldest as (
            select * from batches where collection = id order by first_offset limit greatest(stored_bytes - $3, 0)
        ),
        measured as (
            select *, stored_bytes - sum(octet_length(records)) over up_to_this_row as newer_bytes
            from oldest
            window up_to_this_row as (order by first_offset rows unbounded preceding)
        )
        select * from measured where newer_bytes <= $3 order by first_offset limit 1
    ) boundary
),
-- The boundary expires too, unless it is part of a group or of the newest batch.
cutoffs as (
    select id, least(case when is_group then log_micros else log_micros + 1 end, newest_log_micros) as keep_from
    from boundaries
    -- The boundary may begin with records that are already purged, and those do not count.
    where newer_bytes + octet_length(records) - prefix_bytes(records, record_count, purged_offset + 1 - first_offset) > $3
),
expired as (
    select id, (
        select first_offset - 1 from batches where collection = id and log_micros >= keep_from order by first_offset limit 1
    ) as upto
    from cutoffs
)
