//! A log that is spread over several databases is one log.

use stratalog::LogOffset;
use stratalog::ingest::Producer;

use crate::support::{address, collection, options, record, schema, sql};

#[test]
fn collections_are_spread_by_name_and_found_again() {
    let (schema, first) = (schema(), address());
    let (server, _) = first.rsplit_once('/').unwrap();
    sql(&first, &format!("create database {schema}"));
    let places = [first.clone(), format!("{server}/{schema}")];
    let open = |order: [usize; 2]| {
        let names = ["north", "south"];
        let address = order.map(|k| format!("{}={}", names[k], places[k])).join(" ");
        options(&schema).connect(&address).unwrap()
    };
    let ingest = open([0, 1]);
    for n in 0..20 {
        ingest.submit_embeddings(collection(n), &vec![record("a"); n as usize + 1]).unwrap();
    }
    ingest.close().unwrap();
    let count = |place: &str| {
        sql(place, &format!("select count(*) from {schema}.collections")).parse::<u32>().unwrap()
    };
    let counts = [count(&places[0]), count(&places[1])];
    assert!(counts[0] + counts[1] == 20 && counts.iter().all(|count| *count >= 3), "{counts:?}");
    // The order in which they are named is no matter.
    let ingest = open([1, 0]);
    for n in 0..20 {
        assert_eq!(ingest.log_offsets(collection(n)).unwrap().end, LogOffset(n as u64 + 2));
    }
    let backlogs = ingest.backlogs("nobody", 1).unwrap();
    assert_eq!(
        backlogs.iter().map(|one| one.stream).collect::<Vec<_>>(),
        (0..20).map(collection).collect::<Vec<_>>()
    );
}

#[test]
fn a_fork_in_another_database_has_the_records_with_their_times() {
    let (schema, first) = (schema(), address());
    let (server, _) = first.rsplit_once('/').unwrap();
    sql(&first, &format!("create database {schema}"));
    let ingest = options(&schema).connect(&format!("north={first} south={server}/{schema}")).unwrap();
    for n in 0..5 {
        ingest.submit_embedding(collection(1), &record(format!("{n}"))).unwrap();
    }
    let read = |id| ingest.read_log(id, LogOffset(2), 100, 1 << 20).unwrap();
    // Some of them are in each database.
    for target in 100..110 {
        ingest.fork_log(collection(1), collection(target), LogOffset(2)).unwrap();
        assert_eq!(read(collection(target)), read(collection(1)));
        ingest.submit_embedding(collection(target), &record("after")).unwrap();
        assert!(read(collection(target)).is_sorted_by_key(|one| one.unix_micros));
    }
    let stored =
        |place: &str| sql(place, &format!("select count(*) from {schema}.collections where is_fork"));
    assert_ne!(stored(&first), "0");
    assert_ne!(stored(&format!("{server}/{schema}")), "0");
}
