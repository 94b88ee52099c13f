//! Opens a directory of arbitrary files. This must either fail without modifying them, or return a log that
//! can be read, appended to, closed and reopened.
//!
//! The input is a flags byte followed by files (see `directory`).

#![no_main]

use libfuzzer_sys::fuzz_target;
use stratalog::storage::MemoryStorage;
use stratalog::{Error, Log, Record, StreamId};
use stratalog_fuzz::{assert_reads_agree, directory, files, open, open_read_only, options, read_all};

fuzz_target!(|data: &[u8]| {
    let Some((flags, data)) = data.split_first() else { return };
    let options = options(*flags);
    let storage = MemoryStorage::new();
    let forged = directory::populate(&storage, data);
    let before = files(&storage);
    let bytes = before.iter().map(|(_, content)| content.len()).sum();

    if let Ok(log) = open_read_only(&options, &storage) {
        let (records, _) = read_all(&log, bytes);
        check_reads(&log, &records, forged);
        let _ = (log.refresh(), log.stats(), log.streams(), log.admin().directory_stats());
        log.close().unwrap();
    }
    assert!(files(&storage) == before, "a read-only open modified the files");

    let Ok(log) = open(&options, &storage) else {
        assert!(files(&storage) == before, "a failed open modified the files");
        return;
    };
    let (records, errors) = read_all(&log, bytes);
    check_reads(&log, &records, forged);
    let _ = (log.stats(), log.streams(), log.admin().directory_stats());
    let stream = StreamId::from_u128(7);
    let appended = match log.stream(stream).append(["one more"]) {
        Ok(appended) => appended,
        Err(Error::Exhausted) => return,
        Err(error) => panic!("append failed: {error}"),
    };
    let record = log.record(appended.first_seq_id).unwrap().unwrap();
    assert_eq!((&record.payload[..], record.log_offset), (&b"one more"[..], appended.first_log_offset));
    let close_result = log.close();
    if forged {
        let _ = open(&options, &storage).map(|log| read_all(&log, bytes + 65536));
        return;
    }

    close_result.unwrap();
    let log = open(&options, &storage).unwrap();
    assert!(log.recovery().clean);
    let (reopened_records, reopened_errors) = read_all(&log, bytes + 65536);
    assert_eq!(reopened_errors, errors);
    assert!(
        reopened_records.starts_with(&records) && reopened_records.len() == records.len() + 1,
        "reopening must return the original records and the new one"
    );
});

fn check_reads(log: &Log, records: &[Record], forged: bool) {
    if forged {
        for record in records {
            let _ = (log.record(record.seq_id), log.stream(record.stream).record(record.log_offset));
        }
    } else {
        assert_reads_agree(log, records);
    }
}
