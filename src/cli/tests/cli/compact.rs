//! `compact`: what was deleted leaves the disk, however often the command is killed on its way.
//!
//! A few rounds; `ROUNDS=200` for more.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::program::*;

/// Records with a document that says whose it is. Ingested by all collections in turn.
fn documents(collections: std::ops::Range<u32>, each: u32, round: u32) -> Vec<u8> {
    let mut lines = String::new();
    for n in 0..each {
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

/// The files in which anything of a collection is left, as `grep -a` finds it.
fn files_with(dir: &str, collection: u32) -> Vec<String> {
    let pattern = format!("collection-{collection}-end");
    let found = std::process::Command::new("grep").args(["-r", "-a", "-l", &pattern, dir]).output().unwrap();
    String::from_utf8(found.stdout).unwrap().lines().map(str::to_owned).collect()
}

fn bytes_of(dir: &str) -> u64 {
    let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    files
        .filter(|entry| entry.file_name() != "stratalog.reserve")
        .map(|entry| entry.metadata().unwrap().len())
        .sum()
}

fn cat(dir: &str, collection: u32) -> Vec<u8> {
    run(&format!("cat --dir {dir} --collection c{collection}")).fine()
}

#[test]
fn nothing_is_left_of_ninety_nine_deleted_collections() {
    let place = Place::new();
    let dir = place.shown("log");
    run_with(&format!("ingest --dir {dir} --batch 50"), &documents(0..100, 30, 0)).fine();
    let kept = cat(&dir, 7);
    for collection in (0..100).filter(|collection| *collection != 7) {
        run(&format!("delete --dir {dir} --collection c{collection} --yes")).fine();
    }
    let before = bytes_of(&dir);
    assert!(!files_with(&dir, 8).is_empty());
    let compacted = run(&format!("compact --dir {dir} --json")).json();
    assert!((0..100).all(|collection| files_with(&dir, collection).is_empty() == (collection != 7)));
    assert_eq!(cat(&dir, 7), kept);
    let after = bytes_of(&dir);
    assert!(after < kept.len() as u64 + (64 << 10) && before > 20 * after, "{before} to {after}");
    let figure = |name: &str| compacted[name].as_u64().unwrap();
    // Of segments and indexes; the directory also has a spare.
    let freed = figure("freed_bytes") * 10 > figure("bytes_before") * 9;
    assert!(figure("rewritten_segments") > 0 && freed, "{compacted}");
    assert_eq!(figure("bytes_before") - figure("bytes_after"), figure("freed_bytes"));
    check_whole(&dir);
    // But for what the log writes about itself: an idle moment leaves a witness.
    let again = run(&format!("compact --dir {dir} --json")).json();
    assert!(again["freed_bytes"].as_u64().unwrap() < 4096, "{again}");
}

#[test]
fn a_share_leaves_the_others_and_nonsense_is_refused() {
    let place = Place::new();
    let dir = place.shown("log");
    run_with(&format!("ingest --dir {dir}"), &documents(0..4, 30, 0)).fine();
    run(&format!("delete --dir {dir} --collection c1 --yes")).fine();
    let compacted = run(&format!("compact --dir {dir} --dead-share 0.3 --json")).json();
    assert_eq!(compacted["rewritten_segments"], 0, "{compacted}");
    run(&format!("compact --dir {dir} --dead-share 1.5")).refused(2);
    run(&format!("compact --dir {}", place.shown("none"))).refused(6);
    let compacted = run(&format!("compact --dir {dir} --dead-share 0.2 --json")).json();
    assert!(compacted["rewritten_segments"].as_u64().unwrap() > 0, "{compacted}");
    assert!(files_with(&dir, 1).is_empty());
}

#[test]
fn nothing_is_lost_when_it_is_killed() {
    let rounds = std::env::var("ROUNDS").map_or(12, |rounds| rounds.parse().unwrap());
    let place = Place::new();
    let dir = place.shown("log");
    let (mut random, mut kept) = (Random::new(), Vec::new());
    // How long it takes when it is let alone.
    let (mut takes, mut killed) = (Duration::from_millis(5), 0);
    for round in 0..10 * rounds {
        // On a machine that is faster now than a moment ago it ends before the kill.
        if round >= rounds && killed > rounds / 3 {
            break;
        }
        let gone = 1 + round;
        run_with(&format!("ingest --dir {dir} --batch 20"), &documents(0..1, 40, round)).fine();
        run_with(&format!("ingest --dir {dir} --batch 20"), &documents(gone..gone + 1, 40, round)).fine();
        run(&format!("delete --dir {dir} --collection c{gone} --yes")).fine();
        kept = cat(&dir, 0);
        let begun = Instant::now();
        let mut child = start(&format!("compact --dir {dir}"));
        std::thread::sleep(takes * random.below(100) as u32 / 100);
        if round % 8 > 0 {
            let _ = child.kill();
        }
        match child.wait().unwrap().success() {
            true => takes = begun.elapsed(),
            false => killed += 1,
        }
        run(&format!("recover --dir {dir}")).fine();
        assert_eq!(cat(&dir, 0), kept, "round {round}");
        check_whole(&dir);
        let debris = files(Path::new(&dir)).into_iter().find(|(name, _)| name.ends_with(".tmp"));
        assert!(debris.is_none(), "round {round}: {:?}", debris.map(|(name, _)| name));
    }
    assert!(killed > rounds / 3, "killed {killed} times in {rounds} rounds");
    run(&format!("compact --dir {dir} --remove-aside")).fine();
    assert_eq!(cat(&dir, 0), kept);
    assert!((1..=rounds).all(|gone| files_with(&dir, gone).is_empty()));
    check_whole(&dir);
}

/// The log compacts by itself while a command has it open, and that command is killed in the middle of it.
#[test]
fn nothing_is_lost_when_the_log_is_killed_while_it_compacts_by_itself() {
    let rounds = std::env::var("ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    let place = Place::new();
    let (whole, dir) = (place.shown("whole"), place.shown("log"));
    run_with(&format!("ingest --dir {whole} --batch 500"), &documents(0..2, 7_000, 0)).fine();
    run(&format!("delete --dir {whole} --collection c1 --yes")).fine();
    let (kept, mut random, mut killed) = (cat(&whole, 0), Random::new(), 0);
    for round in 0..rounds {
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir(&dir).unwrap();
        for (name, bytes) in files(Path::new(&whole)).into_iter().filter(|(name, _)| name != "LOCK") {
            std::fs::write(Path::new(&dir).join(name), bytes).unwrap();
        }
        let mut child = start(&format!("ingest --dir {dir} --batch 1"));
        // Its standard input stays open, and so does the log.
        child.stdin.as_mut().unwrap().write_all(line(1, Some("c2")).as_bytes()).unwrap();
        let names = || std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
        let is_copying = || names().any(|name| name.to_string_lossy().ends_with(".segment.tmp"));
        let is_done = || run(&format!("stat --dir {dir}")).text().contains("compacted");
        let mut looks = 0;
        eventually("a compaction", || {
            looks += 1;
            // A slow machine may not show it under way.
            is_copying() || (looks % 1_000 == 0 && is_done())
        });
        std::thread::sleep(Duration::from_micros(random.below(20_000)));
        killed += u32::from(is_copying());
        child.kill().unwrap();
        child.wait().unwrap();
        run(&format!("recover --dir {dir}")).fine();
        assert_eq!(cat(&dir, 0), kept, "round {round}");
        assert!(cat(&dir, 1).is_empty() && !is_copying(), "round {round}");
        check_whole(&dir);
    }
    println!("killed {killed} times in the middle of a copy, in {rounds} rounds");
}
