//! The cursor of `subscribe --output` holds back a purge for as long as its file needs that, and no longer.

use crate::program::*;

#[test]
fn a_refused_subscriber_leaves_no_cursor() {
    let place = Place::new();
    let dir = three_to_one(&place, 90);
    let notes = place.file("notes", b"buy milk\n");
    run(&format!("subscribe --dir {dir} --collection b --cursor c --output {notes}")).refused(1);
    assert_eq!(cursor_or_none(&dir, "c"), None);
}

#[test]
fn a_cursor_that_a_kill_left_short_of_its_file_catches_up_without_new_records() {
    let place = Place::new();
    let dir = three_to_one(&place, 90);
    let command = format!("subscribe --dir {dir} --collection b --cursor c --output {}", place.shown("out"));
    run(&command).fine();
    run(&format!("cursors --dir {dir} --collection b --rollback c --to 60")).fine();
    run(&command).fine();
    assert_eq!(cursor(&dir, "c"), (90, 30, 0));
}
