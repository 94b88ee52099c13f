-- Selects the collections in `expired` whose purge point can move.
--
-- $1 is the name of the only cursor that blocks a purge, or null if all do.
select id, upto
from expired join collections using (id)
where upto > purged_offset
    and not exists (
        select from cursors
        where collection = id and log_offset <= purged_offset and ($1::bytea is null or cursors.name = $1)
    )
    and ($1 is not null or not exists (select from missing_cursors(id)))
