//! A bit that is flipped in the files of the database gives an error, or the right record; never a wrong one or none.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::process::Command;

use stratalog::ingest::Producer;
use stratalog::{ErrorKind, LogOffset};

use crate::support::{address, collection, open, record, sql};

const RECORDS: u64 = 300;
const SCHEMA: &str = "flipped";

#[test]
fn a_flipped_bit_in_a_file_is_an_error_or_does_no_harm() {
    // With a server of its own, which is stopped for each bit.
    let cluster = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster");
    let mut command = Command::new(cluster);
    command.arg("--one").arg(std::env::current_exe().unwrap());
    let ended = command
        .args(["--exact", "files::with_a_server_of_its_own", "--include-ignored", "--nocapture"])
        .output();
    let ended = ended.unwrap();
    let said = String::from_utf8_lossy(&ended.stdout);
    assert!(
        ended.status.success() && said.contains("1 passed"),
        "{said}{}",
        String::from_utf8_lossy(&ended.stderr)
    );
}

fn server(what: &str) {
    let node = format!("{}/node", std::env::var("TEST_CLUSTER").unwrap());
    assert!(Command::new(node).args([what, "1"]).status().unwrap().success());
}

#[test]
#[ignore = "a part of another test"]
fn with_a_server_of_its_own() {
    let ingest = open(SCHEMA);
    for n in 0..RECORDS / 10 {
        // Short rows stand in the table, long ones beside it.
        let size = if n % 2 == 0 { 10 } else { 400 };
        let batch: Vec<_> =
            (0..10).map(|k| record(format!("{}", n * 10 + k)).embedding(vec![0.5; size])).collect();
        ingest.submit_embeddings(collection(1), &batch).unwrap();
    }
    ingest.close().unwrap();
    let find = |relation: &str| {
        let text =
            format!("select current_setting('data_directory') || '/' || pg_relation_filepath({relation})");
        sql(&address(), &text)
    };
    let table = format!("'{SCHEMA}.batches'::regclass");
    let beside = format!("(select reltoastrelid::regclass from pg_class where oid = {table})");
    let files = [find(&table), find(&beside)];
    let flips = std::env::var("FLIPS").map_or(8, |flips| flips.parse().unwrap());
    let mut errors = 0;
    for flip in 0..flips {
        let file = &files[flip % 2];
        server("stop");
        let opened = OpenOptions::new().read(true).write(true).open(file).unwrap();
        let bits = opened.metadata().unwrap().len() * 8;
        // Spread over the file, and over the bits of a byte.
        let bit = (flip as u64 * 7_919 + 131 * 8) * 8_191 % bits;
        let turn = || {
            let mut byte = [0];
            opened.read_exact_at(&mut byte, bit / 8).unwrap();
            opened.write_all_at(&[byte[0] ^ 1 << (bit % 8)], bit / 8).unwrap();
        };
        turn();
        server("start");
        let ingest = open(SCHEMA);
        for from in (1..=RECORDS).step_by(7) {
            match ingest.read_log(collection(1), LogOffset(from), 5, 1 << 20) {
                Ok(records) => {
                    let ids: Vec<_> =
                        records.iter().map(|one| one.record.id().parse::<u64>().unwrap() + 1).collect();
                    let due: Vec<_> = (from..).take(ids.len()).collect();
                    assert!(ids == due && !ids.is_empty(), "bit {bit} of {file}, from {from}: {ids:?}");
                }
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::Repair, "bit {bit} of {file}, from {from}: {error}");
                    errors += 1;
                }
            }
        }
        drop(ingest);
        server("stop");
        turn();
        server("start");
    }
    println!("{flips} bits: {errors} reads ended with an error, all others were right");
    assert!(errors > 0, "expected that some bits were read");
}
