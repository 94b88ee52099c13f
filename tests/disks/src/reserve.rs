//! Checks that an unprivileged user can reclaim space on a full volume using the CLI's default options.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use stratalog::storage::{DiskStorage, Storage};
use stratalog::{Log, StreamId};

use crate::system::{FileSystem, LoopDevice, Mount, find_cli};

const NOBODY: u32 = 65_534;
const VOLUME_BYTES: u64 = 40 << 20;
const RECORD_BYTES: usize = 4_000;
/// An upper bound on the size of a record in a segment, including its share of the batch's header.
const STORED_RECORD_BYTES: u64 = 4_100;
/// Numbers of records per batch. A segment on this volume has room for only one large batch.
const SMALL_BATCH: u64 = 20;
const LARGE_BATCH: u64 = 200;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Reserve {
    /// Path of the `stratalog` binary [default: next to this program]
    #[arg(long)]
    cli: Option<PathBuf>,
}

pub(crate) fn run(options: &Reserve, work_dir: &Path) -> Result<bool> {
    let binary = find_cli(options.cli.as_deref())?;
    // The unprivileged user may lack access to the build directory, and `work_dir` may be mounted `noexec`.
    let bin = Mount::new(Path::new("tmpfs"), &work_dir.join("bin"), "tmpfs", "mode=755")?;
    let cli = bin.path().join("stratalog");
    fs::copy(&binary, &cli).with_context(|| format!("failed to copy {}", binary.display()))?;

    let image = work_dir.join("image");
    File::create(&image)?.set_len(VOLUME_BYTES)?;
    let device = LoopDevice::attach(&image)?;
    FileSystem::Ext4.mkfs(device.path())?;
    let size = format!("size={VOLUME_BYTES}");
    let mut passed = true;
    for (source, kind, flags) in
        [(Path::new("tmpfs"), "tmpfs", size.as_str()), (device.path(), "ext4", "defaults")]
    {
        let mounted = Mount::new(source, &work_dir.join("volume"), kind, flags)?;
        std::os::unix::fs::chown(mounted.path(), Some(NOBODY), Some(NOBODY))?;
        let volume = Volume { cli: &cli, root: mounted.path() };
        let result =
            [LARGE_BATCH, SMALL_BATCH].into_iter().try_for_each(|batch| volume.test_filled_by_log(batch));
        match result.and_then(|()| volume.test_filled_by_root_after_kill()) {
            Ok(()) => println!("reserve {kind}: passed"),
            Err(error) => {
                println!("reserve {kind}: {error:#}");
                passed = false;
            }
        }
    }
    Ok(passed)
}

struct Volume<'a> {
    cli: &'a Path,
    root: &'a Path,
}

impl Volume<'_> {
    /// Starts a new log, and refills the space of a deleted collection with batches of `batch` records.
    fn test_filled_by_log(&self, batch: u64) -> Result<()> {
        if self.root.join("log").exists() {
            fs::remove_dir_all(self.root.join("log"))?;
        }
        self.fill(&["a", "b"], SMALL_BATCH)?;
        let initial_count = self.count("b")?;
        ensure!(initial_count > 2_500, "the volume was full after only {initial_count} records of b");
        self.run("delete --collection a --yes")?;
        self.fill(&["c"], batch)?;
        let new_count = self.count("c")?;
        let expected = initial_count * self.segment_records(batch)? / self.segment_records(SMALL_BATCH)?;
        ensure!(
            new_count / batch >= expected * 7 / 8 / batch,
            "deleting {initial_count} records made space for only {new_count} in batches of {batch}"
        );
        ensure!(self.count("b")? == initial_count, "records of b were lost");
        self.run("purge --keep-bytes 100KB")
    }

    fn test_filled_by_root_after_kill(&self) -> Result<()> {
        let mut ingest = self.command("ingest --durability buffered").spawn()?;
        let mut input = ingest.stdin.take().context("the ingest's stdin is not piped")?;
        // Ingest buffers its input, so it is killed only once enough has reached the log.
        while self.count("d")? < 2_500 {
            (0..200).try_for_each(|_| input.write_all(line("d").as_bytes()))?;
        }
        ingest.kill()?;
        ingest.wait()?;

        // Root also fills the blocks that ext4 reserves for it.
        let mut ballast = File::create(self.root.join("other"))?;
        while ballast.write_all(&[1; 4096]).is_ok() {}
        // An unprivileged process then consumes any space that each command releases.
        let run_when_full = |arguments: &str| {
            let dd = ["if=/dev/zero", "of=more", "bs=4k", "oflag=append", "conv=notrunc"];
            Command::new("dd").args(dd).current_dir(self.root).uid(NOBODY).gid(NOBODY).output()?;
            self.run(arguments)
        };
        for cursor in 0..10 {
            run_when_full(&format!("cursors --collection d --advance c{cursor} --to 0"))?;
            run_when_full(&format!("cursors --collection d --remove c{cursor}"))?;
        }
        run_when_full("subscribe --collection d --cursor reader --until-idle 10ms")?;
        run_when_full("purge --collection d --consumed")?;
        self.run("delete --collection d --yes")?;
        self.fill(&["e"], LARGE_BATCH)?;
        let new_count = self.count("e")?;
        ensure!(new_count > 500, "the purge made space for only {new_count} records");
        self.run("verify")
    }

    /// Returns the number of records that fit in a segment, which takes 1/32 of the volume and holds only
    /// whole batches.
    fn segment_records(&self, batch: u64) -> Result<u64> {
        let space =
            DiskStorage::existing(self.root.join("log"))?.space().context("the volume has no size")?;
        Ok(space.total_bytes / 32 / (batch * STORED_RECORD_BYTES) * batch)
    }

    /// Ingests full batches into the collections in turn until the volume is full.
    fn fill(&self, collections: &[&str], batch: u64) -> Result<()> {
        let mut ingest = self.command(&format!("ingest --batch {batch} --linger 1h")).spawn()?;
        let mut input = ingest.stdin.take().context("the ingest's stdin is not piped")?;
        let lines: String =
            collections.iter().map(|collection| line(collection).repeat(batch as usize)).collect();
        while input.write_all(lines.as_bytes()).is_ok() {}
        let stderr = String::from_utf8(ingest.wait_with_output()?.stderr)?;
        ensure!(stderr.contains("No space left"), "ingest failed for another reason: {stderr}");
        Ok(())
    }

    fn count(&self, collection: &str) -> Result<u64> {
        let log = Log::open_read_only(self.root.join("log"))?;
        let mut records = log.stream(StreamId::named(collection)).read(..)?;
        Ok(records.try_fold(0, |count, record| record.map(|_| count + 1))?)
    }

    fn run(&self, arguments: &str) -> Result<()> {
        let output = self.command(arguments).output()?;
        ensure!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(self.cli);
        command.args(arguments.split(' ')).arg("--dir").arg(self.root.join("log")).uid(NOBODY).gid(NOBODY);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        command
    }
}

fn line(collection: &str) -> String {
    let text = "x".repeat(RECORD_BYTES);
    format!(
        r#"{{"collection":"{collection}","id":"1","operation":"ADD","embedding":[1],"metadata":{{"text":"{text}"}}}}"#
    ) + "\n"
}
