//! Lock ranks. A thread must acquire locks in increasing order of rank, which debug builds verify.
//!
//! Some locks are unranked. [`Engine::closing`](super::engine::Engine) is acquired before all others,
//! including a hub's locks. The locks inside a segment, notifier, task or group completion are acquired last,
//! except that a segment may lock the control state to look up purge points.

use crate::sync::{Layer, Rank};

/// Protects a follower's scan position.
pub(crate) const FOLLOWER: Rank = Rank::new(Layer::Log, 0, "follower");
/// Protects the retention policies and their progress. Followers do not use it.
pub(crate) const RETENTION: Rank = Rank::new(Layer::Log, 0, "retention");
/// Excludes changes to the metadata of all streams.
pub(crate) const ALL_STREAMS: Rank = Rank::new(Layer::Log, 1, "all streams");
/// Protects the commit times that retention by age tracks.
pub(crate) const AGES: Rank = Rank::new(Layer::Log, 1, "ages");
/// Makes purges wait for the first compaction after a crash.
pub(crate) const CATCH_UP: Rank = Rank::new(Layer::Log, 1, "catch-up");
/// Orders the changes to the metadata of one stream.
pub(crate) const STREAM: Rank = Rank::new(Layer::Log, 2, "stream");
/// Serializes compactions.
pub(crate) const COMPACTION: Rank = Rank::new(Layer::Log, 2, "compaction");
/// Serializes freeing segments and replacing their files.
pub(crate) const RECLAIM: Rank = Rank::new(Layer::Log, 3, "reclaim");
/// Protects the index of streams with unconsumed records.
pub(crate) const BACKLOG_INDEX: Rank = Rank::new(Layer::Log, 3, "backlog index");
/// Serializes checkpoints.
pub(crate) const CHECKPOINT: Rank = Rank::new(Layer::Log, 4, "checkpoint");
/// Protects the state of the two checkpoint files.
pub(crate) const CHECKPOINT_FILES: Rank = Rank::new(Layer::Log, 5, "checkpoint files");
/// Serializes syncs that are not part of a group commit.
pub(crate) const SYNC: Rank = Rank::new(Layer::Log, 6, "sync");
/// Protects the preallocated segment file.
pub(crate) const SPARE_FILE: Rank = Rank::new(Layer::Log, 7, "spare file");
/// Protects the pool of recycled files.
pub(crate) const RECYCLED: Rank = Rank::new(Layer::Log, 8, "recycled files");
/// Serializes blocking appends that need no sync.
pub(crate) const DIRECT_WRITE: Rank = Rank::new(Layer::Log, 8, "direct write");
/// The *write lock*, which protects the sequencer, the staged group and the active segment.
pub(crate) const WRITE_STATE: Rank = Rank::new(Layer::Log, 9, "write state");
/// Protects cursors, purge points, forks and freed ranges.
pub(crate) const CONTROL_STATE: Rank = Rank::new(Layer::Log, 10, "control state");
/// Protects the segment list.
pub(crate) const SEGMENTS: Rank = Rank::new(Layer::Log, 11, "segments");
/// Protects the list of sealed segments without an index file.
pub(crate) const UNINDEXED: Rank = Rank::new(Layer::Log, 12, "unindexed");
/// Protects the stream table of the last checkpoint.
pub(crate) const HINTS: Rank = Rank::new(Layer::Log, 13, "hints");
/// Protects the last maintenance error.
pub(crate) const BACKGROUND_ERROR: Rank = Rank::new(Layer::Log, 14, "background error");
/// Protects the schedule of background compaction.
pub(crate) const COMPACTION_SCHEDULE: Rank = Rank::new(Layer::Log, 15, "compaction schedule");
/// Protects the queue of unsynced files.
pub(crate) const UNSYNCED: Rank = Rank::new(Layer::Log, 16, "unsynced files");
/// Protects a handle's claims on cursors.
pub(crate) const CLAIMS: Rank = Rank::new(Layer::Log, 17, "claims");
