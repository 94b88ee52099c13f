//! Runs the shell examples in the guides.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use servicekit::Service;

use crate::support::CliOutput;

/// Runs each guide's `sh` blocks as one script, in an empty directory.
#[test]
fn shell_examples_succeed() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let bin_dir = Path::new(env!("CARGO_BIN_EXE_stratalog")).parent().unwrap();
    for guide in ["cli.md", "backup-and-recovery.md"] {
        let text = fs::read_to_string(root.join("docs/guide").join(guide)).unwrap();
        let script: String = text.split("```").filter_map(|block| block.strip_prefix("sh\n")).collect();
        assert!(!script.is_empty(), "{guide} has no shell examples");
        // The guides tolerate exit code 4 where they expect corruption. Here it is required.
        let script = script.replace(" || test $? = 4", " && exit 1 || test $? = 4");

        let dir = tempfile::tempdir().unwrap();
        let service = Service::start(&dir.path().join("live"));
        let script = script.replace("http://127.0.0.1:50051", &service.url);
        let output = Command::new("bash")
            .args(["-euxo", "pipefail", "-c", &script])
            .env("PATH", format!("{}:{}", bin_dir.display(), env::var("PATH").unwrap()))
            .current_dir(&dir)
            .output();
        CliOutput::from(output.unwrap()).success();
    }
}
