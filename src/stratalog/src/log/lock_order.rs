//! The order in which a thread takes the locks of a log, outermost first. Checked in debug builds.
//!
//! Not ranked are [`Shared::threads`](super::Shared), which is taken before all others and before those of a
//! hub, and the locks within one segment, one notifier or one group's outcome. Under those no ranked lock is
//! taken but that of the control state, by a segment that asks what was purged.

use crate::sync::{Layer, Rank};

/// The place of a follower.
pub(crate) const FOLLOW: Rank = Rank::new(Layer::Log, 0, "follow");
/// Bytes of each stream, for retention. A follower has none.
pub(crate) const RETAINING: Rank = Rank::new(Layer::Log, 0, "retaining");
/// Excludes cursors that are dropped from those that move.
pub(crate) const CURSOR_MOVES: Rank = Rank::new(Layer::Log, 0, "cursor moves");
/// Excludes purges and cursors that are made or set back from each other.
pub(crate) const CURSORS_OR_PURGE: Rank = Rank::new(Layer::Log, 1, "cursors or purge");
/// One compaction at a time.
pub(crate) const COMPACTING: Rank = Rank::new(Layer::Log, 2, "compacting");
/// Segments that are being freed, or get another file.
pub(crate) const FREEING: Rank = Rank::new(Layer::Log, 3, "freeing");
/// Streams that consumers have not applied whole.
pub(crate) const UNAPPLIED: Rank = Rank::new(Layer::Log, 3, "unapplied");
/// One checkpoint is written at a time.
pub(crate) const CHECKPOINTING: Rank = Rank::new(Layer::Log, 4, "checkpointing");
/// What the two checkpoint files hold.
pub(crate) const CHECKPOINT_FILES: Rank = Rank::new(Layer::Log, 5, "checkpoint files");
/// Files that are synced outside the commit of a group.
pub(crate) const SYNCING: Rank = Rank::new(Layer::Log, 6, "syncing");
/// The preallocated file.
pub(crate) const PREALLOCATED: Rank = Rank::new(Layer::Log, 7, "preallocated file");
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
pub(crate) const COMPACTION_STATE: Rank = Rank::new(Layer::Log, 15, "compaction state");
/// What went wrong in the background.
pub(crate) const BACKGROUND_ERROR: Rank = Rank::new(Layer::Log, 14, "background error");
