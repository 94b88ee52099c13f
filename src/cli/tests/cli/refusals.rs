//! Misuse: the exit code tells what kind it was, the text what to do, and nothing is touched.

use crate::program::*;

const READING: [&str; 3] = ["cat", "tail", "stat"];

#[test]
fn a_directory_that_is_no_log_is_left_as_it_is() {
    let place = Place::new();
    std::fs::create_dir(place.path("photos")).unwrap();
    place.file("photos/holiday.jpg", b"sunshine");
    let before = files(&place.path("photos"));
    let dir = place.shown("photos");
    let input = place.file("input", &numbered(0..3));
    for command in READING.iter().copied().chain(["recover", &format!("ingest {input}")]) {
        let said = run(&format!("{command} --dir {dir}")).refused(6);
        assert!(said.contains("holiday.jpg"), "{said}");
    }
    assert_eq!(files(&place.path("photos")), before);
}

#[test]
fn where_there_is_no_log_nothing_but_ingest_makes_one() {
    let place = Place::new();
    std::fs::create_dir(place.path("empty")).unwrap();
    let file = place.file("file", b"x");
    run(&format!("ingest {file} --dir {file}")).refused(6);
    for dir in [place.shown("empty"), place.shown("missing"), file] {
        for command in READING.iter().chain(&["recover"]) {
            run(&format!("{command} --dir {dir}")).refused(6);
        }
    }
    assert!(files(&place.path("empty")).is_empty());
    assert!(!place.path("missing").exists());
}

