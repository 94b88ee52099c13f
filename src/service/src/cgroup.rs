//! Compares the memory that the daemon may need with the limit of its container or systemd unit.
//!
//! The files are described in cgroups(7), and in the kernel's `Documentation/admin-guide/cgroup-v2.rst`.

use std::fs;
use std::path::Path;

use tracing::warn;

const MIB: u64 = 1 << 20;
/// What the process needs under load, however small its budget for requests is.
const MIN_PROCESS_BYTES: u64 = 512 * MIB;

/// Warns if the kernel may kill the process before it has used up `max_memory_bytes`.
pub(crate) fn check_memory_limit(max_memory_bytes: u64) {
    let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = memory_limit(&memberships, Path::new("/sys/fs/cgroup"));
    if let Some(warning) = limit.and_then(|limit| describe_shortage(limit, max_memory_bytes)) {
        warn!("{warning}");
    }
}

fn describe_shortage(limit: u64, max_memory_bytes: u64) -> Option<String> {
    let needed = max_memory_bytes.saturating_mul(2).max(MIN_PROCESS_BYTES);
    if limit >= needed {
        return None;
    }
    let alternative = if limit >= MIN_PROCESS_BYTES {
        format!("or lower limits.max_memory_bytes to {}", limit / 2)
    } else if needed > MIN_PROCESS_BYTES {
        let (mib, setting) = (MIN_PROCESS_BYTES / MIB, MIN_PROCESS_BYTES / 2);
        format!("or allow {mib} MiB and lower limits.max_memory_bytes to {setting}")
    } else {
        "because lowering limits.max_memory_bytes further is not enough".to_owned()
    };
    Some(format!(
        "the service may be killed under load, because its cgroup allows {} MiB of memory and its configuration needs \
         {} MiB; allow that much, {alternative}",
        limit / MIB,
        needed.div_ceil(MIB)
    ))
}

/// Returns the lowest limit of the cgroups in `memberships` and of their ancestors, which are mounted below `root`.
///
/// A container may have its own cgroup mounted in place of the root, so the directories in between need not exist.
fn memory_limit(memberships: &str, root: &Path) -> Option<u64> {
    let limits = memberships.lines().filter_map(|line| {
        let (controllers, cgroup) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        let read = |cgroup| fs::read_to_string(mount.join(cgroup).join(file)).ok()?.trim().parse().ok();
        Path::new(cgroup).ancestors().filter_map(read).min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_the_ancestors_applies() {
        let limit = |memberships, files: &[(&str, &str)]| {
            let root = tempfile::tempdir().unwrap();
            for (name, content) in files {
                let path = root.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, format!("{content}\n")).unwrap();
            }
            memory_limit(memberships, root.path())
        };
        assert_eq!(limit("0::/", &[("memory.max", "7")]), Some(7));
        assert_eq!(limit("0::/", &[("memory.max", "max")]), None);
        let pod = [("pod/memory.max", "7"), ("pod/a:b/memory.max", "9"), ("other/memory.max", "1")];
        assert_eq!(limit("0::/pod/a:b", &pod), Some(7));
        assert_eq!(
            limit("5:cpu:/\n4:memory:/docker/1\n0::/", &[("memory/memory.limit_in_bytes", "7")]),
            Some(7)
        );
        assert_eq!(limit("", &[]), None);
    }

    #[test]
    fn warning_gives_a_setting_that_fits() {
        let warning = |limit, setting| describe_shortage(limit * MIB, setting * MIB);
        assert_eq!((warning(2_048, 1_024), warning(512, 256)), (None, None));
        assert!(warning(1_024, 1_024).unwrap().ends_with("or lower limits.max_memory_bytes to 536870912"));
        assert!(
            warning(128, 1_024).unwrap().ends_with("512 MiB and lower limits.max_memory_bytes to 268435456")
        );
        assert!(warning(128, 16).unwrap().ends_with("is not enough"));
    }
}
