//! Tests for the `Log` API.

mod append_and_read;
mod append_options;
mod background_compaction;
mod chunked_sync;
mod compaction;
mod continue_at;
mod control_failures;
mod cursors;
#[cfg(target_os = "linux")]
mod descriptors;
mod errors;
mod failures;
mod follower;
mod fork;
mod full_volume;
mod group_commit;
mod in_memory;
mod manual_maintenance;
mod options;
mod permissions;
mod preallocate;
mod producers;
mod purge;
mod purge_stress;
mod races;
mod recycling;
mod retention;
mod snapshot;
mod snapshot_concurrency;
mod snapshot_integrity;
mod snapshot_isolation;
mod snapshot_target;
mod streams;
mod tailing;
mod timestamps;
mod wakers;
