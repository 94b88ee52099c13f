//! What a subscription calls, and what it may fail with.

use std::any::Any;
use std::fmt;

use crate::log::Record;

pub(super) use crate::log::calls::discard;

/// What a callback may fail with.
pub type ConsumeError = Box<dyn std::error::Error + Send + Sync>;

/// Called with records. Returns how many of them it took, from the first on: with those after them it is
/// called again.
pub(crate) type Consume = Box<dyn FnMut(&[Record]) -> Result<usize, ConsumeError> + Send>;

/// A callback's failure that another try would not cure. The subscription stops at once, whatever
/// tries are left, and keeps the error.
#[derive(Debug)]
pub struct PermanentError {
    why: ConsumeError,
}

impl PermanentError {
    /// Gives up because of `why`.
    pub fn new(why: impl Into<ConsumeError>) -> Self {
        PermanentError { why: why.into() }
    }
}

impl fmt::Display for PermanentError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.why.fmt(f)
    }
}

impl std::error::Error for PermanentError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.why.source()
    }
}

/// The message of a panic.
pub(super) fn panic_message(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("(no message)")
}
