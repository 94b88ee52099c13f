//! What the log knows besides its records: cursors, purge points, streams.

pub(crate) mod backlogs;
pub(crate) mod control_state;
pub(crate) mod cursors;
pub(crate) mod forks;
pub(crate) mod live;
pub(crate) mod purge;
mod stream_names;
pub(crate) mod streams;

pub use backlogs::Backlog;
pub use cursors::Cursor;
pub use purge::PurgePoint;
