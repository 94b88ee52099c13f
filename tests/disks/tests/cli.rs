//! Tests of the command line.

use std::process::Command;

#[test]
fn unknown_file_system_is_rejected() {
    let output = Command::new(env!("CARGO_BIN_EXE_stratalog-disks"))
        .args(["power-cuts", "--fs", "ntfs"])
        .output()
        .expect("failed to run the command");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(["ntfs", "ext4", "xfs"].iter().all(|name| stderr.contains(name)), "{stderr}");
}
