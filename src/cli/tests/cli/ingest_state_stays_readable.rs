//! An ingest can begin however many came before it: the file of their state never outgrows what is read back.

use serde_json::Value;

use crate::program::*;

/// The largest file of state that is read back.
const MAX_BYTES: usize = 16 << 20;

/// A log whose file of state is as large as it may be. All of its ingests are `complete`, or none is.
fn with_full_state(place: &Place, complete: bool) -> String {
    let dir = place.shown("log");
    run(&format!("ingest --dir {dir} {}", place.file("first", &numbered(0..1)))).fine();
    let path = place.path("log/ingest.resume");
    let mut state: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    let one = state["runs"][0].clone();
    let long = |n: usize| {
        let mut run = one.clone();
        run["producer"] = format!("00000000-0000-0000-0000-{n:012}").into();
        run["inputs"][0]["name"] = format!("{n}{}", "x".repeat(1 << 19)).into();
        run["complete"] = complete.into();
        run
    };
    state["runs"] = (0..31).map(long).collect();
    let rest = MAX_BYTES - state.to_string().len();
    state["runs"][0]["inputs"][0]["name"] = "x".repeat((1 << 19) + 1 + rest).into();
    let text = state.to_string();
    assert_eq!(text.len(), MAX_BYTES);
    std::fs::write(path, text).unwrap();
    dir
}

#[test]
fn the_oldest_complete_ingests_are_forgotten() {
    let place = Place::new();
    let dir = with_full_state(&place, true);
    for n in 1..4 {
        let file = place.file(&n.to_string(), &numbered(n..n + 1));
        run(&format!("ingest --dir {dir} {file}")).fine();
        run(&format!("ingest --dir {dir} {file} --resume")).fine();
    }
    assert_eq!(ids(&run(&format!("cat --dir {dir}")).fine()), numbered_ids(0..4));
}

#[test]
fn interrupted_ingests_are_kept_and_a_new_one_is_refused() {
    let place = Place::new();
    let dir = with_full_state(&place, false);
    let before = std::fs::read(place.path("log/ingest.resume")).unwrap();
    let file = place.file("next", &numbered(1..2));
    let said = run(&format!("ingest --dir {dir} {file}")).refused(1);
    assert!(said.contains("ingest.resume"), "{said}");
    assert!(std::fs::read(place.path("log/ingest.resume")).unwrap() == before);
    assert_eq!(ids(&run(&format!("cat --dir {dir}")).fine()), numbered_ids(0..1));
}
