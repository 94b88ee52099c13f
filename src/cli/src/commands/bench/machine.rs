//! The machine and the disk of a run.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::Serialize;

use crate::formatting::utc;

/// tmpfs and ramfs, by the type that `statfs` returns.
const MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58F6];

#[derive(Debug, Serialize)]
pub(super) struct Machine {
    pub(super) measured_at: String,
    pub(super) directory: String,
    pub(super) file_system: String,
    pub(super) device: Option<String>,
    /// The file system is in memory, so nothing reaches a disk.
    pub(super) memory: bool,
    pub(super) kernel: Option<String>,
    pub(super) processor: Option<String>,
    pub(super) cores: usize,
    /// The average number of runnable threads in the minute before the run.
    #[serde(rename = "load_average")]
    pub(super) load: Option<f64>,
}

impl Machine {
    pub(super) fn of(dir: &Path) -> Machine {
        let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
        let kind = rustix::fs::statfs(&dir).map_or(0, |facts| facts.f_type as u32);
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let mount = mount(&dir, &mounts);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let line = |path| fs::read_to_string(path).ok().map(|text: String| text.trim().to_owned());
        Machine {
            measured_at: utc(i64::try_from(now.as_secs()).unwrap_or(0) * 1_000_000).replace(".000000", ""),
            directory: dir.display().to_string(),
            file_system: mount.as_ref().map_or_else(|| format!("{kind:#x}"), |(kind, _)| kind.clone()),
            device: mount.map(|(_, device)| device),
            memory: MEMORY.contains(&kind),
            kernel: line("/proc/sys/kernel/osrelease").map(|release| format!("Linux {release}")),
            processor: fs::read_to_string("/proc/cpuinfo").ok().and_then(|text| processor(&text)),
            load: line("/proc/loadavg").and_then(|text| text.split(' ').next()?.parse().ok()),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
        }
    }

    /// The directory and its disk, in one line.
    pub(super) fn place(&self) -> String {
        let device = self.device.as_ref().map_or(String::new(), |device| format!(" on {device}"));
        format!("{} ({}{device})", self.directory, self.file_system)
    }

    /// Processor and kernel, in one line.
    pub(super) fn hardware(&self) -> String {
        let cores = if self.cores == 1 { "1 core".to_owned() } else { format!("{} cores", self.cores) };
        [Some(cores), self.processor.clone(), self.kernel.clone()]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join(", ")
    }
}

fn processor(cpuinfo: &str) -> Option<String> {
    let line = cpuinfo.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

/// The mount that holds `dir`, as file system and device, from the text of `mountinfo`.
fn mount(dir: &Path, mounts: &str) -> Option<(String, String)> {
    // The mount point is the fifth word. File system and device are the first two after a lone dash.
    let parsed = mounts.lines().filter_map(|line| {
        let point = PathBuf::from(unescaped(line.split(' ').nth(4)?));
        let mut after = line.split_once(" - ")?.1.split(' ');
        Some((point, (after.next()?.to_owned(), unescaped(after.next()?))))
    });
    // Of several mounts at the same point, the last one is visible.
    let holding = parsed.filter(|(point, _)| dir.starts_with(point));
    holding.max_by_key(|(point, _)| point.components().count()).map(|(_, mount)| mount)
}

/// Blanks and backslashes are written in octal.
fn unescaped(word: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(word.to_owned(), |word, (escape, meant)| word.replace(escape, meant))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_holds_a_directory() {
        let mounts = "\
            22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
            23 22 0:5 / /data rw - tmpfs tmpfs rw\n\
            24 22 8:2 / /data rw master:1 shared:7 - xfs /dev/sdb rw\n\
            25 22 8:3 / /my\\040disk rw - btrfs /dev/sdc rw\n\
            no mount\n";
        let device = |dir| mount(Path::new(dir), mounts).map(|(_, device)| device);
        assert_eq!(device("/home").as_deref(), Some("/dev/sda1"));
        assert_eq!(device("/data/logs").as_deref(), Some("/dev/sdb"));
        assert_eq!(device("/data2").as_deref(), Some("/dev/sda1"));
        assert_eq!(device("/my disk/a").as_deref(), Some("/dev/sdc"));
        assert_eq!(mount(Path::new("/"), ""), None);
    }
}
