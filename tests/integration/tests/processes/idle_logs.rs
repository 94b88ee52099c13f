//! Tests that idle logs use few threads and descriptors, and little disk space.

use testkit::footprint::{self, Footprint};
use testkit::{thread_count, wait_until};

use crate::in_own_process;

#[test]
fn idle_logs_are_cheap() {
    in_own_process(|| {
        const LOGS: usize = 20;
        let directory = tempfile::tempdir().unwrap();
        let threads = thread_count();
        let logs = footprint::small_logs(directory.path(), LOGS);
        footprint::subscribe(&logs);
        wait_until("a single thread remains", || thread_count() == threads + 1);
        let used = Footprint::measure(directory.path());
        assert!(used.descriptors <= 3 * LOGS && used.disk_bytes <= (LOGS as u64) << 20, "{used:?}");
    });
}

#[test]
fn compaction_releases_preallocated_space() {
    let directory = tempfile::tempdir().unwrap();
    let log = footprint::purged_log(directory.path());
    log.run_maintenance().unwrap();
    let used = Footprint::measure(directory.path());
    assert!(used.disk_bytes <= 2 << 20, "{used:?}");
}
