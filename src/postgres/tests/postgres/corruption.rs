//! Corrupt or lost data must produce an error, never a wrong or skipped record.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use stratalog::{ErrorKind, LogOffset};

use crate::servers::PrivateServer;
use crate::support::{address, collection, open, options, record, record_ids, schema, sql};

const ROWS: u64 = 3;
const IDS: [&str; 6] = ["0 a", "0 b", "1 a", "1 b", "2 a", "2 b"];

/// Writes rows of two records, applies the SQL assignment `corruption` to the second row, and returns the
/// result of reading from each log offset.
fn corrupt_and_read(corruption: &str) -> Vec<Result<Vec<String>, String>> {
    let schema = schema();
    let ingest = open(&schema);
    for n in 0..ROWS {
        ingest
            .submit_embeddings(collection(1), &[record(format!("{n} a")), record(format!("{n} b"))])
            .unwrap();
    }
    sql(&address(), &format!("update {schema}.batches set {corruption} where first_offset = 3"));
    let read = |from| {
        let result = ingest.collection(collection(1)).read_page(LogOffset(from), 100, 1 << 20);
        result.map(|records| record_ids(&records)).map_err(|error| {
            assert_eq!(error.kind(), ErrorKind::Repair, "{error}");
            error.to_string()
        })
    };
    (1..=2 * ROWS).map(read).collect()
}

#[test]
#[ignore = "needs PostgreSQL"]
fn corrupt_row_reports_log_offset() {
    let corruptions = [
        "records = set_bit(records, 3, get_bit(records, 3) # 1)",
        "records = set_bit(records, 200, get_bit(records, 200) # 1)",
        "records = substr(records, 2)",
        "records = ''",
        "record_count = 3",
        "record_count = 1",
        "first_offset = 4",
        "first_offset = 2049",
    ];
    for corruption in corruptions {
        for (from, result) in (1..).zip(corrupt_and_read(corruption)) {
            match result {
                // Records outside the corrupt row may still be readable.
                Ok(ids) => {
                    let is_prefix =
                        IDS[from - 1..].starts_with(&ids.iter().map(String::as_str).collect::<Vec<_>>());
                    assert!(
                        is_prefix && !ids.is_empty() && ![3, 4].contains(&from),
                        "{corruption}: from {from}: {ids:?}"
                    );
                }
                Err(error) => {
                    assert!(error.contains("log offset") && from < 5, "{corruption}: from {from}: {error}")
                }
            }
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn bit_flip_in_data_file_never_returns_wrong_records() {
    const RECORDS: u64 = 300;
    let server = PrivateServer::start();
    let connect = || options("log").connect(&server.address).unwrap();
    let ingest = connect();
    for n in 0..RECORDS / 10 {
        // Short rows are stored inline, and long rows in the TOAST table.
        let size = if n % 2 == 0 { 10 } else { 400 };
        let batch: Vec<_> =
            (0..10).map(|k| record(format!("{}", n * 10 + k)).embedding(vec![0.5; size])).collect();
        ingest.submit_embeddings(collection(1), &batch).unwrap();
    }
    ingest.close().unwrap();
    let relation_path = |relation: &str| {
        server.sql(&format!(
            "select current_setting('data_directory') || '/' || pg_relation_filepath({relation})"
        ))
    };
    let table = "'log.batches'::regclass";
    let toast = format!("(select reltoastrelid::regclass from pg_class where oid = {table})");
    let paths = [relation_path(table), relation_path(&toast)];
    let flips = std::env::var("FLIPS").map_or(8, |flips| flips.parse().unwrap());
    let mut errors = 0;
    for flip in 0..flips {
        let path = &paths[flip % 2];
        server.control("stop", 1);
        let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
        let bits = file.metadata().unwrap().len() * 8;
        // Prime strides spread the flips across the file and across bit positions.
        let bit = (flip as u64 * 7_919 + 131 * 8) * 8_191 % bits;
        let flip_bit = || {
            let mut byte = [0];
            file.read_exact_at(&mut byte, bit / 8).unwrap();
            file.write_all_at(&[byte[0] ^ 1 << (bit % 8)], bit / 8).unwrap();
        };
        flip_bit();
        server.control("start", 1);
        let ingest = connect();
        for from in (1..=RECORDS).step_by(7) {
            match ingest.collection(collection(1)).read_page(LogOffset(from), 5, 1 << 20) {
                Ok(records) => {
                    let ids: Vec<_> =
                        records.iter().map(|entry| entry.record.id().parse::<u64>().unwrap() + 1).collect();
                    let expected: Vec<_> = (from..).take(ids.len()).collect();
                    assert!(ids == expected && !ids.is_empty(), "bit {bit} of {path}, from {from}: {ids:?}");
                }
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::Repair, "bit {bit} of {path}, from {from}: {error}");
                    errors += 1;
                }
            }
        }
        drop(ingest);
        server.control("stop", 1);
        flip_bit();
        server.control("start", 1);
    }
    assert!(errors > 0, "none of the {flips} bit flips affected a read");
}
