//! `snapshot` and `restore`: a copy beside a writer, a log from it, and what is refused.

use std::path::Path;

use crate::program::*;
use stratalog::{Batch, Log, Options, StreamId};

fn small() -> Options {
    Options::new().segment_bytes(64 << 10)
}

fn fill(log: &Log, count: u64) {
    for n in 0..count {
        log.append(StreamId::from_u128(1), &Batch::one(&[n as u8; 3_100])).unwrap();
    }
}

fn names(directory: &Path) -> Vec<String> {
    files(directory).into_keys().collect()
}

#[test]
fn a_log_is_copied_beside_its_writer_and_comes_back() {
    let place = Place::new();
    let (dir, target, back) = (place.shown("log"), place.shown("backup"), place.shown("back"));
    let log = small().open(place.path("log")).unwrap();
    let taken = |upto: u64| {
        let taken = run(&format!("snapshot --dir {dir} {target} --json")).json();
        assert_eq!(taken["seq_id"], upto);
        taken
    };
    fill(&log, 100);
    taken(100);
    fill(&log, 30);
    let second = taken(130);
    assert!(
        second["written_bytes"].as_u64() < Some(70_000) && second["bytes"].as_u64() > Some(390_000),
        "{second}"
    );
    let said = run(&format!("snapshot --dir {dir} {target}")).text();
    assert!(said.contains("up to SeqId 130") && said.contains("shared"), "{said}");

    check_whole(&target);
    log.close().unwrap();
    let all = run(&format!("cat --dir {dir} --raw")).fine();
    assert!(run(&format!("cat --dir {target} --raw")).fine() == all);
    run(&format!("restore {target} --dir {back}")).fine();
    check_whole(&back);
    assert!(run(&format!("cat --dir {back} --raw")).fine() == all);
    let copied = run(&format!("stat --dir {back} --json")).json();
    assert_eq!(copied["copy_of"]["log"], log.id().unwrap().to_string());
    assert_eq!(copied["copy_of"]["seq_id"], 130);
}

#[test]
fn nothing_is_restored_or_copied_over_what_is_there() {
    let place = Place::new();
    let (dir, target) = (place.shown("log"), place.shown("backup"));
    run_with(&format!("ingest --dir {dir}"), &numbered(0..20)).fine();
    run(&format!("snapshot --dir {dir} {target}")).fine();
    std::fs::create_dir(place.path("photos")).unwrap();
    place.file("photos/holiday.jpg", b"sunshine");
    let before = [files(&place.path("log")), files(&place.path("photos"))];
    for occupied in ["log", "photos"] {
        let there = place.shown(occupied);
        let why = ["a log", "holiday.jpg"][usize::from(occupied == "photos")];
        for command in [format!("restore {target} --dir {there}"), format!("snapshot --dir {dir} {there}")] {
            let said = run(&command).refused(2);
            assert!(said.contains(why) && said.contains(&there), "{said}");
        }
    }
    let said = run(&format!("restore {target} --dir {target} --json")).refused(2);
    assert!(said.contains("a copy of a log"), "{said}");
    run(&format!("restore {} --dir {}", place.shown("none"), place.shown("new"))).refused(6);
    run(&format!("snapshot --dir {} {}", place.shown("none"), place.shown("new"))).refused(6);
    assert!(!place.path("new").exists());
    assert_eq!([files(&place.path("log")), files(&place.path("photos"))], before);
}

