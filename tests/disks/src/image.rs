//! Recovers the file system on a disk image and checks the log it contains.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use crate::blocks::Blocks;
use crate::checker::{Report, check_log};
use crate::history::{Expected, Message};
use crate::recording::{Cut, ImageBuilder, Recording};
use crate::system::{FileSystem, LoopDevice, Mount, run, run_with};

/// The maximum number of failing logs to describe in detail.
const MAX_EXAMPLES: usize = 10;

/// Stats over all checked images.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    pub(crate) images: usize,
    /// Images that violate a guarantee.
    pub(crate) lossy: usize,
    /// Images on which `check::verify` reports corruption.
    pub(crate) corrupt: usize,
    pub(crate) torn: usize,
    pub(crate) rewritten: usize,
    pub(crate) records: u64,
    pub(crate) acknowledged: usize,
    pub(crate) examples: Vec<String>,
}

impl Totals {
    fn add(&mut self, name: &str, cut: &Cut, expected: &Expected, report: Report) {
        self.images += 1;
        self.acknowledged += expected.acknowledged.len();
        self.torn += usize::from(report.torn_tail);
        self.rewritten += usize::from(report.rewritten > 0);
        self.records += report.records;
        self.lossy += usize::from(!report.violations.is_empty());
        self.corrupt += usize::from(!report.corruption.is_empty());
        if !report.passed() && self.examples.len() < MAX_EXAMPLES {
            let details = [report.violations, report.corruption].concat().join("\n      ");
            self.examples.push(format!("image {name}, {cut:?}\n      {details}"));
        }
    }

    pub(crate) fn passed(&self) -> bool {
        self.lossy == 0 && self.corrupt == 0
    }
}

#[derive(Debug)]
pub(crate) struct ImageChecker {
    pub(crate) fs: FileSystem,
    /// Every nth ext4 image is mounted. The others are recovered in user space.
    pub(crate) mount_every: usize,
    pub(crate) work_dir: PathBuf,
    /// The directory for failing images, which cannot be reproduced from the seed alone.
    pub(crate) save: Option<PathBuf>,
}

impl ImageChecker {
    /// Builds and checks the image of each cut on `jobs` threads. `prefix` starts the name of each image.
    pub(crate) fn check_cuts(
        &self,
        recording: &Recording,
        cuts: &[Cut],
        jobs: usize,
        prefix: &str,
        totals: &mut Totals,
    ) -> Result<()> {
        let mut images = ImageBuilder::new(recording);
        let mut expected = Expected::default();
        let mut applied = 0;
        let queue = Mutex::new(cuts.iter().enumerate().map(|(index, cut)| {
            recording.messages(applied..cut.event_index).for_each(|message| expected.apply(message));
            applied = cut.event_index;
            (index, cut, images.after(cut), expected.clone())
        }));
        let totals = Mutex::new(totals);
        let worker = &|job| -> Result<()> {
            loop {
                let Some((index, cut, image, expected)) = queue.lock().next() else { return Ok(()) };
                let name = format!("{prefix}-{index}");
                let result = self.check_image(job, index, &image, &expected);
                if !result.as_ref().is_ok_and(Report::passed) {
                    self.save(&name, &image, recording.messages(0..cut.event_index))?;
                }
                let report = result.with_context(|| format!("failed to check image {name}, {cut:?}"))?;
                totals.lock().add(&name, cut, &expected, report);
            }
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..jobs).map(|job| scope.spawn(move || worker(job))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().ok().context("a worker panicked")?)
        })
    }

    /// Checks one image. `job` keeps the temporary files of concurrent checks apart.
    fn check_image(&self, job: usize, index: usize, image: &Blocks, expected: &Expected) -> Result<Report> {
        let file = self.work_dir.join(format!("image-{job}"));
        image.write_to(&file).with_context(|| format!("failed to write {}", file.display()))?;
        let result = if self.fs == FileSystem::Ext4 && !index.is_multiple_of(self.mount_every.max(1)) {
            self.check_extracted(job, &file, expected)
        } else {
            self.check_mounted(job, &file, expected)
        };
        std::fs::remove_file(&file)?;
        result
    }

    /// Saves the image as it was before recovery, along with its history.
    fn save<'a>(
        &self,
        name: &str,
        image: &Blocks,
        messages: impl Iterator<Item = &'a Message>,
    ) -> Result<()> {
        let Some(save) = &self.save else { return Ok(()) };
        std::fs::create_dir_all(save)?;
        let lines = messages.map(Message::to_line).collect::<Result<String>>()?;
        std::fs::write(save.join(format!("{name}.history")), lines)?;
        image.write_to(&save.join(format!("{name}.image"))).context("failed to save the image")
    }

    fn check_mounted(&self, job: usize, file: &Path, expected: &Expected) -> Result<Report> {
        let disk = LoopDevice::attach(file)?;
        let options = if self.fs == FileSystem::Xfs { "nouuid" } else { "defaults" };
        let mount_point = self.work_dir.join(format!("image-{job}-mounted"));
        let mounted = Mount::new(disk.path(), &mount_point, self.fs.name(), options)?;
        check_log(&mounted.path().join("log"), expected)
    }

    /// Replays the ext4 journal with `e2fsck` and extracts the files with `debugfs`.
    fn check_extracted(&self, job: usize, file: &Path, expected: &Expected) -> Result<Report> {
        let arguments = ["-y", "-E", "journal_only"].map(OsStr::new);
        // Exit status 1 means that errors were corrected.
        run_with("e2fsck", arguments.into_iter().chain([file.as_os_str()]), &[0, 1])?;
        let output_dir = self.work_dir.join(format!("image-{job}-files"));
        std::fs::create_dir_all(&output_dir)?;
        let request = format!("rdump / {}", output_dir.display());
        run("debugfs", [OsStr::new("-R"), OsStr::new(&request), file.as_os_str()])?;
        let report = check_log(&output_dir.join("log"), expected);
        std::fs::remove_dir_all(&output_dir)?;
        report
    }
}
