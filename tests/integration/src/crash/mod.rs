//! What a crash, a power cut or a writer that recovers leaves to the next open and to followers.

mod exhaustive_power_cut;
mod follower;
mod follower_sees_close_after_failed_write;
mod follower_sees_rewritten_frames;
mod follower_sees_two_recoveries;
mod follower_shows_no_debris;
mod follower_shows_no_failed_write;
mod follower_takes_cursors_from_checkpoint;
mod power_cut;
mod power_cut_of_controls;
mod recovery;
mod recovery_cut_twice;
mod simulated_disk;
mod snapshot_cut_off;
