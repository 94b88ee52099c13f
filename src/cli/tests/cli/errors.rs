//! Argument parsing, error messages and exit codes.

use testkit::environment::Feature;

use crate::support::*;

const READ_COMMANDS: [&str; 3] = ["cat", "tail", "stat"];

#[test]
fn unrelated_directory_is_not_modified() {
    let tmp = TestDir::new();
    std::fs::create_dir(tmp.path("photos")).unwrap();
    tmp.file("photos/holiday.jpg", b"sunshine");
    let before = files(&tmp.path("photos"));
    let dir = tmp.arg("photos");
    let input = tmp.file("input", &numbered(0..3));
    for command in READ_COMMANDS.iter().copied().chain(["recover", &format!("ingest {input}")]) {
        run(&format!("{command} --dir {dir}")).fails_with(6, "holiday.jpg");
    }
    assert_eq!(files(&tmp.path("photos")), before);
}

#[test]
fn only_ingest_creates_log() {
    let tmp = TestDir::new();
    std::fs::create_dir(tmp.path("empty")).unwrap();
    let file = tmp.file("file", b"x");
    run(&format!("ingest {file} --dir {file}")).failure(6);
    for dir in [tmp.arg("empty"), tmp.arg("missing"), file] {
        for command in READ_COMMANDS.iter().chain(&["recover"]) {
            run(&format!("{command} --dir {dir}")).failure(6);
        }
    }
    assert!(files(&tmp.path("empty")).is_empty());
    assert!(!tmp.path("missing").exists());
}

#[test]
fn locked_log_rejects_writers_and_allows_readers() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..3)).success();
    let log = stratalog::Log::open(tmp.path("log")).unwrap();
    let mut message = "is open for writing in ".to_owned();
    if Feature::ProcessIds.allows("the process ID in the error") {
        message += &format!("process {}", std::process::id());
    }
    for command in ["ingest", "recover"] {
        run_with(&format!("{command} --dir {dir}"), &numbered(3..4)).fails_with(5, &message);
    }
    for command in READ_COMMANDS {
        run(&format!("{command} --dir {dir}")).success();
    }
    log.close().unwrap();
}

#[test]
fn cat_reports_location_of_corruption() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir} --batch 10"), &numbered(0..100)).success();
    let segment = tmp.path("log").join("00000000000000000001.segment");
    let mut bytes = std::fs::read(&segment).unwrap();
    let needle = bytes.windows(3).position(|bytes| bytes == b"r42").unwrap();
    bytes[needle] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();
    let output = run(&format!("cat --dir {dir}"));
    assert_eq!(ids(&output.stdout), numbered_ids(0..42));
    let stderr = output.failure(4);
    assert!(
        stderr.contains("00000000000000000001.segment") && stderr.contains("stratalog verify"),
        "{stderr}"
    );
    let output = run(&format!("cat --dir {dir} --skip-corrupt"));
    assert_eq!(output.code, Some(4), "{}", output.stderr);
    assert_eq!(ids(&output.stdout), [numbered_ids(0..42), numbered_ids(43..100)].concat());
    // Reading must not repair the segment.
    assert_eq!(std::fs::read(&segment).unwrap(), bytes);
}

#[test]
fn newer_format_is_not_reported_as_corruption() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &numbered(0..3)).success();
    for name in ["checkpoint-0", "checkpoint-1"] {
        let path = tmp.path("log").join(name);
        if let Ok(mut bytes) = std::fs::read(&path) {
            bytes[8] = 200;
            // Change the checksum too, or the version would be diagnosed as a bit flip.
            bytes[12] ^= 1;
            std::fs::write(&path, bytes).unwrap();
        }
    }
    let before = files(&tmp.path("log"));
    for command in ["cat", "recover"] {
        run(&format!("{command} --dir {dir}")).fails_with(6, "format version 200");
    }
    let after: Vec<_> = files(&tmp.path("log")).into_iter().filter(|(name, _)| name != "LOCK").collect();
    assert_eq!(after, before.into_iter().filter(|(name, _)| name != "LOCK").collect::<Vec<_>>());
}

