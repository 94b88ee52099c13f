//! Verifies and repairs a corrupted log. The result must be clean and usable, and contain no invented data.
//!
//! The input format is the same as for `corrupt_log`.

#![no_main]

use libfuzzer_sys::fuzz_target;
use stratalog::{Error, StreamId, check};
use stratalog_fuzz::{history, open, options, read_all, total_bytes};

fuzz_target!(|data: &[u8]| {
    let Some((flags, operations, mutations)) = history::split_input(data) else { return };
    let options = options(flags);
    let (storage, model) = history::build(&options, operations, flags & 4 != 0);
    let corrupted = history::corrupt(&storage, mutations);
    // The corruption may have left nothing that identifies the directory as a log.
    let Ok(report) = check::verify_storage(&storage, &mut |_| {}) else { return };
    if !corrupted {
        assert!(report.is_clean(), "verify rejected an intact log: {:#?}", report.findings);
    }
    let repair = match testkit::repair(&storage) {
        Ok(repair) => repair,
        // Damage to both the version and the checksum looks like a newer format.
        Err(Error::UnsupportedVersion { .. }) => return,
        Err(error) => panic!("{error}: {:#?}", report.findings),
    };
    let report = check::verify_storage(&storage, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{repair:#?} left {:#?}", report.findings);
    let log = open(&options, &storage).unwrap();
    let bytes = total_bytes(&storage);
    let (records, _) = read_all(&log, bytes);
    records.iter().for_each(|record| model.assert_contains(record));
    model.assert_valid_metadata(&log);
    for n in 1..5 {
        let stream = StreamId::from_u128(n);
        let appended = log.stream(stream).append(["one more"]).unwrap();
        assert!(!model.is_record(appended.first_seq_id) || appended.first_seq_id.0 > repair.last_seq_id.0);
    }
    log.close().unwrap();
    let report = check::verify_storage(&storage, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{:#?}", report.findings);
});
