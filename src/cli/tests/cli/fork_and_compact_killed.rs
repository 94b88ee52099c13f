//! `kill -9` in the middle of `fork` and `compact`: the new collection is there whole or not at all, no record that
//! is not deleted is lost, and nothing is left over. `KILLS=200` for more of it.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use crate::program::*;
use stratalog::{Batch, Log, Options, Record, StreamId};

const RECORDS: u64 = 200;

/// The records of each collection, of those that have any.
fn collections(dir: &Path) -> BTreeMap<String, Vec<Record>> {
    let log = Log::open_read_only(dir).unwrap();
    let records = |id| log.stream_reader(id, ..).unwrap().map(Result::unwrap).collect::<Vec<Record>>();
    let all = log.stream_names().into_iter().map(|(id, name)| (name, records(id)));
    all.filter(|(_, records)| !records.is_empty()).collect()
}

fn assert_clean(dir: &Path) {
    drop(Log::open(dir).unwrap());
    let names =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let left: Vec<String> = names.filter(|name| name.ends_with(".tmp") || name.ends_with(".aside")).collect();
    assert!(left.is_empty(), "{left:?}");
    check_whole(dir.to_str().unwrap());
}

#[test]
fn a_fork_is_whole_or_not_there_and_a_compaction_loses_nothing() {
    let kills: u32 = std::env::var("KILLS").map_or(4, |kills| kills.parse().unwrap());
    let place = Place::new();
    let (dir, at) = (place.shown("log"), place.path("log"));
    let append = |name: &str, n: u64| {
        let log = Options::new().segment_bytes(64 << 10).open(&at).unwrap();
        let stream = log.name_stream(name).unwrap();
        for k in 0..n {
            log.append(stream, &Batch::one(&[k as u8; 700])).unwrap();
        }
        log.close().unwrap();
    };
    append("kept", RECORDS);
    let (mut random, mut killed) = (Random::new(), [0; 2]);
    for round in 0.. {
        if killed.iter().all(|killed| *killed >= kills) {
            break;
        }
        append("gone", 50);
        let mut due = collections(&at);
        let fork = format!("fork --dir {dir} --collection kept --to branch{round}");
        let begun = Instant::now();
        run(&format!("fork --dir {dir} --collection gone --to other{round}")).fine();
        killed[0] += u32::from(run_and_kill(&fork, begun.elapsed(), &mut random));
        let branch = StreamId::named(&format!("branch{round}"));
        if Log::open(&at).unwrap().stream(branch).unwrap().is_none() {
            run(&fork).fine();
        }
        let log = Log::open_read_only(&at).unwrap();
        let forked: Vec<Record> = log.stream_reader(branch, ..).unwrap().map(Result::unwrap).collect();
        assert!(
            forked.iter().map(|record| &record.payload).eq(due["kept"].iter().map(|record| &record.payload))
        );
        assert_eq!(forked.len() as u64, RECORDS);

        run(&format!("delete --dir {dir} --collection gone --yes")).fine();
        run(&format!("delete --dir {dir} --collection other{round} --yes")).fine();
        due.remove("gone");
        let begun = Instant::now();
        run(&format!("stat --dir {dir}")).fine();
        let compact = format!("compact --dir {dir}");
        killed[1] += u32::from(run_and_kill(&compact, 2 * begun.elapsed(), &mut random));
        let left = collections(&at);
        assert!(due.iter().all(|(name, records)| left.get(name) == Some(records)), "round {round}");
        assert!(!left.contains_key("gone"));
        assert_clean(&at);
    }
    println!("{} forks and {} compactions killed", killed[0], killed[1]);
}
