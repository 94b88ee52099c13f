//! Clones the files of an open log on XFS, as `cp -r` does, and fills the volume. Overwriting a shared block
//! then needs space, so a write through a memory map would raise `SIGBUS`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use anyhow::{Result, ensure};
use stratalog::{Batch, Durability, Maintenance, Options, ReadMode, StreamId};

use crate::system::{self, FileSystem, LoopDevice, Mount};

/// The smallest volume that `mkfs.xfs` accepts.
const VOLUME_BYTES: u64 = 300 << 20;

pub(crate) fn run(work_dir: &Path) -> Result<bool> {
    let image = work_dir.join("cloned-image");
    File::create(&image)?.set_len(VOLUME_BYTES)?;
    let device = LoopDevice::attach(&image)?;
    FileSystem::Xfs.mkfs(device.path())?;
    let mounted = Mount::new(device.path(), &work_dir.join("cloned"), "xfs", "defaults")?;
    for mode in [ReadMode::Mapped, ReadMode::Positioned] {
        let error = append_to_cloned_log(mounted.path(), mode)?;
        println!("cloned-files {mode:?}: {error}");
    }
    Ok(true)
}

/// Checks that an append fails with an error and that no acknowledged record is lost. Returns the error.
fn append_to_cloned_log(volume: &Path, mode: ReadMode) -> Result<stratalog::Error> {
    let [directory, copy, ballast] = ["log", "copy", "ballast"].map(|name| volume.join(name));
    let options = Options::new()
        .durability(Durability::Buffered(None))
        .maintenance(Maintenance::Caller)
        .read_mode(mode);
    let log = options.open(&directory)?;
    let append = || log.stream(StreamId::from_u128(1)).append(Batch::one([7; 4_000]));
    // A clone shares only the blocks that have been written, and the last of these is not full yet.
    let first = append()?.first_seq_id;
    system::run("cp", [OsStr::new("-r"), OsStr::new("--reflink=always"), directory.as_ref(), copy.as_ref()])?;
    fill_volume(&ballast)?;
    let error = loop {
        if let Err(error) = append() {
            break error;
        }
    };
    let text = error.to_string();
    ensure!(text.contains("failed to write") && text.contains("No space left"), "unexpected error: {text}");
    let acknowledged = log.committed();
    fs::remove_dir_all(&ballast)?;
    drop(log);
    ensure!(
        options.open(&directory)?.read(..=acknowledged)?.flatten().count() as u64
            == acknowledged.next().0 - first.0
    );
    [directory, copy].iter().try_for_each(fs::remove_dir_all)?;
    Ok(error)
}

/// Fills the volume with ever smaller files, since XFS holds space back for large writes.
fn fill_volume(directory: &Path) -> Result<()> {
    fs::create_dir(directory)?;
    let mut last = File::create(directory.join("last"))?;
    for bytes in [16 << 20, 256 << 10, 4 << 10] {
        let zeros = vec![0; bytes];
        for n in 0.. {
            if fs::write(directory.join(format!("{bytes}-{n}")), &zeros).is_err() {
                break;
            }
        }
    }
    // Extending a file takes less space than creating one.
    while last.write_all(&[0; 4 << 10]).is_ok() {}
    Ok(())
}
