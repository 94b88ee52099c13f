//! The `demo` command.

use crate::support::*;

#[test]
fn demo_runs_every_step() {
    let tmp = TestDir::new();
    let dir = tmp.arg("demo");
    let output = run(&format!("demo --dir {dir}"));
    assert_eq!(output.stderr, "");
    let text = output.text();
    for expected in [
        "killed the writer",
        "all 1,000 records match the input",
        "killed the consumer",
        "all 1,000 records are in the file, with no gaps or duplicates",
        "removed the consumed records",
        "no corruption found",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(run(&format!("cat --dir {dir}/log")).success().is_empty());
    run(&format!("demo --dir {dir}")).failure(2);
}

#[test]
fn interrupted_demo_cleans_up() {
    let tmp = TestDir::new();
    let temp_dir = tmp.path("temporary");
    std::fs::create_dir(&temp_dir).unwrap();
    let entry_count = || std::fs::read_dir(&temp_dir).unwrap().count();
    for name in ["INT", "TERM"] {
        let mut demo = stratalog();
        demo.arg("demo").env("TMPDIR", &temp_dir);
        let demo =
            demo.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped()).spawn().unwrap();
        wait_until("the demo starts", || entry_count() > 0);
        signal(&demo, name);
        let output: CliOutput = demo.wait_with_output().unwrap().into();
        // The demo may finish before the signal arrives.
        if output.code != Some(0) {
            assert!(output.failure(130).contains("stopped by a signal"));
        }
        assert_eq!(entry_count(), 0);
    }
}
