//! An unprivileged user empties a full volume with the command line, at default options.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use stratalog::{Log, StreamId};

use crate::system::{FileSystem, LoopDevice, Mounted};

const NOBODY: u32 = 65_534;
const VOLUME_BYTES: u64 = 40 << 20;
const RECORD_BYTES: usize = 4_000;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Reserve {
    /// The `stratalog` command; by default the one in the directory of this program
    #[arg(long)]
    cli: Option<PathBuf>,
}

pub(crate) fn run(options: &Reserve, work: &Path) -> Result<bool> {
    let built = options.cli.clone().unwrap_or(std::env::current_exe()?.with_file_name("stratalog"));
    // The unprivileged user may have no access to the build directory, and `work` may be mounted `noexec`.
    let bin = Mounted::mount(Path::new("tmpfs"), &work.join("bin"), "tmpfs", "mode=755")?;
    let cli = bin.path().join("stratalog");
    fs::copy(&built, &cli).with_context(|| format!("copy {}", built.display()))?;

    let image = work.join("image");
    File::create(&image)?.set_len(VOLUME_BYTES)?;
    let device = LoopDevice::over(&image)?;
    FileSystem::Ext4.mkfs(device.path())?;
    let size = format!("size={VOLUME_BYTES}");
    let mut passed = true;
    for (source, kind, flags) in
        [(Path::new("tmpfs"), "tmpfs", size.as_str()), (device.path(), "ext4", "defaults")]
    {
        let mounted = Mounted::mount(source, &work.join("volume"), kind, flags)?;
        std::os::unix::fs::chown(mounted.path(), Some(NOBODY), Some(NOBODY))?;
        let volume = Volume { cli: &cli, root: mounted.path() };
        match volume.filled_by_the_log().and_then(|()| volume.filled_by_root_after_a_kill()) {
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
    fn filled_by_the_log(&self) -> Result<()> {
        self.fill(&["a", "b"])?;
        let kept = self.count("b")?;
        ensure!(kept > 2_500, "the volume was full after only {kept} records of b");
        self.run("delete --collection a --yes")?;
        self.fill(&["c"])?;
        let added = self.count("c")?;
        ensure!(added > kept * 3 / 4, "deleting {kept} records made space for only {added}");
        ensure!(self.count("b")? == kept, "records of b were lost");
        self.run("purge --keep-bytes 100KB")
    }

    fn filled_by_root_after_a_kill(&self) -> Result<()> {
        let mut ingest = self.command("ingest --forget-interrupted --durability buffered").spawn()?;
        let mut input = ingest.stdin.take().context("no pipe to ingest")?;
        // Ingest buffers its input, so it is killed only once enough has reached the log.
        while self.count("d")? < 2_500 {
            (0..200).try_for_each(|_| input.write_all(line("d").as_bytes()))?;
        }
        ingest.kill()?;
        ingest.wait()?;

        // Root also takes the blocks that ext4 keeps from other users.
        let mut other = File::create(self.root.join("other"))?;
        while other.write_all(&[1; 4096]).is_ok() {}
        // An unprivileged program then takes whatever each command releases.
        let run_when_full = |arguments: &str| {
            let dd = ["if=/dev/zero", "of=more", "bs=4k", "oflag=append", "conv=notrunc"];
            Command::new("dd").args(dd).current_dir(self.root).uid(NOBODY).gid(NOBODY).output()?;
            self.run(arguments)
        };
        for cursor in 0..10 {
            run_when_full(&format!("cursors --collection d --advance c{cursor} --to 0"))?;
            run_when_full(&format!("cursors --collection d --drop c{cursor}"))?;
        }
        run_when_full("subscribe --collection d --cursor reader --until-idle 10ms")?;
        run_when_full("purge --collection d --passed")?;
        self.run("delete --collection d --yes")?;
        self.fill(&["e"])?;
        let added = self.count("e")?;
        ensure!(added > 500, "the purge made space for only {added} records");
        self.run("verify")
    }

    /// Ingests into the collections in turn until the volume is full.
    fn fill(&self, collections: &[&str]) -> Result<()> {
        let mut ingest = self.command("ingest --forget-interrupted").spawn()?;
        let mut input = ingest.stdin.take().context("no pipe to ingest")?;
        let lines: String = collections.iter().map(|collection| line(collection).repeat(20)).collect();
        while input.write_all(lines.as_bytes()).is_ok() {}
        let stderr = String::from_utf8(ingest.wait_with_output()?.stderr)?;
        ensure!(stderr.contains("No space left"), "ingest failed for another reason: {stderr}");
        Ok(())
    }

    fn count(&self, collection: &str) -> Result<u64> {
        let log = Log::open_read_only(self.root.join("log"))?;
        let mut records = log.stream_reader(StreamId::named(collection), ..)?;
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
