//! Tests of the model checker itself.
#![allow(clippy::unwrap_used)]

mod cli;
mod defects;
mod programs;
mod storage;
