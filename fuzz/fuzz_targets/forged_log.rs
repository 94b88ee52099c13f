//! Alters fields in a log's files and recomputes their checksums. Reads must terminate, a log that passes
//! verification must open, and a repair must leave its source unchanged and either
//! fail or produce a clean log.
//!
//! See `history::split_input` and `forged` for the input format.

#![no_main]

use libfuzzer_sys::fuzz_target;
use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, Options, Record, StreamId, check};
use stratalog_fuzz::history::Model;
use stratalog_fuzz::{forged, history, open, open_read_only, options, read_all, total_bytes};

const MAX_FORGERIES: usize = 6;

/// Exercises every read path. `model` is `None` if a forgery may have changed the records.
fn check_reads(log: &Log, storage: &MemoryStorage, model: Option<&Model>) {
    let bytes = total_bytes(storage);
    let (records, _) = read_all(log, bytes);
    let check_record = |record: &Record| model.iter().for_each(|model| model.assert_contains(record));
    records.iter().for_each(check_record);
    for stream in (0..8).map(StreamId::from_u128) {
        for record in log.stream(stream).read(..).unwrap().take(10_000).flatten() {
            assert_eq!(record.stream, stream);
            check_record(&record);
        }
    }
    for record in records.iter().take(50) {
        if let Ok(Some(actual)) = log.record(record.seq_id) {
            // If a forged frame has another's SeqId, the index and a scan may each find a different one.
            let is_ambiguous = || model.is_none() && forged::frames_claiming(storage, record.seq_id) > 1;
            assert_eq!(actual.seq_id, record.seq_id);
            assert!(actual == *record || is_ambiguous(), "{actual:?} differs from {record:?}");
        }
        if let Ok(Some(actual)) = log.stream(record.stream).record(record.log_offset) {
            assert_eq!((actual.stream, actual.log_offset), (record.stream, record.log_offset));
            check_record(&actual);
        }
    }
}

/// Asserts that a repaired log is clean and can be opened, appended to and closed.
fn assert_usable(
    options: &Options,
    storage: &MemoryStorage,
    model: Option<&Model>,
    repair: &dyn std::fmt::Debug,
) {
    let report = check::verify_storage(storage, &mut |_| {})
        .unwrap_or_else(|error| panic!("{error}: after {repair:#?}"));
    assert!(report.is_clean(), "{repair:#?} left {:#?}", report.findings);
    let log = open(options, storage).unwrap_or_else(|error| panic!("{error}: after {repair:#?}"));
    check_reads(&log, storage, model);
    for stream in (1..5).map(StreamId::from_u128) {
        match log.stream(stream).append(["one more"]) {
            Ok(appended) => {
                let actual = log.record(appended.first_seq_id).unwrap().unwrap();
                assert_eq!(&actual.payload[..], b"one more");
            }
            Err(Error::Exhausted) => {}
            Err(error) => panic!("append failed: {error}"),
        }
    }
    log.close().unwrap();
    let report = check::verify_storage(storage, &mut |_| {}).unwrap();
    assert!(report.is_clean(), "{repair:#?}, after appends: {:#?}", report.findings);
}

fuzz_target!(|data: &[u8]| {
    let Some((flags, operations, forgeries)) = history::split_input(data) else { return };
    let options = options(flags & !8);
    let (storage, model) = history::build(&options, operations, flags & 4 != 0);
    let mut records_forged = false;
    for forgery in forgeries.as_chunks::<8>().0.iter().take(MAX_FORGERIES) {
        records_forged |= forged::apply(&storage, *forgery);
    }
    let model = (!records_forged).then_some(&model);
    let Ok(report) = check::verify_storage(&storage, &mut |_| {}) else { return };
    if let Ok(log) = open_read_only(&options, &storage) {
        check_reads(&log, &storage, model);
    }
    let copy = storage.copy().unwrap();
    match open(&options, &copy) {
        Ok(log) => check_reads(&log, &copy, model),
        Err(error) => assert!(!report.is_clean(), "the log passed verification but failed to open: {error}"),
    }
    match testkit::repair(&storage) {
        Ok(repair) => assert_usable(&options, &storage, model, &repair),
        Err(error) => assert!(!report.is_clean() || report.last_seq_id.0 > 1 << 62, "a clean log: {error}"),
    }
});
