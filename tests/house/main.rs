//! The tree itself: which module may name which, and that the format stays as it is.
#![allow(clippy::unwrap_used)]

mod golden_format;
mod layering;
mod papers;
