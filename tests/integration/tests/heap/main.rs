//! How much memory is used. Each test has the whole process and its allocator to itself.
#![allow(clippy::unwrap_used)]

mod allocator;

mod many_streams;
mod purge_space;
mod slow_subscriber;
