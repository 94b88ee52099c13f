//! Checks the logs in `tests/data/frozen`, which released versions have written.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use stratalog::ingest::{Collection, Envelope, Ingest, OperationRecord, write_line};
use stratalog::{LogOffset, ProducerId};

use crate::idempotent;

/// Its last batch has the sequence number 2, and deletes the record `last` in the collection `papers`.
pub const PRODUCER: ProducerId = ProducerId::from_u128(1);

pub fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../data/frozen").join(name)
}

/// Asserts that a log has the contents listed in `NAME.txt`.
#[track_caller]
pub fn assert_contents(ingest: &Ingest, name: &str) {
    assert_eq!(describe(ingest), fs::read_to_string(path(&format!("{name}.txt"))).unwrap(), "{name}");
}

/// Asserts that a log recognizes the last batch of [`PRODUCER`], and continues after it.
pub fn assert_continues(ingest: &Ingest) {
    let papers = ingest.collection("papers");
    let records = [OperationRecord::delete("last")];
    let before = papers.stats().unwrap();
    let repeated = papers.append((&records, &idempotent(PRODUCER, 2))).unwrap();
    assert_eq!(repeated.first_seq_id, before.last_seq_id);
    let new = papers.append((&records, &idempotent(PRODUCER, 3))).unwrap();
    assert!(new.first_seq_id > before.last_seq_id && new.first_log_offset == before.log_offsets.end);
}

/// Lists the contents of a log. The frozen files depend on this output, so it must not change.
pub fn describe(ingest: &Ingest) -> String {
    let mut text = format!("producer at {}\n", ingest.last_sequence(PRODUCER).unwrap().unwrap_or(0));
    for info in ingest.collections().unwrap() {
        let collection = ingest.collection(info.id);
        let offsets = info.status.log_offsets;
        let name = info.name.unwrap_or_default();
        writeln!(text, "collection {} '{name}', offsets {}..{}", info.id, offsets.start, offsets.end)
            .unwrap();
        for (key, value) in collection.attributes().unwrap() {
            writeln!(text, "  attribute {key}={}", value.escape_ascii()).unwrap();
        }
        for cursor in collection.cursors().unwrap() {
            writeln!(text, "  cursor {} at {} {}", cursor.name, cursor.seq_id, cursor.log_offset).unwrap();
        }
        for offset in offsets.start.0..offsets.end.0 {
            writeln!(text, "  {offset} {}", describe_record(&collection, LogOffset(offset))).unwrap();
        }
    }
    text
}

fn describe_record(collection: &Collection, offset: LogOffset) -> String {
    let entry = match collection.read_page(offset, 1, u64::MAX) {
        Ok(mut page) => page.remove(0),
        Err(error) => return format!("{:?}", error.kind()),
    };
    let record = entry.record.to_record();
    let mut json = Vec::new();
    write_line(&mut json, Envelope::default(), &record).unwrap();
    let contents = match json.len() {
        ..1_000 => String::from_utf8(json).unwrap(),
        len => {
            format!("{}: {len} bytes of JSON with CRC-32 {:08x}", entry.record.id(), crc32fast::hash(&json))
        }
    };
    format!("{} at {} {}", entry.seq_id, entry.unix_micros, contents.trim_end())
}
