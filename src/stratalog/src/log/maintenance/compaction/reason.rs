//! The reasons for a pass, and the rules that follow from each.

use crate::log::maintenance::compaction::Compactor;
use crate::log::maintenance::compaction::schedule::{Request, Scope};
use crate::options::CompactOptions;

/// On a nearly full volume, a segment is rewritten if at least this fraction of it is dead, and at least this many
/// bytes. While much space remains, it takes up to as many bytes as in the background.
const LOW_SPACE_GARBAGE_RATIO: f64 = 0.1;
pub(super) const LOW_SPACE_GARBAGE_BYTES: u64 = 16 << 10;

/// Why a pass runs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reason {
    /// The schedule has a request, or the application runs maintenance.
    Scheduled,
    /// The writers have made a pass due before its interval has ended.
    BusyWriters,
    /// The previous session was killed before its final pass.
    CatchUp,
    /// The session ends, perhaps before a scheduled pass.
    Close { has_new_garbage: bool },
    /// The volume is nearly full.
    LowSpace,
    /// The application has called [`Log::compact`](crate::Log::compact).
    Explicit(CompactOptions),
}

/// The segments that a pass rewrites.
#[derive(Debug, Clone, Copy)]
pub(super) enum Selection {
    /// Runs of small segments at the end of the log, which are copied in full.
    Small,
    /// Runs of small segments, and those with this much garbage. Only their live records are copied.
    Garbage(CompactOptions),
}

/// What a pass does.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rules {
    pub(super) selection: Selection,
    pub(super) scope: Scope,
    /// The number of bytes to free, however many have to be copied for that.
    pub(super) goal_bytes: u64,
    /// Whether the active segment is sealed first if it has enough garbage.
    pub(super) seals_active: bool,
    /// Whether the space is needed now. The pass then leaves no segment unexamined, and may use reserved space.
    pub(super) is_urgent: bool,
    /// Whether the pass ignores what earlier ones have found, and spares no effort.
    pub(super) is_exhaustive: bool,
}

impl Rules {
    /// Returns the rules for a pass that serves `request`.
    pub(super) fn new(compactor: &Compactor, reason: Reason, request: Request) -> Rules {
        let Compactor { options, store, metadata, reclaimer, .. } = compactor;
        let Request { scope, goal_bytes } = request;
        let merge = Rules {
            selection: Selection::Small,
            scope,
            goal_bytes,
            seals_active: false,
            is_urgent: false,
            is_exhaustive: false,
        };
        let urgent = Rules { scope: scope.max(Scope::Sealed), seals_active: true, is_urgent: true, ..merge };
        let low_space = || Rules {
            selection: Selection::Garbage(low_space_thresholds(
                options.compaction,
                reclaimer.tolerated_garbage(),
            )),
            goal_bytes: store.reserve.low_space_bytes(),
            ..urgent
        };
        let thresholds = options.compaction.filter(|_| metadata.read().may_have_garbage());
        match (reason, thresholds) {
            (Reason::Explicit(thresholds), _) => Rules {
                selection: Selection::Garbage(thresholds),
                goal_bytes: u64::MAX,
                is_exhaustive: true,
                ..urgent
            },
            (Reason::LowSpace, _) => low_space(),
            (Reason::Close { has_new_garbage: false }, _) | (_, None) => merge,
            (_, Some(_)) if reclaimer.is_urgent() => low_space(),
            // A writer that has just started or is busy soon fills its segment, so sealing that would only waste space.
            (Reason::BusyWriters | Reason::CatchUp, Some(thresholds)) => {
                Rules { selection: Selection::Garbage(thresholds), ..merge }
            }
            (Reason::Scheduled | Reason::Close { .. }, Some(thresholds)) => {
                Rules { selection: Selection::Garbage(thresholds), seals_active: true, ..merge }
            }
        }
    }

    /// Returns the garbage that makes a segment worth a rewrite, unless the pass only merges small segments.
    pub(super) fn thresholds(&self) -> Option<&CompactOptions> {
        match &self.selection {
            Selection::Small => None,
            Selection::Garbage(thresholds) => Some(thresholds),
        }
    }
}

/// Returns the thresholds on a nearly full volume, given the `usual` ones and the garbage that can still be tolerated.
fn low_space_thresholds(usual: Option<CompactOptions>, tolerated_bytes: u64) -> CompactOptions {
    // With automatic compaction turned off, only segments without live records qualify.
    let ratio = usual.map_or(1.0, |usual| usual.min_garbage_ratio.min(LOW_SPACE_GARBAGE_RATIO));
    let bytes = usual.map_or(tolerated_bytes, |usual| usual.min_garbage_bytes.min(tolerated_bytes));
    CompactOptions::new().min_garbage_ratio(ratio).min_garbage_bytes(bytes.max(LOW_SPACE_GARBAGE_BYTES))
}
