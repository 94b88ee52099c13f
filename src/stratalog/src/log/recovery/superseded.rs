//! Segments of which a compacted one holds all that is left.
//!
//! A compaction may write several neighbours into one segment, under the name of the first. Then it removes the
//! others. A crash in between leaves any of them:
//!
//! | left are | then |
//! |---|---|
//! | all that the checkpoint names | each of them counts: a segment ends where the next one begins, and both hold the same records |
//! | others | none of those in the compacted one's range counts, and an open for writing removes them |
//!
//! The same holds without a checkpoint.

use crate::error::{Error, Result};
use crate::format::checkpoint::Checkpoint;
use crate::format::segment_header::SegmentHeader;
use crate::log::metadata::control_state::ControlState;
use crate::segment::scan::read_header;
use crate::segment::{LogFiles, names};
use crate::storage::named;

/// The SeqIds of compacted segments: first, and the one after the last.
#[derive(Debug, Default)]
pub(crate) struct Compacted(Vec<(u64, u64)>);

impl Compacted {
    /// Reads the headers of the segments with these bases. A damaged one says nothing.
    pub(crate) fn read(files: LogFiles<'_>, bases: &[u64]) -> Result<Compacted> {
        let mut found = Compacted::default();
        for base in bases {
            let name = names::segment(*base);
            let Some(file) = named::find(files.storage, &name)? else { continue };
            match read_header(file.as_ref(), &name) {
                Ok(header) if (header.log_id, header.base) == (files.log_id(header.log_id), *base) => {
                    found.add(&header);
                }
                Ok(_) | Err(Error::Corrupt(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    pub(crate) fn add(&mut self, header: &SegmentHeader) {
        self.0.extend(header.compacted.then_some((header.base, header.end)));
    }

    /// Whether another one holds all that is left of the segment that begins at `base`. If something between the
    /// two was freed, the other one ended before that.
    pub(crate) fn supersede(&self, base: u64, state: &ControlState) -> bool {
        // It may have been compacted since, with more of its neighbours.
        let own_end = self.0.iter().find(|own| own.0 == base).map(|own| own.1);
        let holds =
            |(first, last): &(u64, u64)| *first < base && own_end.map_or(base < *last, |end| end <= *last);
        self.0.iter().any(|range| holds(range) && !state.any_freed_in(range.0, base))
    }
}

/// Whether those of the segments `bases` that lie before the checkpoint's own are those that it names.
pub(crate) fn agree(bases: &[u64], checkpoint: Option<&Checkpoint>, state: &ControlState) -> bool {
    let Some(checkpoint) = checkpoint else { return false };
    let counts = |base: &u64| *base < checkpoint.head.scan_base && !state.is_freed(*base);
    bases.iter().copied().filter(counts).eq(checkpoint.segments().filter(counts))
}
