//! Purged records leave the database.

use stratalog::SeqId;
use stratalog::ingest::Producer;

use crate::support::{address, collection, open, record, schema, sql, until};

#[test]
fn rows_of_purged_records_are_removed_and_those_that_hold_others_stay() {
    let schema = schema();
    let ingest = open(&schema);
    for n in 0..10 {
        ingest
            .submit_embeddings(collection(1), &[record(format!("{n} a")), record(format!("{n} b"))])
            .unwrap();
    }
    let rows = || sql(&address(), &format!("select count(*) from {schema}.batches"));
    assert_eq!(rows(), "10");
    // The middle of a row.
    ingest.purge_upto(collection(1), SeqId(7)).unwrap();
    until("three rows less", || rows() == "7");
    ingest.delete_log(collection(1)).unwrap();
    until("no rows", || rows() == "0");
    ingest.submit_embedding(collection(1), &record("c")).unwrap();
    ingest.reset().unwrap();
    until("no rows after a reset", || rows() == "0");
}
