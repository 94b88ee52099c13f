//! Runs a test alone, for what applies to a whole process.

use std::process::Command;
use std::thread;

/// Runs the calling test again in a new process, which calls `test`.
pub fn in_own_process(test: impl FnOnce()) {
    rerun_with(Command::new(std::env::current_exe().unwrap()), test);
}

/// Like [`in_own_process`], but starts this program through `command`.
pub fn rerun_with(mut command: Command, test: impl FnOnce()) {
    // The service would take a variable that starts with `STRATALOG_` for a setting.
    const IS_CHILD: &str = "TEST_IS_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        return test();
    }
    command
        .args(["--exact", thread::current().name().unwrap(), "--nocapture", "--include-ignored"])
        .env(IS_CHILD, "1");
    let output = command.output().unwrap();
    let passed = String::from_utf8_lossy(&output.stdout).contains("1 passed");
    assert!(passed, "{}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
}
