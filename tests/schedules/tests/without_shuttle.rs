//! Reports the schedule tests as ignored in a build that leaves them out.
#![cfg(not(shuttle))]

#[test]
#[ignore = "needs `--cfg shuttle`; run by .ci/run schedules"]
fn schedules() {
    panic!("the schedule tests were not compiled; run `.ci/run schedules`");
}
