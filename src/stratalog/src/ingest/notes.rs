//! Small facts that feeds need the log to remember for a while. It keeps about 50,000 of the newest.
//!
//! Each is an attribute in one of 256 reserved streams. Its value is a serial number and some log offsets, separated by spaces.

use std::fmt::Write;

use super::backend::Backend;
use crate::{LogOffset, Result, StreamId};

/// The number of notes in each stream. Concurrent ones must still fit within its attributes.
const MAX_PER_STREAM: usize = 200;

/// The place of one note.
pub(super) struct Note<'a> {
    backend: &'a dyn Backend,
    stream: StreamId,
    key: String,
}

impl<'a> Note<'a> {
    /// Returns the note that a collection without records has been deleted, which has its last deleted log offset.
    ///
    /// Such a deletion changes nothing else. But the log may have lost the records in a restore, and a feed must then not keep
    /// their rows.
    pub(super) fn empty_deletion(backend: &'a dyn Backend, collection: StreamId) -> Self {
        Note::new(backend, format!("deleted {collection}"))
    }

    /// Returns the note of a feed's last repair of a late write. It has the log offset to which the store's position has gone
    /// back, and the collection's last one at that time.
    pub(super) fn repair(backend: &'a dyn Backend, cursor: &str, collection: StreamId) -> Self {
        Note::new(backend, format!("repaired {collection} {}", StreamId::named(cursor)))
    }

    fn new(backend: &'a dyn Backend, key: String) -> Self {
        let stream = StreamId::lease_of(&format!("notes/{}", crc32fast::hash(key.as_bytes()) % 256));
        Note { backend, stream, key }
    }

    /// Returns the note's log offsets, or none if it is missing.
    pub(super) fn get(&self) -> Result<Vec<LogOffset>> {
        Ok(self
            .backend
            .attributes(self.stream)?
            .get(&self.key)
            .map(|value| parse(value).1)
            .unwrap_or_default())
    }

    pub(super) fn set(&self, offsets: &[LogOffset]) -> Result<()> {
        let attributes = self.backend.attributes(self.stream)?;
        if attributes.get(&self.key).is_some_and(|value| parse(value).1 == offsets) {
            return Ok(());
        }
        let mut by_age: Vec<_> = attributes.iter().map(|(key, value)| (parse(value).0, key)).collect();
        by_age.sort_unstable();
        for (_, oldest) in &by_age[..(by_age.len() + 1).saturating_sub(MAX_PER_STREAM)] {
            self.backend.set_attribute(self.stream, oldest, None)?;
        }
        let mut value = by_age.last().map_or(0, |(newest, _)| newest.saturating_add(1)).to_string();
        offsets.iter().for_each(|offset| _ = write!(value, " {}", offset.0));
        self.backend.set_attribute(self.stream, &self.key, Some(value.as_bytes()))
    }
}

/// Returns the serial number and the log offsets. Any client of the log can write an attribute, so they may be malformed.
fn parse(value: &[u8]) -> (u64, Vec<LogOffset>) {
    let mut numbers =
        str::from_utf8(value).unwrap_or_default().split(' ').map_while(|number| number.parse().ok());
    (numbers.next().unwrap_or(0), numbers.map(LogOffset).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ingest::Ingest;

    #[test]
    fn oldest_notes_are_forgotten() {
        let ingest = Ingest::ephemeral().unwrap();
        let note = |id| Note::empty_deletion(ingest.backend().unwrap(), id);
        let stream = note(StreamId::from_u128(1)).stream;
        let neighbours = (1..).map(StreamId::from_u128).filter(|id| note(*id).stream == stream);
        let ids = Vec::from_iter(neighbours.take(MAX_PER_STREAM + 2));
        ids.iter().for_each(|id| ingest.delete_log(*id).unwrap());
        let forgotten = ids.iter().filter(|id| note(**id).get().unwrap() != [LogOffset(0)]);
        assert_eq!(Vec::from_iter(forgotten.copied()), ids[..2]);
    }
}
