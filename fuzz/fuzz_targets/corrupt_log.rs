//! Reads a corrupted log. A read may fail, but must never return a wrong record, revive a purged one or omit
//! one silently. Only damaged records may be lost, and only an end of the log that nothing proves durable
//! may be taken for a torn write.
//!
//! See `history::split_input` and `history::corrupt` for the input format.

#![no_main]

use libfuzzer_sys::fuzz_target;
use stratalog::StreamId;
use stratalog_fuzz::damage::Damage;
use stratalog_fuzz::{assert_reads_agree, files, history, open, open_read_only, options, read_all};

fuzz_target!(|data: &[u8]| {
    let Some((flags, operations, mutations)) = history::split_input(data) else { return };
    let options = options(flags);
    let (storage, model) = history::build(&options, operations, flags & 4 != 0);
    let intact = storage.copy().unwrap();
    let corrupted = history::corrupt(&storage, mutations);
    let damage = Damage::between(&intact, &storage);
    let before = files(&storage);
    let bytes = before.iter().map(|(_, content)| content.len()).sum();

    if let Ok(log) = open_read_only(&options, &storage) {
        let (records, _) = read_all(&log, bytes);
        records.iter().for_each(|record| model.assert_contains(record));
        model.assert_valid_metadata(&log);
        assert_reads_agree(&log, &records);
        assert!(log.committed() >= damage.witnessed(), "the log was truncated silently: {damage:?}");
        model.assert_complete(&log, &damage);
    }
    assert!(files(&storage) == before, "a read-only open modified the files");

    let log = match open(&options, &storage) {
        Ok(log) => log,
        Err(error) => {
            assert!(corrupted, "failed to open an intact log: {error}");
            assert!(files(&storage) == before, "a failed open modified the files");
            return;
        }
    };
    let (records, errors) = read_all(&log, bytes);
    records.iter().for_each(|record| model.assert_contains(record));
    model.assert_valid_metadata(&log);
    assert_reads_agree(&log, &records);
    for seq_id in stratalog_fuzz::positions(&log) {
        if let Ok(actual) = log.record(seq_id) {
            assert!(actual.is_some() || !model.is_record(seq_id), "committed SeqId {seq_id} is missing");
            actual.iter().for_each(|record| model.assert_contains(record));
        }
    }
    for stream in (1..8).map(StreamId::from_u128) {
        for record in log.stream(stream).read(..).unwrap().take(10_000).flatten() {
            assert_eq!(record.stream, stream);
            model.assert_contains(&record);
        }
    }
    assert!(corrupted || errors == 0, "failed to read an intact log");
    assert!(log.committed() >= damage.witnessed(), "the log was truncated silently: {damage:?}");
    assert!(log.committed() >= damage.intact_prefix(), "recovery dropped intact frames: {damage:?}");
    model.assert_complete(&log, &damage);

    let appended = log.stream(StreamId::from_u128(1)).append(["one more"]).unwrap();
    let record = log.record(appended.first_seq_id).unwrap().unwrap();
    assert_eq!(&record.payload[..], b"one more");
    log.close().unwrap();
    let log = open(&options, &storage).unwrap();
    let (reopened_records, _) = read_all(&log, bytes + 65536);
    assert!(
        reopened_records.starts_with(&records) && reopened_records.len() == records.len() + 1,
        "reopening must return the original records and the new one"
    );
});
