//! Compares an index file with the contents of its segment.

use std::collections::HashMap;

use crate::check::finding::{Finding, Severity};
use crate::error::{Error, Result};
use crate::format::index::{self, Identity, Index};
use crate::format::segment_header::SegmentHeader;
use crate::ids::{LogId, SeqId};
use crate::segment::{MemoryIndex, header_recovery, names};
use crate::storage::Storage;

const REMOVE_INDEX: &str = "delete the index; no records will be lost";

/// An index rebuilt from the frames of a segment.
#[derive(Debug)]
pub(super) struct ExpectedIndex {
    pub(super) index: MemoryIndex,
    pub(super) data_end: u64,
    pub(super) header: SegmentHeader,
    pub(super) end: u64,
    /// Whether the segment is corrupt, in which case the stored index may validly list more frames.
    pub(super) corrupt: bool,
}

/// Returns the end of segment `base` according to its index. Used when the segment is unreadable.
pub(super) fn segment_end(storage: &dyn Storage, log_id: LogId, base: u64) -> Option<u64> {
    header_recovery::index_identity(storage, log_id, base)
        .map(|identity| identity.end)
        .filter(|end| (base..=SeqId::MAX.0).contains(end))
}

/// Checks the index of segment `base`.
pub(super) fn check(
    storage: &dyn Storage,
    base: u64,
    expected: &HashMap<u64, ExpectedIndex>,
) -> Result<Option<Finding>> {
    let name = names::index(base);
    let Some(expected) = expected.get(&base) else {
        return Ok(Some(Finding::note(&name, "a matching segment", "an index without a readable segment")));
    };
    let bytes = match super::read_if_exists(storage, &name) {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return Ok(None),
        Err(error @ (Error::Io { .. } | Error::Corrupt(_))) => {
            return Ok(Some(Finding::from_error(Severity::Rebuildable, &name, &error).remedy(REMOVE_INDEX)));
        }
        Err(error) => return Err(error),
    };
    let stored = match Index::decode(&bytes) {
        Ok(stored) => stored,
        Err(error) => {
            let finding = Finding::from_error(Severity::Rebuildable, &name, &error.in_file(&name));
            return Ok(Some(finding.remedy(REMOVE_INDEX)));
        }
    };
    if expected.corrupt {
        return Ok(None);
    }
    let SegmentHeader { log_id, salt, .. } = expected.header;
    let identity = Identity { log_id, base, end: expected.end, data_end: expected.data_end, salt };
    if stored.identity != identity {
        // A crash can leave a segment shorter than it was when it was indexed.
        let finding = Finding::note(&name, "an up-to-date index", "a stale index");
        return Ok(Some(finding.remedy("no action needed; the index is ignored")));
    }
    let encoded = index::encode(&identity, expected.index.entries(), &expected.index.sorted_runs());
    let mismatch = encoded.iter().zip(&bytes).position(|(a, b)| a != b);
    Ok(mismatch.map(|position| {
        Finding::corruption(&name, "the positions of the segment's frames", "different positions")
            .at(position as u64)
            .remedy(REMOVE_INDEX)
    }))
}
