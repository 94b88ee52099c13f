//! A batch that failed can be submitted again: none that its producer submitted after it is written before.

use stratalog::ingest::{Ingest, OperationRecord, Producer, SubmitOptions};
use stratalog::{LogOffset, ProducerId};

use crate::support::{address, collection, open, record, schema, sql};

/// The server refuses large records, as if its disk were full.
fn open_refusing_large(schema: &str) -> Ingest {
    let ingest = open(schema);
    let refuse = format!(
        "create function {schema}.refuse() returns trigger language plpgsql as \
         $$ begin raise 'full' using errcode = 'disk_full'; end $$; \
         create trigger refuse before insert on {schema}.batches for each row when (length(new.records) > 1000000) \
         execute function {schema}.refuse()"
    );
    sql(&address(), &refuse);
    ingest
}

fn large() -> OperationRecord {
    record("large").embedding(vec![0.5; 300_000])
}

fn numbered(sequence: u64) -> SubmitOptions {
    SubmitOptions::new().producer(ProducerId::from_u128(7), sequence)
}

#[test]
fn later_batches_fail_with_it_until_it_is_submitted_again() {
    let schema = schema();
    let ingest = open_refusing_large(&schema);
    let submit = |sequence| {
        // A large one is written alone.
        let record = if sequence == 1 { large() } else { record("small") };
        ingest.submit_async(collection(1), &[record], &numbered(sequence)).unwrap()
    };
    let mut pending = vec![submit(1), submit(2)];
    // This one is written after the first has failed.
    ingest.submit_embedding(collection(1), &record("of another")).unwrap();
    pending.push(submit(3));
    for pending in pending {
        pending.wait().unwrap_err();
    }
    sql(&address(), &format!("drop trigger refuse on {schema}.batches"));
    let again = [1, 2, 3].map(submit).map(|pending| pending.wait().unwrap().first_log_offset);
    assert_eq!(again, [2, 3, 4].map(LogOffset));
}

#[test]
fn a_producer_that_has_seen_the_failure_may_go_on_without_that_batch() {
    let ingest = open_refusing_large(&schema());
    ingest.submit_with(collection(1), &[large()], &numbered(1)).unwrap_err();
    ingest.submit_with(collection(1), &[record("c")], &numbered(2)).unwrap();
}

#[test]
fn none_overtakes_those_whose_failure_the_producer_has_yet_to_see() {
    let schema = schema();
    let ingest = open_refusing_large(&schema);
    let submit = |sequence| ingest.submit_async(collection(1), &[large()], &numbered(sequence)).unwrap();
    let [first, second] = [1, 2].map(submit);
    first.wait().unwrap_err();
    // The second has failed by then, too.
    ingest.submit_embedding(collection(1), &record("of another")).unwrap();
    sql(&address(), &format!("drop trigger refuse on {schema}.batches"));
    submit(1).wait().unwrap();
    submit(3).wait().unwrap_err();
    second.wait().unwrap_err();
    for sequence in [2, 3] {
        submit(sequence).wait().unwrap();
    }
}
