//! A model checker for the log.
//!
//! Random programs run on a simulated disk that can crash or fail at any storage call, including during
//! recovery. After each operation and each recovery, the log is compared with an in-memory model.
//!
//! [`check()`] runs a range of seeds, and [`run_bytes`] runs one program decoded from fuzzer input.

mod check;
mod concurrent;
mod handle;
mod history;
mod observe;
mod payload;
mod positions;
mod program;
mod retention;
mod run;
mod session;
mod shrink;
mod source;
mod state;
mod violation;

pub use check::{Observer, Report, check};
pub use program::{
    AppendMode, Compaction, Crash, Faults, Layer, Limits, Op, Program, Recovery, Session, SyncMode,
};
pub use run::{Stats, StorageWrapper, passthrough, run};
pub use shrink::shrink;
pub use violation::Violation;

/// Decodes `data` as a program and runs it. Every byte string is a valid program.
///
/// # Panics
///
/// Panics if the log violates a guarantee.
pub fn run_bytes(data: &[u8]) {
    let program = Program::from_bytes(data);
    if let (_, Err(violation)) = run(&program, &passthrough) {
        panic!("{violation}\n{program:#?}");
    }
}
