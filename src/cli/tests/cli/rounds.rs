//! Ingest, subscribe, purge, resume and delete, used together: what one command leaves, the next one takes.

use std::io::Write;
use std::path::Path;

use crate::program::*;

fn gzip(text: &[u8]) -> Vec<u8> {
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(text).unwrap();
    packed.finish().unwrap()
}

fn ids_of(dir: &str, collection: &str) -> Vec<String> {
    ids(&run(&format!("cat --dir {dir} --collection {collection}")).fine())
}

fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    std::fs::create_dir(to).unwrap();
    for (name, content) in files(from) {
        std::fs::write(to.join(name), content).unwrap();
    }
}

/// What an ingest writes beside the log stays with the log. It was written over the file of whatever log had the path
/// by then.
#[test]
fn an_ingest_whose_directory_gets_another_path_touches_no_other_log() {
    let place = Place::new();
    let dir = place.shown("log");
    let mut ingest = start(&format!("ingest - --dir {dir} --batch 1"));
    let mut stdin = ingest.stdin.take().unwrap();
    stdin.write_all(&numbered(0..5)).unwrap();
    eventually("it has begun", || place.path("log/ingest.resume").exists());
    eventually("all is there", || ids(&run(&format!("cat {dir}")).stdout).len() == 5);
    std::fs::rename(place.path("log"), place.path("moved")).unwrap();
    run_with(&format!("ingest --dir {dir}"), &numbered(0..3)).fine();
    let theirs = files(&place.path("log"));
    stdin.write_all(&numbered(5..9)).unwrap();
    drop(stdin);
    assert!(ingest.wait().unwrap().success());
    assert_eq!(files(&place.path("log")), theirs);
    let moved = place.shown("moved");
    let summary = run_with(&format!("ingest - --dir {moved} --resume --json"), &numbered(0..10)).json();
    assert_eq!((&summary["skipped_records"], &summary["records"]), (&9.into(), &1.into()));
    check_whole(&moved);
}

/// The log writes about itself while segments are freed. An ingest that counted on dense SeqIds failed.
#[test]
fn the_round_of_the_readme_goes_on_for_as_long_as_one_likes() {
    let place = Place::new();
    let (dir, out) = (place.shown("log"), place.shown("out"));
    // Enough for segments that are freed while it is ingested.
    let input = place.file("input", &sample().repeat(7));
    for round in 1..=2 {
        run(&format!("ingest {input} --dir {dir} --collection debian")).fine();
        run(&format!("subscribe --dir {dir} --collection debian --cursor index --output {out}")).fine();
        run(&format!("purge --dir {dir} --collection debian --passed")).fine();
        let printed = std::fs::read(&out).unwrap();
        assert_eq!(printed.iter().filter(|byte| **byte == b'\n').count(), round * 7000);
    }
    check_whole(&dir);
}

#[test]
fn a_resumed_ingest_writes_nothing_twice_after_a_purge_a_delete_and_a_cursor() {
    let place = Place::new();
    let dir = place.shown("log");
    let bad = [numbered(0..20), b"?\n".to_vec()].concat();
    for change in [
        "purge --collection default --to 20",
        "delete --collection default --yes",
        "cursors --collection default --advance c --to 7",
    ] {
        let _ = std::fs::remove_dir_all(&dir);
        let file = place.file("input", &bad);
        run(&format!("ingest {file} --dir {dir} --batch 5")).refused(3);
        run(&format!("{change} --dir {dir}")).fine();
        place.file("input", &numbered(0..30));
        let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
        assert_eq!((&summary["skipped_records"], &summary["records"]), (&20.into(), &10.into()), "{change}");
        // It is complete, has grown, and everything is gone again.
        run(&format!("{change} --dir {dir}")).fine();
        place.file("input", &numbered(0..33));
        let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
        assert_eq!((&summary["skipped_records"], &summary["records"]), (&30.into(), &3.into()), "{change}");
        let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
        assert_eq!((&summary["skipped_records"], &summary["records"]), (&33.into(), &0.into()), "{change}");
    }
}

#[test]
fn an_input_that_changed_where_it_is_purged_is_refused_by_its_checksum() {
    let place = Place::new();
    let dir = place.shown("log");
    let file = place.file("input", &[numbered(0..20), b"?\n".to_vec()].concat());
    run(&format!("ingest {file} --dir {dir} --batch 5")).refused(3);
    run(&format!("purge --dir {dir} --collection default --to 20")).fine();
    place.file("input", &[numbered(0..7), numbered(107..140)].concat());
    let said = run(&format!("ingest {file} --dir {dir} --resume")).refused(3);
    assert!(said.contains("found others by their checksum"), "{said}");
    assert!(ids_of(&dir, "default").is_empty());
    // Other inputs are none of its business, and the way out works.
    run_with(&format!("ingest --dir {dir} --collection other"), &numbered(0..3)).fine();
    run(&format!("ingest {file} --dir {dir} --forget-interrupted")).fine();
    assert_eq!(ids_of(&dir, "default").len(), 40);
}

