//! Records a workload's disk I/O, then checks the images that a power cut could leave at many points.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::child::{UNTIL_STOPPED_MILLIS, WorkloadProcess};
use crate::derive_rng;
use crate::device::Device;
use crate::image::{ImageChecker, Totals};
use crate::recording::Recording;
use crate::system::{FileSystem, LoopDevice, Mount, TIMEOUT, poll_until};
use crate::workload::{Mode, WorkloadOptions};

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PowerCuts {
    /// File system to test
    #[arg(long, value_enum, default_value = "ext4")]
    pub(crate) fs: FileSystem,
    /// Options of the log
    #[arg(long, value_enum, default_value = "durable")]
    mode: Mode,
    /// Total number of disk images to check
    #[arg(long, default_value_t = 100, value_parser = crate::positive::<usize>())]
    images: usize,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of images per recorded workload
    #[arg(long, default_value_t = 125, value_parser = crate::positive::<usize>())]
    images_per_load: usize,
    /// Number of sessions per workload, each ending with a close or a kill
    #[arg(long, default_value_t = 4, value_parser = crate::positive::<u64>())]
    sessions: u64,
    /// Maximum duration of a session, in milliseconds
    #[arg(long, default_value_t = 1200, value_parser = crate::millis())]
    millis: u64,
    /// Disable syncs, and pass only if data loss is detected
    #[arg(long)]
    without_sync: bool,
    /// Mount every nth ext4 image and recover the others with e2fsck
    #[arg(long, default_value_t = 10, value_parser = crate::positive::<usize>())]
    mount_every: usize,
    /// Number of images to check in parallel
    #[arg(long, default_value_t = 2, value_parser = crate::positive::<usize>())]
    jobs: usize,
    /// Save failing images and their histories in this directory
    #[arg(long)]
    save: Option<PathBuf>,
}

pub(crate) fn run(options: &PowerCuts, work_dir: &Path) -> Result<bool> {
    let workloads = options.images.div_ceil(options.images_per_load);
    let started = Instant::now();
    let mut totals = Totals::default();
    let mut check_time = Duration::ZERO;
    for workload in 0..workloads {
        let seed = derive_rng(options.seed, workload as u64).u64(..);
        let recording = record(options, seed, work_dir).with_context(|| format!("workload {workload}"))?;
        let count = options.images_per_load.min(options.images - workload * options.images_per_load);
        let first_open = recording.first_open().context("the workload never opened the log")?;
        // One in twenty cuts interrupts the creation of the log.
        let mut cuts = recording.cuts(0..first_open, count / 20, seed);
        cuts.extend(recording.cuts(first_open..recording.events.len(), count - count / 20, seed));
        let check_start = Instant::now();
        let checker = ImageChecker {
            fs: options.fs,
            mount_every: options.mount_every,
            work_dir: work_dir.to_owned(),
            save: options.save.clone(),
        };
        let name = format!("{}-{}-{workload}", options.fs.name(), options.seed);
        checker.check_cuts(&recording, &cuts, options.jobs, &name, &mut totals)?;
        check_time += check_start.elapsed();
        println!(
            "workload {workload}: {} events, {} flushes, {} MiB; {} images, {} with losses, {} corrupt",
            recording.events.len(),
            recording.flushes(),
            recording.written_bytes() >> 20,
            totals.images,
            totals.lossy,
            totals.corrupt
        );
    }
    print_summary(options, &totals, started.elapsed(), check_time);
    if options.without_sync && totals.lossy == 0 {
        println!("no data loss was detected with syncs disabled, so this test is not effective");
    }
    Ok(if options.without_sync { totals.lossy > 0 } else { totals.passed() })
}

fn print_summary(options: &PowerCuts, totals: &Totals, elapsed: Duration, check_time: Duration) {
    totals.examples.iter().for_each(|example| println!("  {example}"));
    let Totals { images, lossy, corrupt, torn, rewritten, records, acknowledged, .. } = totals;
    println!(
        "power-cuts {} {:?}{} seed {}: {images} images, {lossy} with losses, {corrupt} corrupt; \
         {torn} with a torn tail, {rewritten} with rewritten records; \
         {acknowledged} acknowledged batches checked, {records} records read; \
         {:.1} images/s, {:.0} s",
        options.fs.name(),
        options.mode,
        if options.without_sync { " without sync" } else { "" },
        options.seed,
        *images as f64 / check_time.as_secs_f64(),
        elapsed.as_secs_f64(),
    );
}

/// Runs several sessions on a new file system and records their disk I/O.
fn record(options: &PowerCuts, seed: u64, work_dir: &Path) -> Result<Recording> {
    let device = Device::mount(&work_dir.join("device"), FileSystem::DISK_BYTES)?;
    let disk = LoopDevice::attach(&device.disk())?;
    options.fs.mkfs(disk.path())?;
    device.start_recording();
    let mounted = Mount::new(disk.path(), &work_dir.join("disk"), options.fs.name(), "defaults")?;
    let mut rng = derive_rng(seed, 2);
    // Without syncs the workload writes much faster, so shorten it.
    let is_fast = options.without_sync || options.mode == Mode::Buffered;
    let max_millis = if is_fast { options.millis / 4 } else { options.millis };
    for session in 1..=options.sessions {
        let close = rng.bool();
        let millis = rng.u64(max_millis / 4..=max_millis);
        let workload = WorkloadOptions {
            dir: mounted.path().join("log"),
            history: device.history(),
            session,
            seed: rng.u64(..),
            producers: rng.u64(1..=4),
            millis: if close { millis } else { UNTIL_STOPPED_MILLIS },
            mode: options.mode,
            close,
            without_sync: options.without_sync,
            ..WorkloadOptions::default()
        };
        let opens = device.open_count();
        let mut child = WorkloadProcess::start(&workload)?;
        let result = if close {
            child.wait_for_success(&workload)
        } else {
            poll_until("the log to open", TIMEOUT, || {
                Ok((device.open_count() > opens || device.last_failure().is_some()).then_some(()))
            })?;
            std::thread::sleep(Duration::from_millis(millis));
            child.kill()
        };
        // No faults are injected here, so any error fails the test.
        if let Some(reason) = device.last_failure() {
            anyhow::bail!("session {session}: unexpected error: {reason}");
        }
        result?;
    }
    let recording = device.finish()?;
    drop((mounted, disk, device));
    Ok(recording)
}