#[test]
fn an_unfinished_snapshot_is_refused_by_every_command_and_continued() {
    let place = Place::new();
    let (dir, target) = (place.shown("log"), place.shown("backup"));
    run_with(&format!("ingest --dir {dir}"), &numbered(0..20)).fine();
    run(&format!("snapshot --dir {dir} {target}")).fine();
    let partial = place.shown("backup.partial");
    std::fs::rename(&target, &partial).unwrap();
    std::fs::rename(place.path("backup.partial/ORIGIN"), place.path("backup.partial/ORIGIN.tmp")).unwrap();
    let before = files(&place.path("backup.partial"));
    let input = place.file("input", &numbered(0..3));
    let reading = ["cat", "tail", "stat", "cursors", "verify", "repair", "subscribe --collection default"];
    let writing = [
        "recover".to_owned(),
        "repair --yes".to_owned(),
        "purge --collection default --to 3".to_owned(),
        "delete --collection default --yes".to_owned(),
        format!("ingest {input}"),
        format!("snapshot {}", place.shown("another")),
    ];
    for command in reading.iter().map(|command| (*command).to_owned()).chain(writing) {
        let said = run(&format!("{command} --dir {partial}")).refused(6);
        assert!(said.contains("backup.partial") && said.contains("unfinished"), "{command}: {said}");
    }
    let said = run(&format!("restore {partial} --dir {}", place.shown("another"))).refused(6);
    assert!(said.contains("backup.partial") && said.contains("unfinished"), "{said}");
    assert_eq!(files(&place.path("backup.partial")), before);
    run(&format!("snapshot --dir {dir} {target}")).fine();
    assert!(!place.path("backup.partial").exists() && !place.path("another").exists());
    check_whole(&target);
}

#[test]
fn an_output_goes_on_from_a_restored_log_as_far_as_both_are_the_same() {
    let place = Place::new();
    let [dir, target, back, old, new] = ["log", "backup", "back", "old", "new"].map(|name| place.shown(name));
    run_with(&format!("ingest --dir {dir}"), &numbered(0..20)).fine();
    run(&format!("snapshot --dir {dir} {target}")).fine();
    let subscribe = |dir: &str, output: &str| {
        run(&format!("subscribe --dir {dir} --collection default --output {output} --until-idle 1ms"))
    };
    subscribe(&dir, &old).fine();
    run_with(&format!("ingest --dir {dir}"), &numbered(20..30)).fine();
    subscribe(&dir, &new).fine();

    run(&format!("restore {target} --dir {back}")).fine();
    run_with(&format!("ingest --dir {back}"), &numbered(40..50)).fine();
    subscribe(&back, &old).fine();
    let lines = std::fs::read(place.path("old")).unwrap();
    assert_eq!(ids(&lines), [numbered_ids(0..20), numbered_ids(40..50)].concat());
    // It is bound to the restored log now.
    run_with(&format!("ingest --dir {back}"), &numbered(50..52)).fine();
    subscribe(&back, &old).fine();
    subscribe(&dir, &old).refused(1);
    let said = subscribe(&back, &new).refused(1);
    assert!(said.contains("went its own way after SeqId 20"), "{said}");
}

#[test]
fn an_interrupted_ingest_is_resumed_in_a_restored_log() {
    let place = Place::new();
    let [dir, target, back] = ["log", "backup", "back"].map(|name| place.shown(name));
    let input = place.file("input", &[numbered(0..20), b"?".to_vec()].concat());
    run(&format!("ingest {input} --dir {dir} --batch 5")).refused(3);
    run(&format!("snapshot --dir {dir} {target}")).fine();
    place.file("input", &numbered(0..50));
    run(&format!("ingest {input} --dir {dir} --resume")).fine();

    run(&format!("restore {target} --dir {back}")).fine();
    let said = run(&format!("ingest {input} --dir {back}")).refused(2);
    assert!(said.contains("was interrupted"), "{said}");
    let summary = run(&format!("ingest {input} --dir {back} --resume --json")).json();
    assert_eq!((&summary["skipped_records"], &summary["records"]), (&20.into(), &30.into()));
    run(&format!("ingest {input} --dir {back} --resume")).fine();
    assert_eq!(ids(&run(&format!("cat --dir {back}")).fine()), numbered_ids(0..50));
    assert!(names(&place.path("back")).contains(&"ingest.resume".to_owned()));
}

#[test]
fn a_damaged_source_fails_with_the_command_that_verifies_it() {
    let place = Place::new();
    let [dir, target] = ["log", "copy"].map(|name| place.shown(name));
    let log = small().open(&dir).unwrap();
    fill(&log, 60);
    log.close().unwrap();
    let segment = std::fs::File::options().write(true).open(place.path("log/00000000000000000001.segment"));
    segment.unwrap().set_len(10_000).unwrap();
    for command in [format!("snapshot --dir {dir} {target}"), format!("restore {dir} --dir {target}")] {
        let error = run(&command).refused(4);
        assert!(error.contains(&format!("verify --dir {dir}")), "{error}");
        assert_eq!(names(&place.path("")), ["log"]);
    }
}