#[test]
fn a_resumed_ingest_goes_on_after_what_an_older_copy_of_the_log_has() {
    let place = Place::new();
    let dir = place.shown("log");
    let file = place.file("input", &numbered(0..20));
    run(&format!("ingest {file} --dir {dir}")).fine();
    copy(&place.path("log"), &place.path("copy"));
    place.file("input", &numbered(0..50));
    run(&format!("ingest {file} --dir {dir} --resume")).fine();
    // The copy came back, but for the state file.
    let state = std::fs::read(place.path("log").join("ingest.resume")).unwrap();
    copy(&place.path("copy"), &place.path("log"));
    std::fs::write(place.path("log").join("ingest.resume"), &state).unwrap();
    let ran = run(&format!("ingest {file} --dir {dir} --resume"));
    assert!(ran.stderr.contains("restored from an older copy"), "{}", ran.stderr);
    ran.fine();
    assert_eq!(ids_of(&dir, "default"), numbered_ids(0..50));
    // A log that was made again has nothing of it, and its state file is of another log.
    std::fs::remove_dir_all(&dir).unwrap();
    run_with(&format!("ingest --dir {dir} --collection other"), &numbered(0..1)).fine();
    std::fs::write(place.path("log").join("ingest.resume"), &state).unwrap();
    let ran = run(&format!("ingest {file} --dir {dir} --resume"));
    assert!(ran.stderr.contains("is of another log"), "{}", ran.stderr);
    ran.fine();
    assert_eq!(ids_of(&dir, "default"), numbered_ids(0..50));
}

#[test]
fn an_output_is_not_continued_from_a_log_that_was_made_again() {
    let place = Place::new();
    let (dir, out) = (place.shown("log"), place.shown("out"));
    let subscribe = |more: &str| {
        run(&format!("subscribe --dir {dir} --collection default --until-idle 10ms --output {out} {more}"))
    };
    run_with(&format!("ingest --dir {dir}"), &numbered(0..100)).fine();
    subscribe("").fine();
    let before = std::fs::read(&out).unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
    run_with(&format!("ingest --dir {dir}"), &numbered(1000..1300)).fine();
    for more in ["", "--cursor c", "--from 50"] {
        let said = subscribe(more).refused(1);
        assert!(said.contains("continues log"), "{said}");
    }
    // Also without the file beside it: the record is another one.
    std::fs::remove_file(place.path("out.source")).unwrap();
    let said = subscribe("").refused(1);
    assert!(said.contains("found another one there"), "{said}");
    assert_eq!(std::fs::read(&out).unwrap(), before);
    // A new file gets all of it.
    std::fs::remove_file(&out).unwrap();
    subscribe("").fine();
    assert_eq!(ids(&std::fs::read(&out).unwrap()), numbered_ids(1000..1300));
}

#[test]
fn an_output_is_not_continued_from_an_older_copy_that_went_another_way() {
    let place = Place::new();
    let (dir, out) = (place.shown("log"), place.shown("out"));
    let subscribe =
        || run(&format!("subscribe --dir {dir} --collection default --until-idle 10ms --output {out}"));
    run_with(&format!("ingest --dir {dir}"), &numbered(0..100)).fine();
    copy(&place.path("log"), &place.path("copy"));
    run_with(&format!("ingest --dir {dir}"), &numbered(100..200)).fine();
    subscribe().fine();
    copy(&place.path("copy"), &place.path("log"));
    let said = subscribe().refused(1);
    assert!(said.contains("the output ends at SeqId 200, the log at SeqId 100"), "{said}");
    run_with(&format!("ingest --dir {dir}"), &numbered(500..800)).fine();
    let said = subscribe().refused(1);
    assert!(said.contains("found another one there"), "{said}");
}

