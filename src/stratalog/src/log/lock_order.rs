//! The order in which a thread takes the locks of a log, outermost first. Checked in debug builds.
//!
//! Not ranked are [`LogOwner::threads`](super::inner::LogOwner), which is taken before all others and before those of a
//! hub, and the locks within one segment, one notifier or one group's outcome. Under those no ranked lock is
//! taken but that of the control state, by a segment that asks what was purged.

use crate::sync::{Layer, Rank};

/// The place of a follower.
pub(crate) const FOLLOWER: Rank = Rank::new(Layer::Log, 0, "follower");
/// Bytes of each stream, for retention. A follower has none.
pub(crate) const RETENTION: Rank = Rank::new(Layer::Log, 0, "retention");
/// Excludes cursors that are dropped from those that move.
pub(crate) const CURSORS: Rank = Rank::new(Layer::Log, 0, "cursors");
/// Excludes purges and cursors that are made or set back from each other.
pub(crate) const PURGE: Rank = Rank::new(Layer::Log, 1, "purge");
/// One compaction at a time.
pub(crate) const COMPACTION: Rank = Rank::new(Layer::Log, 2, "compaction");
/// Segments that are being freed, or get another file.
pub(crate) const RECLAIM: Rank = Rank::new(Layer::Log, 3, "reclaim");
/// Streams that consumers have not applied whole.
pub(crate) const BACKLOG_INDEX: Rank = Rank::new(Layer::Log, 3, "backlog index");
/// One checkpoint is written at a time.
pub(crate) const CHECKPOINT: Rank = Rank::new(Layer::Log, 4, "checkpoint");
/// What the two checkpoint files hold.
pub(crate) const CHECKPOINT_FILES: Rank = Rank::new(Layer::Log, 5, "checkpoint files");
/// Files that are synced outside the commit of a group.
pub(crate) const SYNC: Rank = Rank::new(Layer::Log, 6, "sync");
/// The preallocated file.
pub(crate) const SPARE_FILE: Rank = Rank::new(Layer::Log, 7, "spare file");
/// The recycled files.
pub(crate) const RECYCLED: Rank = Rank::new(Layer::Log, 8, "recycled files");
/// Numbers, staged batches, the active segment.
pub(crate) const WRITE_STATE: Rank = Rank::new(Layer::Log, 9, "write state");
/// Cursors, purge points, freed ranges.
pub(crate) const CONTROL_STATE: Rank = Rank::new(Layer::Log, 10, "control state");
/// The list of segments.
pub(crate) const SEGMENTS: Rank = Rank::new(Layer::Log, 11, "segments");
/// Sealed segments without an index file.
pub(crate) const UNINDEXED: Rank = Rank::new(Layer::Log, 12, "unindexed");
/// Where streams begin, by the last checkpoint.
pub(crate) const HINTS: Rank = Rank::new(Layer::Log, 13, "hints");
/// The list of files that are not synced.
pub(crate) const UNSYNCED: Rank = Rank::new(Layer::Log, 16, "unsynced files");
/// When the log compacts by itself, and what it did.
pub(crate) const COMPACTION_SCHEDULE: Rank = Rank::new(Layer::Log, 15, "compaction schedule");
/// What went wrong in the background.
pub(crate) const BACKGROUND_ERROR: Rank = Rank::new(Layer::Log, 14, "background error");
