//! Checks that the on-disk format decoders never panic and that valid input round-trips.
//!
//! The first byte selects the decoder (low three bits) and whether to recompute checksums first (high bit).

#![no_main]

use libfuzzer_sys::fuzz_target;
use stratalog::internal::fuzzing;
use stratalog_fuzz as _; // Limits allocations.
use testkit::forge;

const SALT: u32 = 0x5eed_cafe;
const POSITION: u64 = 4096;

fuzz_target!(|data: &[u8]| {
    let Some((kind, data)) = data.split_first() else { return };
    let mut bytes = data.to_vec();
    if kind & 0x80 != 0 {
        match kind & 7 {
            0 => forge::seal_frame(&mut bytes, SALT, POSITION),
            1 => forge::update_checksum(bytes.get_mut(..128).unwrap_or_default()),
            _ => forge::update_checksum(&mut bytes),
        }
    }
    match kind & 7 {
        0 => {
            if let Some(encoded) = fuzzing::frame(&bytes, SALT, POSITION) {
                assert_eq!(encoded, bytes[..encoded.len()], "the frame encoding is not canonical");
                let moved = fuzzing::frame(&bytes, SALT, POSITION + 8);
                assert_eq!(moved, None, "the frame was accepted at a different position");
            }
        }
        1 => {
            if let Some(encoded) = fuzzing::segment_header(&bytes) {
                assert_eq!(fuzzing::segment_header(&encoded), Some(encoded));
            }
        }
        2 => {
            if let Some(encoded) = fuzzing::checkpoint(&bytes) {
                assert_eq!(fuzzing::checkpoint(&encoded), Some(encoded));
            }
        }
        4 => {
            if let Some(encoded) = fuzzing::controls(&bytes) {
                assert_eq!(encoded, bytes, "the control record encoding is not canonical");
            }
        }
        5 => {
            if let Some(encoded) = fuzzing::origin(&bytes) {
                assert_eq!(fuzzing::origin(&encoded), Some(encoded));
            }
        }
        _ => drop(fuzzing::index(&bytes)),
    }
});
