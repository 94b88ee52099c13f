//! Batches of one collection are written in the order in which they were submitted, whatever waits.

use stratalog::ingest::{Ingest, SubmitOptions};
use stratalog::{LogOffset, StreamId};

use crate::support::{collection, open, record, schema};

fn ids(ingest: &Ingest, id: StreamId) -> Vec<String> {
    let records = ingest.read_log(id, LogOffset(1), 100_000, 1 << 30).unwrap();
    records.iter().map(|one| one.record.id().to_owned()).collect()
}

#[test]
fn submits_that_are_not_waited_for_keep_their_order() {
    let ingest = open(&schema());
    let submit = |n: usize| {
        let (id, record) = (collection(n as u128 % 3), record(format!("{n:04}")));
        ingest.submit_async(id, &[record], &SubmitOptions::new()).unwrap()
    };
    let pending: Vec<_> = (0..3_000).map(submit).collect();
    for (n, pending) in pending.into_iter().enumerate() {
        assert_eq!(pending.wait().unwrap().first_log_offset, LogOffset(n as u64 / 3 + 1));
    }
    for k in 0..3 {
        let found = ids(&ingest, collection(k));
        assert!(
            found.len() == 1_000 && found.is_sorted(),
            "expected the order of the calls, found {found:?}"
        );
    }
}
