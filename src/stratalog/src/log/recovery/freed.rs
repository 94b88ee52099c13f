//! Files of segments that are said to be freed. A crash leaves them between the record that says so and the
//! removal. An open removes them, but nothing that it cannot explain.

use crate::error::{Error, Result};
use crate::format::DATA_START;
use crate::format::control::Point;
use crate::format::frame::Kind;
use crate::ids::{SeqId, StreamId};
use crate::log::metadata::control_state::ControlState;
use crate::segment::scan::{Scanner, read_header};
use crate::segment::{LogFiles, names};
use crate::storage::named;

/// What is left in such a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Remains {
    /// Nothing that any stream still has.
    Purged,
    /// A record that a stream still has: it was not freed.
    Live { stream: [u8; 16], seq: u64, position: u64 },
    /// It is not the segment that its name says, or not all of it can be read.
    Unknown,
}

/// Reads the headers of the frames in segment `base`, which `state` calls freed.
pub(crate) fn remains(files: LogFiles<'_>, base: u64, state: &ControlState) -> Result<Remains> {
    let name = names::segment(base);
    let Some(file) = named::find(files.storage, &name)? else { return Ok(Remains::Purged) };
    let header = match read_header(file.as_ref(), &name) {
        Ok(header) if (header.log_id, header.base) == (files.log_id(header.log_id), base) => header,
        Ok(_) | Err(Error::Corrupt(_)) => return Ok(Remains::Unknown),
        Err(error) => return Err(error),
    };
    // What stands after the end was written again elsewhere.
    let end = state.hole_around(base).map_or(base, |(_, end)| end);
    let mut scanner = Scanner::new(file.as_ref(), &name, header.salt)?;
    let (mut due, mut position, mut whole) = (base, DATA_START, true);
    while due < end {
        let next = scanner.next_head(position, |head| head.first_seq >= due && head.first_seq < end)?;
        let Some((at, head)) = next else { break };
        whole &= at == position && (head.first_seq == due || header.rewritten);
        let (stream, seq) = (head.stream, head.next_seq() - 1);
        if head.kind == Kind::Batch && state.wanted(&stream).any(head.first_log_offset, Point::last_of(&head))
        {
            return Ok(Remains::Live { stream, seq, position: at });
        }
        (due, position) = (head.next_seq(), at + head.frame_bytes());
    }
    // A compacted one may go on with what the next segments hold.
    let goes_on = header.compacted && scanner.head_at(position)?.is_ok_and(|head| head.first_seq >= end);
    let cut = due < end && !goes_on && scanner.unfinished_bytes(position, due, &header)? > 0;
    Ok(if whole && !cut { Remains::Purged } else { Remains::Unknown })
}

/// The error of a live segment that is said to be freed.
pub(crate) fn not_freed(base: u64, stream: [u8; 16], seq: u64, position: u64) -> Error {
    let (seq, stream) = (SeqId(seq), StreamId::from_bytes(stream));
    let expected = "a segment of which all is purged, because the log says that it was freed".to_owned();
    let found = format!(
        "SeqId {seq} of stream {stream}, which is not purged; restore the checkpoints from a copy, or run a repair, \
         which keeps the segment"
    );
    Error::corrupt(names::segment(base), position, expected, found)
}
