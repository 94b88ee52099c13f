//! The `fork` command. Set `KILLS` to run more crash rounds.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use stratalog::{Batch, Log, Options, Record, StreamId};

use crate::support::*;

fn ingest(dir: &str, collection: &str, ids: std::ops::Range<u32>) {
    run_with(&format!("ingest --dir {dir} --collection {collection}"), &numbered(ids)).success();
}

#[test]
fn reads_include_records_inherited_from_a_deleted_collection() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    ingest(&dir, "a", 0..100);
    run(&format!("fork --dir {dir} --collection a --to f")).success();
    ingest(&dir, "a", 500..510);
    run(&format!("delete --dir {dir} --collection a --yes")).success();
    ingest(&dir, "f", 100..105);

    for _ in ["before compaction", "after compaction"] {
        for command in [
            "cat --collection f --since 1h",
            "tail --collection f --since 1h",
            "subscribe --collection f --since 1h --until-idle 1ms",
            "cat",
            "cat --since 1h",
            "tail --since 1h",
            "tail -n 200",
        ] {
            assert_eq!(
                ids(&run(&format!("{command} --dir {dir}")).success()),
                numbered_ids(0..105),
                "{command}"
            );
        }
        run(&format!("compact --dir {dir}")).success();
    }
}

#[test]
fn piping_cat_into_ingest_reproduces_every_fork() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let copy = tmp.arg("copy");
    ingest(&dir, "a", 0..10);
    let summary = run(&format!("fork --dir {dir} --collection a --to f --offset 3 --json")).json();
    assert_eq!((&summary["records"], &summary["last_log_offset"]), (&8.into(), &10.into()));
    ingest(&dir, "f", 10..15);
    run(&format!("fork --dir {dir} --collection f --to g --offset 6")).success();
    let eighth = seq_ids(&run(&format!("cat --dir {dir} --collection a")).success())[7];
    run(&format!("purge --dir {dir} --collection a --to {eighth}")).success();

    run_with(&format!("ingest --dir {copy}"), &run(&format!("cat --dir {dir}")).success()).success();
    for (name, expected) in [("a", 8..10), ("f", 2..15), ("g", 5..15)] {
        for command in
            [format!("cat --dir {copy}"), format!("subscribe --dir {dir} --since 1h --until-idle 1ms")]
        {
            let stdout = run(&format!("{command} --collection {name}")).success();
            assert_eq!(ids(&stdout), numbered_ids(expected.clone()), "{command}, collection {name}");
        }
    }
    // `f` and `g` share their last records, and each copy counts as a line.
    assert_eq!(ids(&run(&format!("tail --dir {dir} -n 3")).success()), ["r13", "r14", "r14"]);
}

const RECORDS: u64 = 200;

/// Returns the records of every non-empty collection.
fn collections(dir: &Path) -> BTreeMap<String, Vec<Record>> {
    let log = Log::open_read_only(dir).unwrap();
    let records = |id| log.stream(id).read(..).unwrap().map(Result::unwrap).collect::<Vec<Record>>();
    let all = log.stream_names().into_iter().map(|(id, name)| (name, records(id)));
    all.filter(|(_, records)| !records.is_empty()).collect()
}

fn assert_clean(dir: &Path) {
    drop(Log::open(dir).unwrap());
    let names =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let remaining: Vec<String> =
        names.filter(|name| name.ends_with(".tmp") || name.ends_with(".aside")).collect();
    assert!(remaining.is_empty(), "{remaining:?}");
    assert_intact(dir.to_str().unwrap());
}

#[test]
fn killed_fork_is_atomic_and_killed_compaction_loses_no_records() {
    let kills = env_or("KILLS", 4);
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let path = tmp.path("log");
    let append = |name: &str, n: u64| {
        let log = Options::new()
            .segment_bytes(64 << 10)
            .durability(stratalog::Durability::Buffered(None))
            .open(&path)
            .unwrap();
        let stream = log.admin().name_stream(name).unwrap();
        for k in 0..n {
            log.stream(stream).append(Batch::one([k as u8; 700])).unwrap();
        }
        log.close().unwrap();
    };
    append("kept", RECORDS);
    let mut killed = [0; 2];
    for round in 0.. {
        if killed.iter().all(|killed| *killed >= kills) {
            break;
        }
        append("deleted", 50);
        let mut expected = collections(&path);
        let fork = format!("fork --dir {dir} --collection kept --to branch{round}");
        let started = Instant::now();
        run(&format!("fork --dir {dir} --collection deleted --to other{round}")).success();
        killed[0] += u32::from(run_and_kill(&fork, started.elapsed()));
        let branch = StreamId::named(&format!("branch{round}"));
        if Log::open(&path).unwrap().stream(branch).stats().is_none() {
            run(&fork).success();
        }
        let log = Log::open_read_only(&path).unwrap();
        let forked: Vec<Record> = log.stream(branch).read(..).unwrap().map(Result::unwrap).collect();
        assert!(
            forked
                .iter()
                .map(|record| &record.payload)
                .eq(expected["kept"].iter().map(|record| &record.payload))
        );
        assert_eq!(forked.len() as u64, RECORDS);

        run(&format!("delete --dir {dir} --collection deleted --yes")).success();
        run(&format!("delete --dir {dir} --collection other{round} --yes")).success();
        expected.remove("deleted");
        let started = Instant::now();
        run(&format!("stat --dir {dir}")).success();
        let compact = format!("compact --dir {dir}");
        killed[1] += u32::from(run_and_kill(&compact, 2 * started.elapsed()));
        let remaining = collections(&path);
        assert!(expected.iter().all(|(name, records)| remaining.get(name) == Some(records)), "round {round}");
        assert!(!remaining.contains_key("deleted"));
        assert_clean(&path);
    }
    println!("{} forks and {} compactions killed", killed[0], killed[1]);
}
