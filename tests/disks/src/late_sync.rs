//! Fails a write to the file system journal. The sync waiting for that write must fail, and so must a later
//! sync of another file in the same transaction. Before that, it fails an early writeback, which the
//! next sync must report.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use stratalog::storage::{DiskStorage, Storage};

use crate::device::{Device, Fault};
use crate::system::{FileSystem, LoopDevice, Mount};

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct LateSync {
    /// File system to test
    #[arg(long, value_enum, default_value = "ext4")]
    pub(crate) fs: FileSystem,
    /// Mount an overlayfs on top, as in a container
    #[arg(long)]
    overlay: bool,
}

pub(crate) fn run(options: &LateSync, work_dir: &Path) -> Result<bool> {
    let device = Device::mount(&work_dir.join("device"), FileSystem::DISK_BYTES)?;
    let disk = LoopDevice::attach(&device.disk())?;
    options.fs.mkfs(disk.path())?;
    let mounted = Mount::new(disk.path(), &work_dir.join("disk"), options.fs.name(), "defaults")?;
    let overlay = options.overlay.then(|| overlay(mounted.path(), &work_dir.join("overlay"))).transpose()?;
    let dir = overlay.as_ref().unwrap_or(&mounted).path();
    let storage = DiskStorage::existing(dir)?;
    let writeback_reported = writeback_error_is_reported(&device, &storage)?;
    let early = storage.create("early", 4096)?;
    let late = storage.create("late", 4096)?;
    early.sync()?;
    late.sync()?;
    let raw_file = File::open(dir.join("late"))?;
    storage.sync_directory()?;

    // Both length changes join the same journal transaction.
    early.set_len(8192)?;
    late.set_len(8192)?;
    device.inject(Fault { after: 0, min_bytes: 0, seed: 1 });
    let early = early.sync();
    let (fault, _) = device.wait_for_fault(Duration::from_secs(10)).context("the journal was not written")?;
    let raw = raw_file.sync_data();
    let late = late.sync();
    let describe = |result: &io::Result<()>| match result {
        Ok(()) => "success".to_owned(),
        Err(error) => error.to_string(),
    };
    println!(
        "late-sync {}: {fault} failed; first sync: {}; raw fdatasync of the second file: {}; \
         DiskStorage sync of the second file: {}",
        options.fs.name(),
        describe(&early),
        describe(&raw),
        describe(&late)
    );
    Ok(writeback_reported && early.is_err() && late.is_err())
}

/// The sync finds no dirty pages, so it can only know of the failure if no other call consumed the error.
fn writeback_error_is_reported(device: &Device, storage: &DiskStorage) -> Result<bool> {
    let file = storage.create("writeback", 8192)?;
    file.write_at(&[1; 8192], 0)?;
    file.sync()?;
    storage.sync_directory()?;
    file.write_at(&[2; 8192], 0)?;
    device.inject(Fault { after: 0, min_bytes: 0, seed: 1 });
    file.start_writeback(0, 8192)?;
    // On overlayfs, the call does not reach the underlying file, and the sync performs the write.
    let _ = device.wait_for_fault(Duration::from_millis(200));
    file.start_writeback(0, 8192)?;
    let result = file.sync();
    println!("late-sync: sync after a failed writeback: {result:?}");
    Ok(result.is_err())
}

fn overlay(base: &Path, mount_point: &Path) -> Result<Mount> {
    let [lower, upper, work_dir] = ["lower", "upper", "work"].map(|name| base.join(name));
    for directory in [&lower, &upper, &work_dir] {
        std::fs::create_dir(directory)?;
    }
    let lower = lower.display();
    let upper = upper.display();
    let work_dir = work_dir.display();
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work_dir}");
    Mount::new(Path::new("overlay"), mount_point, "overlay", &options)
}
