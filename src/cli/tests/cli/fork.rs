//! `fork`: a collection is branched, and each branch goes its own way.

use crate::program::*;

#[test]
fn a_collection_is_branched_and_outlives_the_one_it_came_from() {
    let place = Place::new();
    let dir = place.shown("log");
    let line =
        |id: &str| format!("{{\"id\":\"{id}\",\"operation\":\"ADD\",\"document\":\"text of {id}\"}}\n");
    let ingest = |collection: &str, id: &str| {
        run_with(&format!("ingest --dir {dir} --collection {collection}"), line(id).as_bytes()).fine();
    };
    let cat = |collection: &str| {
        let text = run(&format!("cat --dir {dir} --collection {collection} --fields id,log_offset")).fine();
        String::from_utf8(text).unwrap().lines().map(str::to_owned).collect::<Vec<_>>()
    };
    ["a", "b", "c"].iter().for_each(|id| ingest("draft", id));
    let forked = run(&format!("fork --dir {dir} --collection draft --to published --offset 2 --json")).json();
    assert_eq!((forked["records"].as_u64(), forked["last_log_offset"].as_u64()), (Some(2), Some(3)));
    run(&format!("fork --dir {dir} --collection draft --to published")).refused(1);
    let shared = cat("draft")[1..].to_vec();
    assert_eq!((cat("published"), shared.len()), (shared.clone(), 2));
    ingest("draft", "d");
    ingest("published", "e");
    run(&format!("delete --dir {dir} --collection draft --yes")).fine();
    run(&format!("compact --dir {dir}")).fine();
    let left = cat("published");
    assert_eq!((&left[..2], left.len()), (&shared[..], 3));
    run(&format!("verify --dir {dir}")).fine();
    let stat = run(&format!("stat --dir {dir} --streams")).fine();
    assert!(String::from_utf8(stat).unwrap().contains("published"));
}

fn ingest(dir: &str, collection: &str, ids: std::ops::Range<u32>) {
    run_with(&format!("ingest --dir {dir} --collection {collection}"), &numbered(ids)).fine();
}

#[test]
fn reads_include_records_inherited_from_a_deleted_collection() {
    let place = Place::new();
    let dir = place.shown("log");
    ingest(&dir, "a", 0..100);
    run(&format!("fork --dir {dir} --collection a --to f")).fine();
    ingest(&dir, "a", 500..510);
    run(&format!("delete --dir {dir} --collection a --yes")).fine();
    ingest(&dir, "f", 100..105);

    for _ in ["before compaction", "after compaction"] {
        for command in [
            "cat --collection f --since 1h",
            "tail --collection f --since 1h",
            "subscribe --collection f --since 1h --until-idle 200ms",
            "cat",
            "cat --since 1h",
            "tail --since 1h",
            "tail -n 200",
        ] {
            assert_eq!(
                ids(&run(&format!("{command} --dir {dir}")).fine()),
                numbered_ids(0..105),
                "{command}"
            );
        }
        run(&format!("compact --dir {dir}")).fine();
    }
}

#[test]
fn piping_cat_into_ingest_reproduces_every_fork() {
    let place = Place::new();
    let (dir, copy) = (place.shown("log"), place.shown("copy"));
    ingest(&dir, "a", 0..10);
    run(&format!("fork --dir {dir} --collection a --to f --offset 3")).fine();
    ingest(&dir, "f", 10..15);
    run(&format!("fork --dir {dir} --collection f --to g --offset 6")).fine();
    let eighth = seq_ids(&run(&format!("cat --dir {dir} --collection a")).fine())[7];
    run(&format!("purge --dir {dir} --collection a --to {eighth}")).fine();

    run_with(&format!("ingest --dir {copy}"), &run(&format!("cat --dir {dir}")).fine()).fine();
    for (name, expected) in [("a", 8..10), ("f", 2..15), ("g", 5..15)] {
        for command in
            [format!("cat --dir {copy}"), format!("subscribe --dir {dir} --since 1h --until-idle 200ms")]
        {
            let printed = run(&format!("{command} --collection {name}")).fine();
            assert_eq!(ids(&printed), numbered_ids(expected.clone()), "{command}, collection {name}");
        }
    }
    // `f` and `g` share their last records, and each copy counts as a line.
    assert_eq!(ids(&run(&format!("tail --dir {dir} -n 3")).fine()), ["r13", "r14", "r14"]);
}
