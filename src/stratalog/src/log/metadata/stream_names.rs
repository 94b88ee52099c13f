//! Names of streams. A stream's id is made from its name, so what is stored only leads back from id to name.
//!
//! Each name is a cursor of one stream that has no records. So checkpoints and followers know names as they know
//! cursors. No frame says a name: it takes no SeqId, and the next checkpoint stores it.

use std::collections::BTreeMap;

use crate::error::{Error, Result};
use crate::format::control::{Control, MAX_CURSOR_NAME_BYTES, Point};
use crate::ids::StreamId;
use crate::log::Log;
use crate::log::metadata::cursors::check_cursor_count;

impl Log {
    /// The stream of a name, as [`StreamId::named`] has it. The log stores the name, so that
    /// [`stream_names`](Log::stream_names) lists it. It is durable with the next checkpoint, which follows soon. A
    /// UUID is no name, and is not stored.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] for an empty name, [`Error::Limit`] for one over 255 bytes, and as
    /// [`append`](Log::append).
    pub fn name_stream(&self, name: &str) -> Result<StreamId> {
        let (size, limit) = (name.len() as u64, MAX_CURSOR_NAME_BYTES as u64);
        if size == 0 {
            return Err(Error::out_of_range("stream", "a name", "an empty one"));
        }
        if size > limit {
            return Err(Error::Limit { what: "bytes of a stream's name", size, limit });
        }
        let (stream, log) = (StreamId::named(name), self.state());
        log.appender.check_running()?;
        let metadata = &log.core.metadata;
        if name.parse::<StreamId>().is_ok() || metadata.cursor(StreamId::NAMES, name).is_some() {
            return Ok(stream);
        }
        check_cursor_count(metadata)?;
        let (stream_of_names, to) = (*StreamId::NAMES.as_bytes(), Point::default());
        metadata.write().apply(&Control::Advance { stream: stream_of_names, name: name.to_owned(), to });
        log.core.checkpoint_trigger.ask();
        log.core.maintenance.notify();
        Ok(stream)
    }

    /// The names that streams were given, by their ids. In a log opened for reading only, those of the newest
    /// checkpoint.
    #[must_use]
    pub fn stream_names(&self) -> BTreeMap<StreamId, String> {
        let state = self.state().core.metadata.read();
        let names = state.cursors_of(StreamId::NAMES.as_bytes());
        names.map(|(name, _)| (StreamId::named(name), name.to_owned())).collect()
    }
}