#[test]
fn a_log_that_is_open_for_writing_refuses_a_second_writer_and_lets_readers_in() {
    let place = Place::new();
    let dir = place.shown("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..3)).fine();
    let log = stratalog::Log::open(place.path("log")).unwrap();
    let pid = std::process::id().to_string();
    for command in ["ingest", "recover"] {
        let said = run_with(&format!("{command} --dir {dir}"), &numbered(3..4));
        let said = said.refused(5);
        assert!(said.contains(&pid), "{said}");
    }
    for command in READING {
        run(&format!("{command} --dir {dir}")).fine();
    }
    log.close().unwrap();
}

#[test]
fn damage_to_committed_records_is_told_with_its_place() {
    let place = Place::new();
    let dir = place.shown("log");
    run_with(&format!("ingest --dir {dir} --batch 10"), &numbered(0..100)).fine();
    let segment = place.path("log").join("00000000000000000001.segment");
    let mut bytes = std::fs::read(&segment).unwrap();
    let needle = bytes.windows(3).position(|bytes| bytes == b"r42").unwrap();
    bytes[needle] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();
    let ran = run(&format!("cat --dir {dir}"));
    assert_eq!(ids(&ran.stdout), numbered_ids(0..42));
    let said = ran.refused(4);
    assert!(said.contains("00000000000000000001.segment") && said.contains("stratalog verify"), "{said}");
    let ran = run(&format!("cat --dir {dir} --skip-damaged"));
    assert_eq!(ran.code, Some(4), "{}", ran.stderr);
    assert_eq!(ids(&ran.stdout), [numbered_ids(0..42), numbered_ids(43..100)].concat());
    // Nothing was repaired without being asked.
    assert_eq!(std::fs::read(&segment).unwrap(), bytes);
}

#[test]
fn a_newer_format_is_not_called_damage() {
    let place = Place::new();
    let dir = place.shown("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..3)).fine();
    for name in ["checkpoint-0", "checkpoint-1"] {
        let path = place.path("log").join(name);
        if let Ok(mut bytes) = std::fs::read(&path) {
            bytes[8] = 200;
            // Another version has another checksum; with version 1's it would be a flipped bit.
            bytes[12] ^= 1;
            std::fs::write(&path, bytes).unwrap();
        }
    }
    let before = files(&place.path("log"));
    for command in ["cat", "recover"] {
        let said = run(&format!("{command} --dir {dir}")).refused(6);
        assert!(said.contains("format version 200"), "{said}");
    }
    let after: Vec<_> = files(&place.path("log")).into_iter().filter(|(name, _)| name != "LOCK").collect();
    assert_eq!(after, before.into_iter().filter(|(name, _)| name != "LOCK").collect::<Vec<_>>());
}

#[test]
fn misuse_is_exit_code_two() {
    let place = Place::new();
    let dir = place.shown("log");
    for line in [
        "",
        "frobnicate",
        "ingest",
        "cat",
        "cat --dir x --from one",
        "cat --dir x --offset 3",
        "cat --dir x --offset 3 --collection a --from 2",
        "cat --dir x --from -1",
        "ingest --dir x --batch 0",
        "ingest --dir x --producers 0",
        "ingest --dir x --durability maybe",
        "ingest --dir x --durability every:0ms",
        "ingest --dir x --resume --forget-interrupted",
        "tail --dir x -n many",
    ] {
        let ran = run(line);
        assert_eq!(ran.code, Some(2), "{line}: {}", ran.stderr);
        assert!(!ran.stderr.is_empty() && ran.stdout.is_empty(), "{line}");
    }
    run(&format!("ingest - - --dir {dir}")).refused(2);
    assert!(!place.path("log").exists() && !std::path::Path::new("x").exists());
}

#[test]
fn an_input_that_is_not_there_makes_no_log() {
    let place = Place::new();
    let dir = place.shown("log");
    let good = place.file("good", &numbered(0..3));
    run(&format!("ingest {good} {} --dir {dir}", place.shown("missing"))).refused(1);
    std::fs::create_dir(place.path("directory")).unwrap();
    let said = run(&format!("ingest {} --dir {dir}", place.shown("directory"))).refused(1);
    assert!(said.contains("is a directory"), "{said}");
    assert!(!place.path("log").exists());
}

#[test]
fn help_is_no_error_and_documents_the_exit_codes() {
    for line in ["--help", "help", "ingest --help", "--version", "cat -h"] {
        assert!(!run(line).fine().is_empty(), "{line}");
    }
    let help = run("--help").text();
    assert!(help.contains("Exit codes:") && help.contains("5  the log is open for writing"), "{help}");
}

#[test]
fn a_name_does_not_tell_the_terminal_what_to_do() {
    let place = Place::new();
    let dir = three_to_one(&place, 9);
    let name = "a\u{1b}[31mb\nc";
    for flags in [&["--advance", name, "--to", "3"][..], &[], &["--advance", name, "--to", "2"]] {
        let mut command = stratalog();
        command.args(["cursors", "--dir", &dir, "--collection", "b"]).args(flags);
        let ran = Ran::from(command.output().unwrap());
        let shown = [ran.stdout, ran.stderr.into_bytes()].concat();
        assert!(!shown.contains(&0x1b), "{}", String::from_utf8_lossy(&shown));
    }
    let mut command = stratalog();
    command.args(["ingest", "--dir", &dir, "--collection", ""]);
    assert_eq!(command.output().unwrap().status.code(), Some(2));
}

#[test]
fn numbers_are_taken_as_they_are_printed_and_errors_are_json_where_results_are() {
    let place = Place::new();
    let dir = place.shown("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..1200)).fine();
    assert_eq!(
        ids(&run(&format!("cat --dir {dir} --from 1,100 --limit 3")).fine()),
        numbered_ids(1099..1102)
    );
    run(&format!("cursors --dir {dir} --collection default --advance c --to 1,000")).fine();
    let ran = run(&format!("purge --dir {dir} --collection default --to 1,100 --json"));
    let error: serde_json::Value = serde_json::from_str(ran.stderr.trim()).unwrap();
    assert_eq!((ran.code, &error["exit_code"]), (Some(1), &1.into()));
    assert!(error["error"].as_str().unwrap().contains("cursor") && error["help"].is_string(), "{error}");
    for negative in ["cat --from -1", "tail -n -1", "ingest --batch -1", "ingest --producers -2"] {
        let said = run(&format!("{negative} --dir {dir}")).stderr;
        assert!(said.contains("expected a number of 0 or more"), "{negative}: {said}");
    }
    let said = run(&format!("ingest --linger -5ms --dir {dir}")).stderr;
    assert!(said.contains("expected a duration above zero"), "{said}");
    run_with(&format!("ingest --batch 1,000 --dir {dir}"), b"").fine();
    assert_eq!(ids(&run(&format!("tail -n 1,100 --dir {dir}")).fine()).len(), 1100);
}

#[test]
fn misuse_is_told_in_json_where_results_are() {
    for line in ["stat --json", "cat --dir x --json --from one", "verify --dir x --json --frobnicate"] {
        let said = run(line).refused(2);
        assert_eq!(said.lines().count(), 1, "{said}");
        assert!(said.starts_with('{'), "{said}");
    }
}

#[test]
fn the_directory_needs_no_flag_where_nothing_else_is_plain() {
    let place = Place::new();
    let dir = three_to_one(&place, 9);
    for command in ["cat", "tail", "stat", "cursors", "verify", "recover", "repair"] {
        let [plain, flag] = ["", "--dir "].map(|flag| run(&format!("{command} {flag}{dir}")));
        assert_eq!((plain.code, plain.stdout.is_empty()), (Some(0), flag.stdout.is_empty()), "{command}");
        assert_eq!(run(&format!("{command} {dir} --dir {dir}")).code, Some(2), "{command}");
    }
    run(&format!("subscribe {dir} --collection b --until-idle 10ms")).fine();
    run(&format!("purge {dir} --collection b --to 3")).fine();
    run(&format!("delete {dir} --collection b")).fine();
}

/// What `stat` prints of names that others chose: files, and cursors that hold a segment.
#[test]
fn names_of_files_and_holders_do_not_tell_the_terminal_either() {
    let place = Place::new();
    let dir = three_to_one(&place, 9);
    std::fs::write(place.path("log/\u{1b}[31mred"), "").unwrap();
    let log = stratalog::Log::open(place.path("log")).unwrap();
    log.advance_cursor(stratalog::StreamId::named("a"), "\u{1b}[32mgreen", stratalog::SeqId(1)).unwrap();
    log.purge(stratalog::StreamId::named("b"), stratalog::SeqId(9)).unwrap();
    log.close().unwrap();
    for command in ["stat", "stat --segments", "verify", "inspect"] {
        let what = if command == "inspect" { format!("{dir}/checkpoint-0") } else { dir.clone() };
        let ran = run(&format!("{command} {what}"));
        let shown = [ran.stdout, ran.stderr.into_bytes()].concat();
        assert!(!shown.contains(&0x1b), "{command}: {}", String::from_utf8_lossy(&shown));
    }
}

#[test]
fn a_duration_has_a_number_and_a_unit() {
    let place = Place::new();
    let subscribe = |time: &str| {
        let (dir, time) = (place.shown("missing"), format!("--until-idle={time}"));
        let output =
            stratalog().args(["subscribe", "--dir", &dir, "--collection", "a", &time]).output().unwrap();
        Ran::from(output)
    };
    for wrong in ["", "1", "s", "0ms", "-1s", "1.5s", "1 s", "4294967296ms", "1w"] {
        let ran = subscribe(wrong);
        assert_eq!(ran.code, Some(2), "{wrong}");
        assert!(ran.stderr.contains("expected a duration above zero"), "{wrong}: {}", ran.stderr);
    }
    for right in ["1ms", "200ms", "4294967295s", "30m", "2h", "7d"] {
        subscribe(right).refused(6);
    }
}
