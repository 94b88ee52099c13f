//! Fills the disk during a workload. The log must report the cause, lose nothing, and resume once space is
//! freed.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::checker::check_log;
use crate::child::{UNTIL_STOPPED_MILLIS, WorkloadProcess};
use crate::derive_rng;
use crate::history::{self, Expected, Message};
use crate::system::{FileSystem, LoopDevice, Mount, TIMEOUT, poll_until};
use crate::workload::WorkloadOptions;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct FullDisk {
    /// Number of times to fill each file system, each starting with a different amount of free space
    #[arg(long, default_value_t = 12, value_parser = crate::positive::<u64>())]
    rounds: u64,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[derive(Debug, Default)]
struct RoundStats {
    errors: usize,
    poisoned: bool,
    /// Batches acknowledged after the first error.
    resumed_batches: usize,
}

pub(crate) fn run(options: &FullDisk, work_dir: &Path) -> Result<bool> {
    let mut passed = true;
    for tmpfs in [true, false] {
        let started = Instant::now();
        let name = if tmpfs { "10 MiB tmpfs" } else { "16 MiB ext4" };
        let mut errors = 0;
        let mut poisoned = 0;
        let mut failures = 0;
        for round in 0..options.rounds {
            match fill(tmpfs, derive_rng(options.seed, round * 2 + u64::from(tmpfs)), work_dir) {
                Ok(stats) => {
                    errors += stats.errors;
                    poisoned += usize::from(stats.poisoned);
                }
                Err(error) => {
                    failures += 1;
                    println!("  {name}, round {round}: {error:#}");
                }
            }
        }
        passed &= failures == 0;
        println!(
            "full-disk {name} seed {}: {} rounds, {errors} disk-full errors, {poisoned} poisoned logs, \
             {failures} failures; {:.0} s",
            options.seed,
            options.rounds,
            started.elapsed().as_secs_f64()
        );
    }
    Ok(passed)
}

fn fill(tmpfs: bool, mut rng: fastrand::Rng, work_dir: &Path) -> Result<RoundStats> {
    let mount_point = work_dir.join("full");
    let image = work_dir.join("full-image");
    let mut device = None;
    let mounted = if tmpfs {
        Mount::new(Path::new("tmpfs"), &mount_point, "tmpfs", "size=10m")?
    } else {
        File::create(&image)?.set_len(16 << 20)?;
        let device = device.insert(LoopDevice::attach(&image)?);
        FileSystem::Ext4.mkfs(device.path())?;
        Mount::new(device.path(), &mount_point, "ext4", "defaults")?
    };
    let ballast = mounted.path().join("ballast");
    // This space is released for the final check, in case the workload fills the disk again.
    let reserve = mounted.path().join("reserve");
    fs::write(&reserve, vec![0; 3 << 20])?;
    let free_bytes = rng.u64(100 << 10..=4 << 20);
    create_ballast(&ballast, free_bytes)?;
    let mut workload = WorkloadOptions {
        dir: mounted.path().join("log"),
        history: work_dir.join("full-history"),
        seed: rng.u64(..),
        millis: UNTIL_STOPPED_MILLIS,
        segment_bytes: 256 << 10,
        // Disable purging so that the disk fills up.
        max_cursor_lag: 1 << 40,
        ..WorkloadOptions::default()
    };
    let _ = fs::remove_file(&workload.history);
    let mut child = WorkloadProcess::start(&workload)?;
    let is_error = |message: &Message| matches!(message, Message::Error { .. });
    let read_history = || history::read_or_empty(&workload.history);
    let first_error =
        poll_until("a disk-full error", TIMEOUT, || Ok(read_history()?.iter().position(is_error)))?;
    fs::remove_file(&ballast)?;
    let resumed_batches = |messages: &[Message]| {
        messages[first_error..].iter().filter(|message| matches!(message, Message::Appended { .. })).count()
    };
    let is_poisoned = |messages: &[Message]| {
        messages.iter().any(|message| matches!(message, Message::Error { poisoned: true, .. }))
    };
    let never_opened =
        |messages: &[Message]| !messages.iter().any(|message| matches!(message, Message::Open));
    poll_until("the log to resume or report that it is poisoned", TIMEOUT, || {
        let messages = read_history()?;
        Ok((resumed_batches(&messages) > 20 || is_poisoned(&messages) || never_opened(&messages))
            .then_some(()))
    })?;
    child.request_stop()?;
    workload.millis = 0;
    child.wait_for_success(&workload)?;
    drop(child);
    let messages = read_history()?;
    let stats = RoundStats {
        errors: messages.iter().filter(|message| is_error(message)).count(),
        poisoned: is_poisoned(&messages),
        resumed_batches: resumed_batches(&messages),
    };
    for message in &messages {
        if let Message::Error { reason, .. } = message {
            ensure!(reason.contains("No space left"), "the error does not mention the full disk: {reason}");
        }
    }
    fs::remove_file(&reserve)?;
    let report = check_log(&workload.dir, &Expected::new(&messages))?;
    ensure!(report.passed(), "{report:#?}");
    ensure!(
        stats.resumed_batches > 0 || stats.poisoned || never_opened(&messages),
        "appends did not resume: {stats:?}"
    );
    drop((mounted, device));
    Ok(stats)
}

/// Creates a file that fills the disk except for `free_bytes` bytes.
fn create_ballast(ballast: &Path, free_bytes: u64) -> Result<()> {
    let mut file = File::create(ballast)?;
    let zeros = vec![0; 64 << 10];
    let mut len = 0u64;
    while let Ok(written) = file.write(&zeros) {
        len += written as u64;
    }
    file.sync_all().ok();
    file.set_len(len.saturating_sub(free_bytes))?;
    Ok(())
}
