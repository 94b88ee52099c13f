//! Flips one bit beneath btrfs in each kind of file, which makes the block fail with `EIO`, and compares the
//! commands' results with those for a zeroed block.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use stratalog::ingest::{IngestOptions, OperationRecord};
use stratalog::{Log, Options};

use crate::system::{self, LoopDevice, Mount};

const VOLUME_BYTES: u64 = 128 << 20;
const BLOCK_BYTES: usize = 4096;

pub(crate) fn run(work_dir: &Path) -> Result<bool> {
    let original = write_log(work_dir)?;
    for entry in fs::read_dir(&original)? {
        let (name, path) = entry.map(|entry| (entry.file_name(), entry.path()))?;
        let bytes = fs::read(path)?;
        let middle = bytes.len() / BLOCK_BYTES / 2;
        for (index, block) in bytes.chunks(BLOCK_BYTES).enumerate().filter(|(k, _)| [0, middle].contains(k)) {
            // A block is found on the volume by its contents.
            if block.iter().any(|byte| *byte != 0) {
                let position = (index * BLOCK_BYTES) as u64;
                let results = check_block(work_dir, &original, &name, position, block)?;
                println!("bad-blocks {} at {position}: {results:?}", name.display());
            }
        }
    }
    Ok(true)
}

/// Writes a log that has every kind of file with contents, and returns its directory.
fn write_log(work_dir: &Path) -> Result<std::path::PathBuf> {
    let [source, directory] = ["source", "original"].map(|name| work_dir.join(name));
    Log::open(&source)?.snapshot(&directory)?;
    let ingest = IngestOptions::new().log(Options::new().segment_bytes(256 << 10)).open(&directory)?;
    for n in 0..3_000 {
        ingest.collection("a").append(&[OperationRecord::add(n.to_string()).document(format!("{n:100}"))])?;
    }
    let has_witness = || Ok(directory.join("stratalog.witness").exists().then_some(()));
    system::poll_until("the witness file", system::TIMEOUT, has_witness)?;
    ingest.close()?;
    Ok(directory)
}

fn check_block(work_dir: &Path, log: &Path, name: &OsStr, position: u64, block: &[u8]) -> Result<Results> {
    let copy_to = |target: &Path| system::run("cp", [OsStr::new("-r"), log.as_ref(), target.as_ref()]);
    let zeroed = work_dir.join("zeroed");
    copy_to(&zeroed)?;
    File::options().write(true).open(zeroed.join(name))?.write_all_at(&vec![0; block.len()], position)?;
    let expected = run_commands(&zeroed)?;
    fs::remove_dir_all(&zeroed)?;

    let image = work_dir.join("btrfs-image");
    File::create(&image)?.set_len(VOLUME_BYTES)?;
    system::run("mkfs.btrfs", [OsStr::new("-q"), image.as_ref()])?;
    let mount = || {
        let device = LoopDevice::attach(&image)?;
        // Otherwise small files are stored among the metadata.
        anyhow::Ok((Mount::new(device.path(), &work_dir.join("btrfs"), "btrfs", "max_inline=0")?, device))
    };
    copy_to(&mount()?.0.path().join("log"))?;
    let index = fs::read(&image)?.chunks(BLOCK_BYTES).position(|stored| stored.starts_with(block));
    let offset = index.context("the block is not on the volume")? * BLOCK_BYTES;
    File::options().write(true).open(&image)?.write_all_at(&[block[0] ^ 1], offset as u64)?;

    let mounted = mount()?;
    let damaged = mounted.0.path().join("log");
    ensure!(fs::read(damaged.join(name)).is_err(), "{} is still readable", name.display());
    let actual = run_commands(&damaged)?;
    // A reader cannot tell a bad block from an outage, so it stops there with an I/O error.
    let agrees = |(actual, expected): (&Outcome, &Outcome)| match (*actual, *expected) {
        (("cat", Some(1), read), (_, _, readable)) => read <= readable,
        // A writer would give the log a new ID if it took an outage for corruption of this file.
        (("recover", status, _), _) if name == "ORIGIN" => status == Some(1),
        _ => actual == expected,
    };
    ensure!(
        actual.iter().zip(&expected).all(agrees),
        "{} at {position}: {actual:?} instead of {expected:?}",
        name.display()
    );
    Ok(actual)
}

/// A command, its exit code, and the number of records that it has printed.
type Outcome = (&'static str, Option<i32>, usize);
type Results = Vec<Outcome>;

fn run_commands(log: &Path) -> Result<Results> {
    let cli = system::find_cli(None)?;
    let repaired = log.with_extension("repaired");
    let run = |command: &'static str, arguments: &[&OsStr]| {
        let output = Command::new(&cli).arg(command).args(arguments).output()?;
        let names_repair = String::from_utf8_lossy(&output.stderr).contains("repair");
        ensure!(output.status.code() != Some(4) || names_repair, "{command}: {output:?}");
        let names_verify = String::from_utf8_lossy(&output.stderr).contains("verify");
        ensure!(output.status.code() != Some(1) || names_verify, "{command}: {output:?}");
        let records = output.stdout.split(|byte| *byte == b'\n').filter(|line| line.starts_with(b"{"));
        Ok((command, output.status.code(), records.count()))
    };
    let results = vec![
        run("verify", &[log.as_ref()])?,
        run("cat", &[log.as_ref()])?,
        run("repair", &[log.as_ref(), "--to".as_ref(), repaired.as_ref()])?,
        run("cat", &[repaired.as_ref(), "--skip-purged".as_ref()])?,
        run("recover", &[log.as_ref()])?,
    ];
    fs::remove_dir_all(repaired)?;
    Ok(results)
}
