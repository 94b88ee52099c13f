//! Rows leave once a standby has the mark that says so: else a failover would leave a hole.

use std::thread;
use std::time::Duration;

use stratalog::SeqId;
use stratalog::ingest::Producer;

use crate::standby::{Standby, cancel_commit, open};
use crate::support::{address, collection, record, schema, sql, until};

#[test]
fn a_purge_removes_no_row_before_its_mark_is_on_a_standby() {
    let (standby, schema) = (Standby::start(), schema());
    let ingest = open(&schema);
    for n in 0..5 {
        ingest.submit_embedding(collection(1), &record(format!("{n}"))).unwrap();
    }
    let rows = || sql(&address(), &format!("select count(*) from {schema}.batches"));
    standby.freeze();
    let purging = ingest.clone();
    let purged = thread::spawn(move || purging.purge_upto(collection(1), SeqId(3)));
    // Whatever was written is shown then, and nothing of it is on the standby.
    (0..3).for_each(|_| cancel_commit(""));
    thread::sleep(Duration::from_millis(500));
    assert_eq!(rows(), "5");
    standby.thaw();
    assert_eq!(purged.join().unwrap().unwrap().seq_id, SeqId(3));
    until("three rows less", || rows() == "2");
    assert_eq!(ingest.log_offsets(collection(1)).unwrap().start.0, 4);
}
