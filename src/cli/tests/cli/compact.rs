//! The `compact` command.

use std::fmt::Write as _;

use crate::support::*;

/// Returns interleaved records whose documents contain a marker for their collection.
fn documents(collections: std::ops::Range<u32>, count: u32) -> Vec<u8> {
    let mut lines = String::new();
    for n in 0..count {
        for collection in collections.clone() {
            let document = format!("document {n} in collection-{collection}-end ").repeat(8);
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
    run_with(&format!("ingest --dir {dir} --durability buffered"), &documents(0..100, 30)).success();
    let expected = cat(&dir, 7);
    run(&format!("delete --dir {dir} --collection c8 --yes")).success();
    let options = stratalog::Options::new().durability(stratalog::Durability::Buffered(None));
    let log = options.compact_in_background(None).open(&dir).unwrap();
    for collection in (0..100).filter(|collection| ![7, 8].contains(collection)) {
        log.stream(stratalog::StreamId::named(&format!("c{collection}"))).delete().unwrap();
    }
    log.close().unwrap();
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
}

#[test]
fn min_garbage_ratio_is_validated_and_skips_segments() {
    let tmp = TestDir::new();
    let dir = tmp.arg("log");
    run_with(&format!("ingest --dir {dir}"), &documents(0..4, 30)).success();
    run(&format!("delete --dir {dir} --collection c1 --yes")).success();
    let summary = run(&format!("compact --dir {dir} --min-garbage-ratio 0.3 --json")).json();
    assert_eq!(summary["rewritten_segments"], 0, "{summary}");
    run(&format!("compact --dir {dir} --min-garbage-ratio 1.5")).failure(2);
    run(&format!("compact --dir {}", tmp.arg("none"))).failure(6);
    let summary = run(&format!("compact --dir {dir} --min-garbage-ratio 0.2 --json")).json();
    assert!(summary["rewritten_segments"].as_u64().unwrap() > 0, "{summary}");
    assert!(files_with(&dir, 1).is_empty());
}
