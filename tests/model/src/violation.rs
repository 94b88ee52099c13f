//! The error type of the model checker.

use std::fmt;

pub(crate) type CheckResult = Result<(), Violation>;

/// A violation of one of the log's guarantees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The ID of the guarantee, such as `"P1"`.
    pub guarantee: &'static str,
    /// The index of the failing session.
    pub session: usize,
    /// The index of the failing operation, or `None` if the log was being opened.
    pub op: Option<usize>,
    /// The expected behaviour.
    pub expected: String,
    /// The observed behaviour.
    pub actual: String,
}

impl Violation {
    /// Creates a violation. The session and operation are filled in when the run ends.
    pub(crate) fn new(
        guarantee: &'static str,
        expected: impl Into<String>,
        actual: impl Into<String>,
    ) -> Self {
        Self { guarantee, session: 0, op: None, expected: expected.into(), actual: actual.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in session {}", self.guarantee, self.session)?;
        match self.op {
            Some(op) => write!(f, ", operation {op}")?,
            None => write!(f, ", while opening the log")?,
        }
        write!(f, "\n  expected {}\n  found {}", self.expected, self.actual)
    }
}

impl std::error::Error for Violation {}
