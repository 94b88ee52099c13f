//! Runs operations on storage that fails once or persistently, including during recovery. Acknowledged
//! writes must survive.
//!
//! The input is a flags byte followed by operations and faults (see `failing`).

#![no_main]

use libfuzzer_sys::fuzz_target;
use stratalog_fuzz::{failing::Run, options};

fuzz_target!(|data: &[u8]| {
    let Some((flags, data)) = data.split_first() else { return };
    let mut run = Run::new(options(*flags));
    for &[operation, argument] in data.as_chunks::<2>().0.iter().take(60) {
        run.step(operation, argument);
    }
    run.check_recovery();
});
