//! From what a process left in the directory to an open log.
//!
//! `listing` names what is there, `scan` reads it, `rule` decides what a missing frame means, `log_end` holds the
//! outcome. `freed` looks into segments that are said to be freed, `superseded` into compacted ones, and `learn` puts
//! together what is known.
//! `apply` and `rewrite` carry it out, and `open` makes an open log of it. `check` builds on them for logs that
//! may be damaged.

pub(crate) mod apply;
pub(crate) mod freed;
pub(crate) mod gap;
pub(crate) mod learn;
pub(crate) mod listing;
pub(crate) mod log_end;
pub(crate) mod open;
pub(crate) mod rewrite;
pub(crate) mod rule;
pub(crate) mod scan;
pub(crate) mod superseded;

pub use apply::{RecoveryReport, TornTail};