#[test]
fn an_output_whose_last_record_is_purged_goes_on_and_one_of_unknown_origin_does_not() {
    let place = Place::new();
    let (dir, out) = (place.shown("log"), place.shown("out"));
    let subscribe = || run(&format!("subscribe --dir {dir} --collection default --cursor c --output {out}"));
    run_with(&format!("ingest --dir {dir}"), &numbered(0..100)).fine();
    subscribe().fine();
    run(&format!("purge --dir {dir} --collection default --passed")).fine();
    run_with(&format!("ingest --dir {dir}"), &numbered(100..120)).fine();
    subscribe().fine();
    assert_eq!(ids(&std::fs::read(&out).unwrap()), numbered_ids(0..120));
    run(&format!("purge --dir {dir} --collection default --passed")).fine();
    std::fs::remove_file(place.path("out.source")).unwrap();
    let said = subscribe().refused(1);
    assert!(said.contains("found no file"), "{said}");
}

#[test]
fn what_was_deleted_before_it_was_delivered_is_refused_and_skipped_on_request() {
    let place = Place::new();
    let (dir, out) = (place.shown("log"), place.shown("out"));
    let subscribe =
        |more: &str| run(&format!("subscribe --dir {dir} --collection default --output {out} {more}"));
    for cursor in ["--cursor c", "--until-idle 10ms"] {
        for name in ["out", "out.source"] {
            let _ = std::fs::remove_file(place.path(name));
        }
        let _ = std::fs::remove_dir_all(&dir);
        run_with(&format!("ingest --dir {dir}"), &numbered(0..100)).fine();
        subscribe(&format!("{cursor} --to 40")).fine();
        run(&format!("delete --dir {dir} --collection default --yes")).fine();
        run_with(&format!("ingest --dir {dir}"), &numbered(100..110)).fine();
        let said = subscribe(cursor).refused(1);
        assert!(said.contains("--skip-purged"), "{said}");
        let ran = subscribe(&format!("{cursor} --skip-purged"));
        assert!(ran.stderr.contains("purged"), "{}", ran.stderr);
        ran.fine();
        let expected = [numbered_ids(0..40), numbered_ids(100..110)].concat();
        assert_eq!(ids(&std::fs::read(&out).unwrap()), expected);
        subscribe(cursor).fine();
        assert_eq!(ids(&std::fs::read(&out).unwrap()), expected);
    }
}

