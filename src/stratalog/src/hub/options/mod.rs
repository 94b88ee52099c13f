//! Options of a hub, and of what reads a stream through it.

mod hub;
mod limits;
mod pull;
mod retry;
mod subscribe;

use crate::error::{Error, Result};
use crate::ids::SeqId;

pub use hub::HubOptions;
pub(super) use limits::BatchLimits;
pub use pull::PullOptions;
pub(super) use retry::RetryPolicy;
pub use subscribe::SubscribeOptions;

/// Where delivery starts: the first record is the next one after this place.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// With what is committed after the call.
    Now,
    /// After this SeqId; 0 is before the first record.
    After(SeqId),
    /// After the stream's durable cursor of this name. A cursor that does not exist is made, before what
    /// is left of the stream. From then on no purge passes it.
    Cursor(String),
}

impl Start {
    /// [`Start::Cursor`] by name.
    pub fn cursor(name: impl Into<String>) -> Self {
        Start::Cursor(name.into())
    }
}

impl From<SeqId> for Start {
    fn from(seq_id: SeqId) -> Self {
        Start::After(seq_id)
    }
}

/// `None` is [`Start::Now`].
impl From<Option<SeqId>> for Start {
    fn from(seq_id: Option<SeqId>) -> Self {
        seq_id.map_or(Start::Now, Start::After)
    }
}

/// Which thread calls back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Delivery {
    /// A thread of the hub. Producers never wait.
    #[default]
    Threaded,
    /// The thread that appends: [`Hub::append`](super::Hub::append) calls back before it returns, so the
    /// caller finds its records applied. A thread of the hub delivers what was appended in any other way,
    /// and what is offered again after a failure.
    ///
    /// Those of one stream are called one after the other, so one that blocks holds up the others.
    Inline,
}

fn expect_range(name: &'static str, value: u64, least: u64, most: u64) -> Result<()> {
    if (least..=most).contains(&value) {
        return Ok(());
    }
    Err(match most {
        u64::MAX => Error::out_of_range(name, format_args!("at least {least}"), value),
        _ => Error::out_of_range(name, format_args!("{least} to {most}"), value),
    })
}
