//! What the processes of one feed tell each other, in the attributes of a reserved stream.
//!
//! Any client of the log can write those, so an entry that is malformed is ignored.

use super::backend::Backend;
use crate::{LogOffset, Result, StreamId};

/// The attribute that has the text of the label of the holder's store.
const LABEL_KEY: &str = "label";
/// The start of the key of each [`LateWrite`]. Its collection, its log offset and a random number follow, separated by spaces.
const LATE_PREFIX: &str = "late ";

/// The board of one cursor.
#[derive(Clone, Copy)]
pub(super) struct Board<'a> {
    backend: &'a dyn Backend,
    stream: StreamId,
}

/// The contents of a board.
pub(super) struct Notices {
    /// The label that the holder has written to its store, unless someone has asked for a new one.
    pub(super) label: Option<String>,
    pub(super) late_writes: Vec<LateWrite>,
}

/// A write to the store that may have taken effect after those of its process's successor.
pub(super) struct LateWrite {
    pub(super) collection: StreamId,
    /// The log offset after which its records start.
    pub(super) after: LogOffset,
    key: String,
}

impl<'a> Board<'a> {
    pub(super) fn new(backend: &'a dyn Backend, cursor: &str) -> Self {
        Board { backend, stream: StreamId::lease_of(&format!("{cursor}/feed")) }
    }

    pub(super) fn read(self) -> Result<Notices> {
        let mut attributes = self.backend.attributes(self.stream)?;
        let label = attributes.remove(LABEL_KEY).and_then(|value| String::from_utf8(value).ok());
        Ok(Notices { label, late_writes: attributes.into_keys().filter_map(LateWrite::parse).collect() })
    }

    /// Publishes the holder's label, or withdraws it, which asks the holder for a new one.
    pub(super) fn set_label(self, label: Option<&str>) -> Result<()> {
        self.backend.set_attribute(self.stream, LABEL_KEY, label.map(str::as_bytes))
    }

    /// Adds a late write. The random `number` keeps the removal of an equal one from removing this.
    pub(super) fn add_late_write(self, collection: StreamId, after: LogOffset, number: u64) -> Result<()> {
        let key = format!("{LATE_PREFIX}{collection} {} {number}", after.0);
        self.backend.set_attribute(self.stream, &key, Some(b""))
    }

    pub(super) fn remove_late_write(self, write: &LateWrite) -> Result<()> {
        self.backend.set_attribute(self.stream, &write.key, None)
    }

    /// Removes everything, for a cursor that has been retired.
    pub(super) fn clear(self) -> Result<()> {
        let mut keys = self.backend.attributes(self.stream)?.into_keys();
        keys.try_for_each(|key| self.backend.set_attribute(self.stream, &key, None))
    }
}

impl LateWrite {
    fn parse(key: String) -> Option<LateWrite> {
        let mut fields = key.strip_prefix(LATE_PREFIX)?.split(' ');
        let collection = fields.next()?.parse().ok().filter(|id| *id != StreamId::ALL)?;
        let after = LogOffset(fields.next()?.parse().ok()?);
        Some(LateWrite { collection, after, key })
    }
}
