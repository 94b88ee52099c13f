//! `cat --rows`, `ingest --replace` and `squash`.

use serde_json::{Value, json};

use crate::support::*;

fn lines(rows: impl IntoIterator<Item = Value>) -> Vec<u8> {
    rows.into_iter().flat_map(|row| format!("{row}\n").into_bytes()).collect()
}

fn note(id: &str, document: &str) -> Value {
    json!({"id": id, "document": document})
}

fn sorted_rows(arguments: &str) -> Vec<Value> {
    let mut rows = json_lines(&run(&format!("cat {arguments} --rows --fields id,document")).success());
    rows.sort_by_key(|row| row["id"].to_string());
    rows
}

#[test]
fn rows_of_a_directory() {
    rows_are_replaced_and_squashed(&TestDir::new().arg("log"));
}

pub(crate) fn rows_are_replaced_and_squashed(log: &str) {
    let on_a = format!("--log {log} --collection a");
    let replace = |rows: &[Value]| {
        let summary = run_with(&format!("ingest {on_a} --replace --json"), &lines(rows.to_vec())).json();
        ["added", "changed", "unchanged", "deleted"].map(|name| summary[name].as_u64().unwrap())
    };
    assert_eq!(replace(&[note("x", "one"), note("y", "two"), note("z", "three")]), [3, 0, 0, 0]);
    run_with(&format!("ingest --log {log} --collection quiet"), &numbered(0..2)).success();
    let rows = [note("w", "four"), note("x", "one"), note("y", "new")];
    assert_eq!(replace(&rows), [1, 1, 1, 1]);
    assert_eq!(sorted_rows(&on_a), rows);
    assert_eq!(line_count(&run(&format!("cat --log {log} --rows --limit 4")).success()), 4);

    let summary = run(&format!("squash --log {log} --json")).json();
    let counts = ["squashed_collections", "unchanged_collections", "copied_rows", "purged_records"];
    assert_eq!(counts.map(|name| summary[name].as_u64().unwrap()), [1, 1, 3, 6]);
    assert_eq!(line_count(&run(&format!("cat {on_a}")).success()), 3);
    assert_eq!(run(&format!("squash --log {log} --json")).json()["purged_records"], 0);

    let printed = run(&format!("cat --log {log} --rows")).success();
    let summary = run_with(&format!("ingest --log {log} --replace --json"), &printed).json();
    assert_eq!((&summary["collections"], &summary["unchanged"]), (&json!(2), &json!(5)));
}

#[test]
fn bad_input_deletes_nothing() {
    let tmp = TestDir::new();
    let on_a = format!("--log {} --collection a", tmp.arg("log"));
    let rows = [note("x", "one"), note("y", "two")];
    run_with(&format!("ingest {on_a}"), &lines(rows.clone())).success();
    let first = lines([rows[0].clone()]);
    let compressed = gzip(&numbered(0..2));
    for (input, reason) in [
        (Vec::new(), "empty"),
        (first.repeat(2), "repeated"),
        ([&first[..], b"{\"id\": \"y\", \"docu"].concat(), "no row was deleted"),
        ([first, lines([json!({"id": "y", "operation": "delete"})])].concat(), "complete rows"),
        (compressed[..compressed.len() - 4].to_vec(), "no row was deleted"),
    ] {
        let output = run_with(&format!("ingest {on_a} --replace"), &input);
        assert!(output.code != Some(0) && output.stderr.contains(reason), "{}", output.stderr);
        assert_eq!(sorted_rows(&on_a), rows);
    }
}

#[test]
fn squash_lists_the_collections_that_it_skips() {
    let tmp = TestDir::new();
    let log = tmp.arg("log");
    for name in ["behind", "purged", "squashed"] {
        run_with(&format!("ingest --log {log} --collection {name}"), &numbered(0..3).repeat(2)).success();
    }
    let first = seq_ids(&run(&format!("cat --log {log} --collection purged")).success())[0];
    run(&format!("purge --log {log} --collection purged --to {first}")).success();
    run(&format!("cursors --log {log} --collection behind --advance slow --to 0")).success();

    let output = run(&format!("squash --log {log}"));
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.code, Some(1), "{text}");
    for expected in
        ["squashed 1 collection", "skipped  behind: cursor \"slow\" is behind", "\"purged\" is not whole"]
    {
        assert!(text.contains(expected), "{text}");
    }
    let output = run(&format!("cat --log {log} --rows"));
    assert_eq!((output.code, line_count(&output.stdout)), (Some(1), 6), "{}", output.stderr);
    run(&format!("cat --log {log} --rows --collection purged")).fails_with(1, "is not whole");
}

#[test]
fn erased_document_is_in_no_file() {
    let tmp = TestDir::new();
    let log = tmp.arg("log");
    let deletion = json!({"id": "memo", "operation": "delete"});
    run_with(&format!("ingest --log {log}"), &lines([note("memo", "hunter2"), note("x", "stays"), deletion]))
        .success();
    assert!(!files_containing(&log, "hunter2").is_empty());
    run(&format!("squash --log {log}")).success();
    run(&format!("compact --log {log}")).success();
    assert_eq!(files_containing(&log, "hunter2"), [""; 0]);
    assert_eq!(sorted_rows(&format!("--log {log}")), [note("x", "stays")]);
}
