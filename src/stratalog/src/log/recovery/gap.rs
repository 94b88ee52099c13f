//! SeqIds that a log passed over, because it continues another one. See [`append::gap`](crate::log::append::gap).

use crate::error::{Error, Result};
use crate::format::control::Control;
use crate::format::frame::{FrameHeader, Kind};
use crate::format::{DATA_START, FRAME_HEADER_BYTES};
use crate::segment::names;
use crate::segment::scan::{Scanner, read_header};
use crate::storage::{Storage, named};

/// The first of the SeqIds that are freed right before segment `base`, if its first record says so. Then no
/// segment is missing between the one before and this one.
pub(crate) fn before(storage: &dyn Storage, base: u64) -> Result<Option<u64>> {
    let name = names::segment(base);
    let Some(file) = named::find(storage, &name)? else { return Ok(None) };
    let salt = match read_header(file.as_ref(), &name) {
        Ok(header) if header.base == base => header.salt,
        // Whatever is wrong with it is said when it is read itself.
        Ok(_) | Err(Error::Corrupt(_) | Error::Version { .. }) => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut head = [0; FRAME_HEADER_BYTES];
    named::read(file.as_ref(), &name, &mut head, DATA_START)?;
    if !FrameHeader::peek(&head, u64::MAX).is_ok_and(|head| head.kind == Kind::Control) {
        return Ok(None);
    }
    let mut scanner = Scanner::new(file.as_ref(), &name, salt)?;
    let Ok(header) = scanner.frame_at(DATA_START)? else { return Ok(None) };
    let (_, body) = header.split(scanner.frame_content(DATA_START, &header)?);
    Ok(said_by(&header, Control::decode(body).ok().map(|(first, _)| first).as_ref()))
}

/// The same, of the first record in the first frame of a segment.
pub(crate) fn said_by(header: &FrameHeader, first: Option<&Control>) -> Option<u64> {
    match first {
        Some(Control::Freed { first, end }) if *end == header.first_seq => Some(*first),
        _ => None,
    }
}
