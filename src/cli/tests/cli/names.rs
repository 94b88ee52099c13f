//! A collection is called by its name wherever it is shown, and every name that is shown is taken back.

use crate::program::*;

#[test]
fn a_collection_is_shown_by_its_name() {
    let place = Place::new();
    let dir = three_to_one(&place, 9);
    run(&format!("cursors {dir} --collection b --advance c --to 3")).fine();
    for line in [
        format!("cat {dir} --limit 1 --collection b"),
        format!("cat {dir} --from 3 --limit 1 --raw"),
        format!("tail {dir} -n 1"),
        format!("subscribe {dir} --collection b --to 3"),
        format!("cursors {dir} --json"),
        format!("stat {dir} --streams --json"),
        format!("stat {dir} --streams"),
        format!("stat {dir} --segments"),
        format!("purge {dir} --collection b --to 3 --json"),
        format!("delete {dir} --collection b --json"),
    ] {
        let shown = run(&line).text();
        let named = shown.contains("\"collection\":\"b\"")
            || shown.contains("\nb ")
            || shown.contains("collection a");
        assert!(named, "{line}: {shown}");
        // Only `stat --json` has the UUIDs too.
        assert!(
            !shown.contains("-5") || line.starts_with("stat") && line.ends_with("json"),
            "{line}: {shown}"
        );
    }
    // A log that was made without names has UUIDs.
    let log = stratalog::Log::open(place.path("other")).unwrap();
    log.append(stratalog::StreamId::named("b"), &stratalog::Batch::one(b"x")).unwrap();
    log.close().unwrap();
    let uuid = stratalog::StreamId::named("b").to_string();
    let other = place.shown("other");
    assert!(run(&format!("stat {other} --streams")).text().contains(&uuid));
    assert_eq!(run(&format!("cat {other} --raw --collection {uuid}")).json()["collection"], uuid.as_str());
}

#[test]
fn a_name_has_1_to_255_bytes() {
    let place = Place::new();
    let dir = place.shown("log");
    let long = "x".repeat(256);
    run_with(&format!("ingest --dir {dir} --collection {}", &long[1..]), &numbered(0..1)).fine();
    assert_eq!(run(&format!("ingest --dir {dir} --collection {long}")).code, Some(2));
    let said = run_with(&format!("ingest --dir {dir}"), line(0, Some(&long)).as_bytes()).refused(3);
    assert!(said.contains("expected a name of at most 255 bytes"), "{said}");
}
