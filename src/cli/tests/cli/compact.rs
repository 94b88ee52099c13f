//! The `compact` command and background compaction. Set `ROUNDS` to run more crash rounds.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::*;

/// Returns interleaved records whose documents contain a marker for their collection.
fn documents(collections: std::ops::Range<u32>, count: u32, round: u32) -> Vec<u8> {
    let mut lines = String::new();
    for n in 0..count {
        for collection in collections.clone() {
            let document = format!("document {n} of round {round} in collection-{collection}-end ").repeat(8);
            writeln!(
                lines,
"{{\"collection\":\"c{collection}\",\"id\":\"r{n}\",\"operation\":\"ADD\",\"document\":\"{document}\"}}"
            )
            .unwrap();
        }
    }
    lines.into_bytes()
}

/// Returns the files that still contain a collection's marker.
fn files_with(dir: &str, collection: u32) -> Vec<String> {
    files_containing(dir, &format!("collection-{collection}-end"))
}

fn disk_usage(dir: &str) -> u64 {
    let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    files
        .filter(|entry| entry.file_name() != "stratalog.reserve")
        .map(|entry| entry.metadata().unwrap().len())
        .sum()
}

fn cat(dir: &str, collection: u32) -> Vec<u8> {
    run(&format!("cat --dir {dir} --collection c{collection}")).success()
}

#[test]
fn compaction_erases_deleted_collections() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir} --durability buffered"), &documents(0..100, 30, 0)).success();
    let expected = cat(&dir, 7);
    let log = stratalog::Options::new().durability(stratalog::Durability::Buffered).open(&dir).unwrap();
    for collection in (0..100).filter(|collection| ![7, 8].contains(collection)) {
        log.stream(stratalog::StreamId::named(&format!("c{collection}"))).delete().unwrap();
    }
    log.close().unwrap();
    run(&format!("delete --dir {dir} --collection c8 --yes")).success();
    let before = disk_usage(&dir);
    assert!(!files_with(&dir, 8).is_empty());
    let summary = run(&format!("compact --dir {dir} --json")).json();
    assert!((0..100).all(|collection| files_with(&dir, collection).is_empty() == (collection != 7)));
    assert_eq!(cat(&dir, 7), expected);
    let after = disk_usage(&dir);
    assert!(after < expected.len() as u64 + (64 << 10) && before > 20 * after, "{before} to {after}");
    let field = |name: &str| summary[name].as_u64().unwrap();
    // These stats cover segments and indexes, but not the preallocated spare file.
    let freed = field("freed_bytes") * 10 > field("bytes_before") * 9;
    assert!(field("rewritten_segments") > 0 && freed, "{summary}");
    assert_eq!(field("bytes_before") - field("bytes_after"), field("freed_bytes"));
    assert_intact(&dir);
    // A second compaction finds only the little metadata written since the first.
    let summary = run(&format!("compact --dir {dir} --json")).json();
    assert!(summary["freed_bytes"].as_u64().unwrap() < 4096, "{summary}");
    run(&format!("compact --dir {dir} --drop-tombstones")).fails_with(2, "`compact` alone");
}

#[test]
fn min_garbage_ratio_is_validated_and_skips_segments() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &documents(0..4, 30, 0)).success();
    run(&format!("delete --dir {dir} --collection c1 --yes")).success();
    let summary = run(&format!("compact --dir {dir} --min-garbage-ratio 0.3 --json")).json();
    assert_eq!(summary["rewritten_segments"], 0, "{summary}");
    run(&format!("compact --dir {dir} --min-garbage-ratio 1.5")).failure(2);
    run(&format!("compact --dir {}", tmp.arg("none"))).failure(6);
    let summary = run(&format!("compact --dir {dir} --min-garbage-ratio 0.2 --json")).json();
    assert!(summary["rewritten_segments"].as_u64().unwrap() > 0, "{summary}");
    assert!(files_with(&dir, 1).is_empty());
}

#[test]
fn killed_compaction_loses_no_records() {
    let rounds = env_or("ROUNDS", 12);
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let mut expected = Vec::new();
    // The duration is recalibrated whenever a compaction finishes.
    let (mut duration, mut killed) = (Duration::from_millis(5), 0);
    for round in 0..10 * rounds {
        // Some compactions finish before the kill, so continue until enough have been interrupted.
        if round >= rounds && killed > rounds / 3 {
            break;
        }
        let deleted = 1 + round;
        run_with(&format!("ingest --dir {dir} --batch 20"), &documents(0..1, 40, round)).success();
        run_with(&format!("ingest --dir {dir} --batch 20"), &documents(deleted..deleted + 1, 40, round))
            .success();
        run(&format!("delete --dir {dir} --collection c{deleted} --yes")).success();
        expected = cat(&dir, 0);
        let started = Instant::now();
        let mut child = start(&format!("compact --dir {dir}"));
        std::thread::sleep(duration * fastrand::u32(..100) / 100);
        if round % 8 > 0 {
            let _ = child.kill();
        }
        match child.wait().unwrap().success() {
            true => duration = started.elapsed(),
            false => killed += 1,
        }
        run(&format!("recover --dir {dir}")).success();
        assert_eq!(cat(&dir, 0), expected, "round {round}");
        assert_intact(&dir);
        let temp_file = files(Path::new(&dir)).into_iter().find(|(name, _)| name.ends_with(".tmp"));
        assert!(temp_file.is_none(), "round {round}: {:?}", temp_file.map(|(name, _)| name));
    }
    assert!(killed > rounds / 3, "killed {killed} times in {rounds} rounds");
    run(&format!("compact --dir {dir} --remove-quarantined")).success();
    assert_eq!(cat(&dir, 0), expected);
    assert!((1..=rounds).all(|deleted| files_with(&dir, deleted).is_empty()));
    assert_intact(&dir);
}

#[test]
fn killed_background_compaction_loses_no_records() {
    let rounds = env_or("ROUNDS", 2);
    let tmp = TestDir::new();
    let (template, dir) = (tmp.arg("template"), tmp.arg("log"));
    run_with(
        &format!("ingest --dir {template} --batch 500 --durability buffered"),
        &documents(0..2, 7_000, 0),
    )
    .success();
    run(&format!("delete --dir {template} --collection c1 --yes")).success();
    let (expected, mut killed) = (cat(&template, 0), 0);
    for round in 0..rounds {
        copy_dir(Path::new(&template), Path::new(&dir));
        let mut child = start(&format!("ingest --dir {dir} --batch 1"));
        // Keeping standard input open keeps the log open.
        child.stdin.as_mut().unwrap().write_all(line(1, Some("c2")).as_bytes()).unwrap();
        let names = || std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
        let is_copying = || names().any(|name| name.to_string_lossy().ends_with(".segment.tmp"));
        let is_done = || run(&format!("stat --dir {dir}")).text().contains("compacted");
        let mut polls = 0;
        eventually("a compaction", || {
            polls += 1;
            // Polling may miss the temporary file on a slow machine.
            is_copying() || (polls % 1_000 == 0 && is_done())
        });
        std::thread::sleep(Duration::from_micros(fastrand::u64(..20_000)));
        killed += u32::from(is_copying());
        child.kill().unwrap();
        child.wait().unwrap();
        run(&format!("recover --dir {dir}")).success();
        assert_eq!(cat(&dir, 0), expected, "round {round}");
        assert!(cat(&dir, 1).is_empty() && !is_copying(), "round {round}");
        assert_intact(&dir);
    }
    println!("killed {killed} times in the middle of a copy, in {rounds} rounds");
}
