//! Runs a model checker program decoded from the input (see `stratalog_model::Program::from_bytes`).

#![no_main]

use libfuzzer_sys::fuzz_target;
use stratalog_fuzz as _; // Limits allocations.

fuzz_target!(|data: &[u8]| stratalog_model::run_bytes(data));