#[test]
fn tail_counts_records_and_not_what_the_log_writes_about_itself() {
    let place = Place::new();
    let dir = place.shown("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..30)).fine();
    for to in 1..=15 {
        run(&format!("cursors --dir {dir} --collection default --advance c --to {to}")).fine();
    }
    let tail = |n: u64| ids(&run(&format!("tail --dir {dir} -n {n}")).fine());
    assert_eq!(tail(10), numbered_ids(20..30));
    assert_eq!(tail(1), numbered_ids(29..30));
    assert_eq!(tail(100), numbered_ids(0..30));
    assert_eq!(tail(u64::MAX), numbered_ids(0..30));
    assert!(tail(0).is_empty());
    run(&format!("purge --dir {dir} --collection default --passed")).fine();
    assert_eq!(tail(100), numbered_ids(15..30));
}

#[test]
fn lines_of_a_live_pipe_are_committed_after_a_moment() {
    let place = Place::new();
    let dir = place.shown("log");
    for (packed, options) in [(false, ""), (false, "--linger 1ms"), (true, "--linger 5ms")] {
        let _ = std::fs::remove_dir_all(&dir);
        let mut ingest = start(&format!("ingest --dir {dir} --durability buffered {options}"));
        let mut stdin = ingest.stdin.take().unwrap();
        let part = |n: u32| if packed { gzip(&numbered(n..n + 3)) } else { numbered(n..n + 3) };
        stdin.write_all(&part(0)).unwrap();
        if packed {
            // The next member tells that the first has ended.
            stdin.write_all(&part(3)).unwrap();
        }
        eventually("three records are there", || {
            let ran = run(&format!("cat --dir {dir}"));
            ran.code == Some(0) && ids(&ran.stdout).len() >= 3
        });
        drop(stdin);
        assert!(ingest.wait().unwrap().success());
    }
}

#[test]
fn a_stopped_ingest_has_committed_what_it_read_and_says_how_to_go_on() {
    let place = Place::new();
    let dir = place.shown("log");
    for name in ["INT", "TERM"] {
        let _ = std::fs::remove_dir_all(&dir);
        let mut ingest = start(&format!("ingest --dir {dir} --linger 3600s"));
        let mut stdin = ingest.stdin.take().unwrap();
        // A part of a line was sent, too.
        stdin.write_all(&[numbered(0..250), b"{\"id\":\"r250".to_vec()].concat()).unwrap();
        eventually("two batches are there", || {
            let ran = run(&format!("stat --dir {dir} --json"));
            ran.code == Some(0) && ran.json()["committed"].as_u64().unwrap() >= 200
        });
        // The last bytes may still be in the pipe. What the command has not read is not its to commit.
        std::thread::sleep(std::time::Duration::from_millis(100));
        signal(&ingest, name);
        let ended: Ran = ingest.wait_with_output().unwrap().into();
        let records = ids_of(&dir, "default").len() as u32;
        assert!(records >= 200, "{records}");
        assert_eq!(ids_of(&dir, "default"), numbered_ids(0..records));
        let said = ended.refused(130);
        assert!(said.contains(&format!("{records} records of the input are in the log")), "{said}");
        assert!(said.contains("--resume"), "{said}");
        // The log was closed.
        assert!(run(&format!("recover --dir {dir}")).text().contains("closed cleanly"));
        // The pipe goes on, or begins again.
        run_with(&format!("ingest --dir {dir} --resume"), &numbered(0..300)).fine();
        assert_eq!(ids_of(&dir, "default"), numbered_ids(0..300));
        run_with(&format!("ingest --dir {dir}"), &numbered(300..310)).fine();
        assert_eq!(ids_of(&dir, "default"), numbered_ids(0..310));
        drop(stdin);
    }
}

#[test]
fn a_stopped_ingest_of_files_is_resumed() {
    let place = Place::new();
    let dir = place.shown("log");
    let file = place.file("input", &sample());
    let command = format!("ingest {file} --dir {dir} --batch 1");
    let mut ingest = start(&command);
    eventually("some of it is there", || {
        let ran = run(&format!("stat --dir {dir} --json"));
        ran.code == Some(0) && ran.json()["committed"].as_u64().unwrap() >= 10
    });
    signal(&ingest, "TERM");
    // A slow machine may have been slow enough.
    if ingest.wait().unwrap().code() == Some(130) {
        run(&command).refused(2);
    }
    run(&format!("{command} --resume")).fine();
    assert_eq!(ids(&run(&format!("cat --dir {dir}")).fine()).len(), 1000);
}

#[test]
fn a_follower_ends_by_name_when_its_log_is_replaced() {
    let place = Place::new();
    let dir = place.shown("log");
    for command in ["tail -f", "subscribe --collection default"] {
        let _ = std::fs::remove_dir_all(&dir);
        run_with(&format!("ingest --dir {dir}"), &numbered(0..100)).fine();
        let mut follower = start(&format!("{command} --dir {dir}"));
        let mut first = [0];
        std::io::Read::read_exact(follower.stdout.as_mut().unwrap(), &mut first).unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
        run_with(&format!("ingest --dir {dir}"), &numbered(0..200)).fine();
        let ended: Ran = follower.wait_with_output().unwrap().into();
        // It may have looked while there was no log.
        let code = ended.code.filter(|code| [1, 6].contains(code)).unwrap();
        let said = ended.refused(code);
        let named = ["found log", "was removed or replaced"].iter().any(|text| said.contains(text));
        assert!(named, "{command}: {said}");
    }
}

#[test]
fn a_line_that_changed_is_named_also_where_another_collection_is_purged() {
    let place = Place::new();
    let dir = place.shown("log");
    let of = |n: u32, shown: u32| line(shown, Some(if n.is_multiple_of(3) { "x" } else { "y" }));
    let input = |changed: Option<u32>, end: u32| -> Vec<u8> {
        let shown = |n| if changed == Some(n) { n + 500 } else { n };
        (0..end).flat_map(|n| of(n, shown(n)).into_bytes()).collect()
    };
    let file = place.file("input", &[input(None, 20), b"?\n".to_vec()].concat());
    run(&format!("ingest {file} --dir {dir} --batch 5")).refused(3);
    run(&format!("purge --dir {dir} --collection x --to 20")).fine();
    run(&format!("cursors --dir {dir} --collection y --advance c --to 7")).fine();
    place.file("input", &input(Some(13), 25));
    let said = run(&format!("ingest {file} --dir {dir} --resume")).refused(3);
    assert!(said.contains("input:14: expected the record that the log has at SeqId 14"), "{said}");
    // A line of the purged collection is known by the checksum only.
    place.file("input", &input(Some(12), 25));
    let said = run(&format!("ingest {file} --dir {dir} --resume")).refused(3);
    assert!(said.contains("checksum"), "{said}");
    place.file("input", &input(None, 25));
    let summary = run(&format!("ingest {file} --dir {dir} --resume --json")).json();
    assert_eq!((&summary["skipped_records"], &summary["records"]), (&20.into(), &5.into()));
}
