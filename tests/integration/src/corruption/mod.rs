//! Damage is found and repaired, and what is not damage is not called so.

mod verbs;

mod bits;
mod controls;
mod copies;
mod cursor_before_damage;
mod directory_is_held;
mod directory_under_load;
mod empty_segment;
mod exhaustive_bits;
mod file_systems;
mod files;
mod forks;
mod found_by_fuzzing;
mod freed_beside_readers;
mod freeing;
mod hostile_payload;
mod hostile_sizes;
mod kept_aside;
mod known_as_a_log;
mod lock_is_kept;
mod lost_headers;
mod misleading_headers;
mod power_cut;
mod random;
mod recycled_files;
mod repair;
mod right_checksums;
mod stale_frames;
mod truncation;
mod verify_beside_writer;
mod witness_cut_off;
