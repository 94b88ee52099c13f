//! A file that ends in the witness of a checkpoint's place is damage to `verify`, as it is to an open, and a
//! repair mends it without a loss.

use std::sync::Arc;

use crate::corruption::verbs::{all, append, open, options, repair, segments, size, truncate, verify};
use stratalog::Maintenance;
use stratalog::storage::MemoryStorage;

#[test]
fn a_witness_that_is_cut_off_before_another_segment_is_found_and_mended() {
    let storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    (0..5).for_each(|n| append(&log, n));
    log.close().unwrap();
    drop(log);
    // The witness of the close ends the first segment, and both checkpoints are taken after it.
    let name = segments(&storage)[0].clone();
    let end = size(&storage, &name);
    let next = options().maintenance(Maintenance::Caller).open_storage(Arc::new(storage.clone())).unwrap();
    append(&next, 5);
    let due = all(&next);
    let crashed = storage.copy().unwrap();
    assert_eq!(segments(&crashed).len(), 2);
    for cut in 1..64 {
        let damaged = crashed.copy().unwrap();
        truncate(&damaged, &name, end - cut);
        let refused = open(&damaged.copy().unwrap()).is_err_and(|error| error.is_corruption());
        assert_eq!(!verify(&damaged).is_clean(), refused, "{cut} bytes");
        repair(&damaged).unwrap();
        assert!(verify(&damaged).is_clean(), "{cut} bytes: {:#?}", verify(&damaged).findings);
        assert_eq!(all(&open(&damaged).unwrap()), due, "{cut} bytes");
    }
}
