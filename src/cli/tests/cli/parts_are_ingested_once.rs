//! With `--resume` nothing is written twice, also if inputs that were ingested one by one are given together.

use crate::program::*;

#[test]
fn an_added_input_that_another_ingest_wrote_is_refused() {
    let place = Place::new();
    let dir = place.shown("log");
    let [one, two, three] = [1, 2, 3].map(|n| place.file(&format!("part-{n}"), &numbered(n..n + 1)));
    let ingest = |parts: &str| run(&format!("ingest --dir {dir} --resume {parts}"));
    ingest(&one).fine();
    ingest(&two).fine();
    let said = ingest(&format!("{one} {two}")).refused(2);
    assert!(said.contains("part-2, this one has"), "{said}");
    ingest(&format!("{one} {three}")).fine();
    assert_eq!(ids(&run(&format!("cat --dir {dir}")).fine()), numbered_ids(1..4));
}