#[test]
fn usage_errors_exit_with_code_2() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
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
        "ingest --dir x --durability buffered:0ms",
        "ingest --dir x --load-id=",
        "tail --dir x -n many",
    ] {
        let output = run(line);
        assert_eq!(output.code, Some(2), "{line}: {}", output.stderr);
        assert!(!output.stderr.is_empty() && output.stdout.is_empty(), "{line}");
    }
    run(&format!("ingest - - --dir {dir}")).failure(2);
    assert!(!tmp.path("log").exists() && !std::path::Path::new("x").exists());
}

#[test]
fn missing_input_creates_no_log() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    let good = tmp.file("good", &numbered(0..3));
    run(&format!("ingest {good} {} --dir {dir}", tmp.arg("missing"))).failure(1);
    std::fs::create_dir(tmp.path("directory")).unwrap();
    run(&format!("ingest {} --dir {dir}", tmp.arg("directory"))).fails_with(1, "is a directory");
    assert!(!tmp.path("log").exists());
}

#[test]
fn help_succeeds_and_lists_exit_codes() {
    for line in ["--help", "help", "ingest --help", "--version", "cat -h"] {
        assert!(!run(line).success().is_empty(), "{line}");
    }
    let help = run("--help").text();
    assert!(help.contains("Exit codes:") && help.contains("5  the log is open for writing"), "{help}");
}

#[test]
fn grouped_numbers_are_accepted_and_negative_values_rejected() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    append_lines(&log_from_one(&dir), "default", &numbered(0..1200));
    assert_eq!(
        ids(&run(&format!("cat --dir {dir} --from 1,100 --limit 3")).success()),
        numbered_ids(1098..1101)
    );
    run(&format!("cursors --dir {dir} --collection default --advance c --to 1,000")).success();
    let output = run(&format!("purge --dir {dir} --collection default --to 1,100 --json"));
    let error: serde_json::Value = serde_json::from_str(output.stderr.trim()).unwrap();
    assert_eq!((output.code, &error["exit_code"]), (Some(1), &1.into()));
    assert!(error["error"].as_str().unwrap().contains("cursor") && error["help"].is_string(), "{error}");
    for negative in ["cat --from -1", "tail -n -1", "ingest --batch -1", "ingest --producers -2"] {
        let stderr = run(&format!("{negative} --dir {dir}")).stderr;
        assert!(stderr.contains("expected a non-negative"), "{negative}: {stderr}");
    }
    let stderr = run(&format!("ingest --linger -5ms --dir {dir}")).stderr;
    assert!(stderr.contains("expected a positive duration"), "{stderr}");
    run_with(&format!("ingest --batch 1,000 --dir {dir}"), b"").success();
    assert_eq!(ids(&run(&format!("tail -n 1,100 --dir {dir}")).success()).len(), 1100);
}

#[test]
fn usage_errors_respect_json_flag() {
    for line in ["stat --json", "cat --dir x --json --from one", "verify --dir x --json --frobnicate"] {
        let stderr = run(line).failure(2);
        assert_eq!(stderr.lines().count(), 1, "{stderr}");
        assert!(stderr.starts_with('{'), "{stderr}");
    }
}

#[test]
fn directory_can_be_positional() {
    let tmp = TestDir::new();
    let dir = two_collections(&tmp, 9);
    for command in ["cat", "tail", "stat", "cursors", "verify", "recover"] {
        let [positional, flag] = ["", "--dir "].map(|flag| run(&format!("{command} {flag}{dir}")));
        assert_eq!(
            (positional.code, positional.stdout.is_empty()),
            (Some(0), flag.stdout.is_empty()),
            "{command}"
        );
        assert_eq!(run(&format!("{command} {dir} --dir {dir}")).code, Some(2), "{command}");
    }
    run(&format!("subscribe {dir} --collection b --until-idle 1ms")).success();
    run(&format!("purge {dir} --collection b --to 3")).success();
    run(&format!("delete {dir} --collection b")).success();
}

/// `tests/test_parquet.py` tests a build that has the feature.
#[test]
#[cfg(not(feature = "parquet"))]
fn parquet_names_the_missing_feature() {
    let dir = TestDir::new();
    let file = dir.file("input", b"PAR1");
    let log = dir.arg("log");
    run(&format!("ingest {file} --log {log}")).fails_with(2, "`parquet` feature");
    run(&format!("export {log} --output {file}")).fails_with(2, "`parquet` feature");
    assert!(!dir.path("log").exists());
}
