-- Selects the collections in `expired` whose purge point can move.
--
-- $1 is the name of the only cursor that blocks a purge, or null if all do.
select id, upto
from expired join collections using (id)
where upto > purged_offset
    and not exists (select from slowest_cursor(id, purged_offset, $1::bytea) where cursor_offset <= purged_offset)
