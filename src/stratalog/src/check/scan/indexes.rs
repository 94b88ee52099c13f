//! An index file against what its segment really holds.

use std::collections::HashMap;

use bytes::Bytes;

use crate::check::finding::{Finding, Severity};
use crate::error::{Error, Result};
use crate::format::index::{self, Identity, Index};
use crate::format::segment_header::SegmentHeader;
use crate::ids::LogId;
use crate::options::ReadMode;
use crate::segment::scan::read_table;
use crate::segment::{MemoryIndex, header_recovery, names};
use crate::storage::{Storage, file_ops};

const REMADE: &str = "it is made from the segment when it is needed; a repair writes it again";

/// What the index of one segment should say.
#[derive(Debug)]
pub(super) struct ExpectedIndex {
    pub(super) index: MemoryIndex,
    pub(super) data_end: u64,
    pub(super) header: SegmentHeader,
    pub(super) end: u64,
    /// Its frames are damaged: the index may well know more than they show.
    pub(super) damaged: bool,
}

fn read(storage: &dyn Storage, name: &str) -> Result<Option<Bytes>> {
    let file = file_ops::find(storage, name)?;
    file.map(|file| read_table(file.as_ref(), name, ReadMode::Positioned)).transpose()
}

/// Where the segment `base` ended, as its index says, for want of anything better.
pub(super) fn known_end(storage: &dyn Storage, log_id: LogId, base: u64) -> Option<u64> {
    header_recovery::index_identity(storage, log_id, base)
        .map(|identity| identity.end)
        .filter(|end| *end >= base)
}

/// Checks the index of segment `base`.
pub(super) fn check(
    storage: &dyn Storage,
    base: u64,
    expected: &HashMap<u64, ExpectedIndex>,
) -> Result<Option<Finding>> {
    let name = names::index(base);
    let Some(expected) = expected.get(&base) else {
        let finding = Finding::note(&name, "the segment of this index", "none that can be read");
        return Ok(Some(finding.remedy("nothing need be done: it is not used")));
    };
    let bytes = match read(storage, &name) {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return Ok(None),
        Err(error @ Error::Io { .. }) => return Ok(Some(Finding::error(Severity::Rebuilt, &name, &error))),
        Err(error) => return Err(error),
    };
    let stored = match Index::decode(&bytes) {
        Ok(stored) => stored,
        Err(error) => {
            let finding = Finding::error(Severity::Rebuilt, &name, &error.in_file(&name));
            return Ok(Some(finding.remedy(REMADE)));
        }
    };
    if expected.damaged {
        return Ok(None);
    }
    let SegmentHeader { log_id, salt, .. } = expected.header;
    let identity = Identity { log_id, base, end: expected.end, data_end: expected.data_end, salt };
    if stored.identity != identity {
        // After a crash the segment may end before the place where it did when it was indexed.
        let found = "that of an earlier state of the segment";
        let finding = Finding::note(&name, "the index of the segment as it is", found);
        return Ok(Some(finding.remedy("it is not used; nothing need be done")));
    }
    let encoded = index::encode(&identity, expected.index.entries(), &expected.index.sorted_runs());
    let differs = encoded.iter().zip(&bytes).position(|(a, b)| a != b);
    Ok(differs.map(|at| {
        Finding::damage(&name, "the places of the segment's frames", "other places")
            .at(at as u64)
            .remedy("run a repair: the index is made again, no record is lost by it")
    }))
}
