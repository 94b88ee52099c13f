//! What an open log promises: appends, readers, cursors, purges, background work, failures.

mod append_and_read;
mod append_options;
mod by_time;
mod chunked_sync;
mod clock;
mod closed_gives_no_name;
mod compact;
mod compact_in_background;
mod continue_at;
mod copy_has_its_own_id;
mod cursor_in_checkpoint;
mod cursors;
mod errors;
mod extremes;
mod failures;
mod failures_of_controls;
mod figures_count_what_is_committed;
mod fork;
mod full_volume;
mod group_commit;
mod in_memory;
mod last_handle;
mod maintenance_by_caller;
#[cfg(target_os = "linux")]
mod mapped_without_descriptor;
mod nobody_waits_forever;
mod preallocate;
mod producers;
mod purge;
mod purge_edges;
mod purge_many_segments;
mod purge_stress;
mod races;
mod readable_at_any_moment;
mod reader_after_freed_segments;
#[cfg(target_os = "linux")]
mod reader_keeps_no_freed_segment;
mod reader_rejoins_tail;
mod recycling;
#[cfg(target_os = "linux")]
mod refused_descriptors;
mod retention;
mod snapshot;
mod snapshot_integrity;
mod snapshot_is_not_written_to;
mod snapshot_target;
mod spares_follow_the_data;
mod stream_ids;
mod stream_names;
mod uncommitted_figures;
mod wakers_call_the_log;
