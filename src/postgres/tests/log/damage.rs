//! A bit that was flipped in the database is an error that names its place, and never a skipped or a wrong record.

use stratalog::ingest::Producer;
use stratalog::{ErrorKind, LogOffset, SeqId};

use crate::support::{address, collection, open, record, schema, sql};

const ROWS: u64 = 3;
const RECORDS: [&str; 6] = ["0 a", "0 b", "1 a", "1 b", "2 a", "2 b"];

/// Writes rows of two records, does `damage` to the second row, and reads from each log_offset on.
fn found(damage: &str) -> Vec<Result<Vec<String>, String>> {
    let schema = schema();
    let ingest = open(&schema);
    for n in 0..ROWS {
        ingest
            .submit_embeddings(collection(1), &[record(format!("{n} a")), record(format!("{n} b"))])
            .unwrap();
    }
    sql(&address(), &format!("update {schema}.batches set {damage} where first = 3"));
    let read = |from| {
        let read = ingest.read_log(collection(1), LogOffset(from), 100, 1 << 20);
        let ids = read.map(|records| records.iter().map(|one| one.record.id().to_owned()).collect());
        ids.map_err(|error| {
            assert_eq!(error.kind(), ErrorKind::Repair, "{error}");
            error.to_string()
        })
    };
    (1..=2 * ROWS).map(read).collect()
}

#[test]
fn a_flipped_bit_of_a_row_is_named_with_its_log_offset() {
    let damages = [
        "records = set_bit(records, 3, get_bit(records, 3) # 1)",
        "records = set_bit(records, 200, get_bit(records, 200) # 1)",
        "records = substr(records, 2)",
        "records = ''",
        "count = 3",
        "count = 1",
        "first = 4",
        "first = 2049",
    ];
    for damage in damages {
        for (from, found) in (1..).zip(found(damage)) {
            match found {
                // What comes before the damage may be read.
                Ok(ids) => {
                    let is_right =
                        RECORDS[from - 1..].starts_with(&ids.iter().map(String::as_str).collect::<Vec<_>>());
                    assert!(
                        is_right && !ids.is_empty() && ![3, 4].contains(&from),
                        "{damage}: from {from}: {ids:?}"
                    );
                }
                Err(error) => {
                    assert!(error.contains("log offset") && from < 5, "{damage}: from {from}: {error}")
                }
            }
        }
    }
}

/// It would give out numbers again that its consumers have passed.
#[test]
fn a_database_made_from_an_older_copy_is_refused_by_a_program_that_knew_more() {
    let schema = schema();
    let ingest = open(&schema);
    for n in 0..3 {
        ingest.submit_embeddings(collection(1), &[record(n.to_string())]).unwrap();
    }
    let back = "delete from {schema}.batches where first > 1; update {schema}.collections set next = 2";
    sql(&address(), &back.replace("{schema}", &schema));
    let submitted = ingest.submit_embeddings(collection(1), &[record("new".to_owned())]).map(drop);
    let read = ingest.read_log(collection(1), LogOffset(1), 10, 1 << 20).map(drop);
    for refused in [submitted, read] {
        let error = refused.unwrap_err();
        assert!(error.kind() == ErrorKind::Repair && error.to_string().contains("older copy"), "{error}");
    }
    // Started again, it goes on with what is there.
    let again = open(&schema).submit_embeddings(collection(1), &[record("new".to_owned())]);
    assert_eq!(again.unwrap(), [SeqId(2)]);
}
