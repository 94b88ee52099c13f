//! Prints the threads, descriptors and disk space that idle logs use, as a Markdown table. Linux only.

use std::path::Path;
use std::time::Duration;

use testkit::footprint::{self, Footprint};

const LOGS: usize = 200;
const IDLE_TIME: Duration = Duration::from_secs(10);

fn report(scenario: &str, directory: &Path) {
    std::thread::sleep(IDLE_TIME);
    let Footprint { threads, descriptors, disk_bytes } = Footprint::measure(directory);
    // The main thread does not belong to the logs.
    let threads = threads - 1;
    let mib = disk_bytes as f64 / f64::from(1 << 20);
    println!("| {scenario} | {threads} | {descriptors} | {mib:.1} |");
}

fn main() -> std::io::Result<()> {
    println!("| Idle for {IDLE_TIME:?} | Threads | Descriptors | Disk (MiB) |\n|---|--:|--:|--:|");
    let directory = tempfile::tempdir()?;
    let logs = footprint::small_logs(directory.path(), LOGS);
    report(&format!("{LOGS} logs with one record each"), directory.path());
    footprint::subscribe(&logs);
    report("The same with a subscriber on each", directory.path());
    drop(logs);

    let directory = tempfile::tempdir()?;
    let _log = footprint::purged_log(directory.path());
    report("One log that wrote, purged and compacted 30 MiB", directory.path());
    Ok(())
}
