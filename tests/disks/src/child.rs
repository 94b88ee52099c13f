//! Runs a workload in a child process.

use std::io::Write;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::system::{TIMEOUT, poll_until};
use crate::workload::WorkloadOptions;

/// The duration of a workload that should run until it is stopped or killed.
pub(crate) const UNTIL_STOPPED_MILLIS: u64 = 3_600_000;

/// A running workload. The process is killed on drop.
#[derive(Debug)]
pub(crate) struct WorkloadProcess {
    child: Child,
    /// Held separately because [`Child::wait`] closes stdin, which makes the workload exit.
    stdin: Option<ChildStdin>,
}

impl WorkloadProcess {
    pub(crate) fn start(workload: &WorkloadOptions) -> Result<WorkloadProcess> {
        WorkloadProcess::start_under(&[], Stdio::inherit(), workload)
    }

    /// Starts the workload under a wrapper command such as `strace`.
    pub(crate) fn start_under(
        wrapper: &[String],
        stderr: Stdio,
        workload: &WorkloadOptions,
    ) -> Result<WorkloadProcess> {
        let exe = std::env::current_exe()?;
        let mut command = match wrapper.split_first() {
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                command.args(arguments).arg(exe);
                command
            }
            None => Command::new(exe),
        };
        command.arg("workload").arg(serde_json::to_string(workload)?).stdin(Stdio::piped()).stderr(stderr);
        let mut child = command.spawn().with_context(|| format!("failed to start {command:?}"))?;
        let stdin = child.stdin.take();
        Ok(WorkloadProcess { child, stdin })
    }

    /// Requests a graceful shutdown.
    pub(crate) fn request_stop(&mut self) -> Result<()> {
        let pipe = self.stdin.as_mut().context("the workload's stdin is not piped")?;
        // The workload may have exited already.
        let _ = pipe.write_all(b"e");
        Ok(())
    }

    pub(crate) fn wait(&mut self, timeout: Duration) -> Result<ExitStatus> {
        poll_until("the workload to exit", timeout, || Ok(self.child.try_wait()?))
    }

    /// Waits for the workload to exit and checks that it detected no violation.
    pub(crate) fn wait_for_success(&mut self, workload: &WorkloadOptions) -> Result<()> {
        let status = self.wait(Duration::from_millis(workload.millis) + TIMEOUT)?;
        ensure!(status.success(), "the workload failed with {status}");
        Ok(())
    }

    pub(crate) fn kill(&mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            bail!("the workload exited early with {status}");
        }
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for WorkloadProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
