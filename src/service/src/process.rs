//! Process-wide settings that the daemon's limits depend on.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Applies the settings. Must be called before any thread is started.
pub(crate) fn configure() {
    // The soft limit on open files is often 1,024. The server warns if it is still too low.
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    // Otherwise, the process is killed when its output reaches the limit on file sizes.
    // SAFETY: No handler is installed.
    #[allow(unsafe_code)]
    unsafe {
        libc::signal(libc::SIGXFSZ, libc::SIG_IGN);
    }
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    limit_retained_memory();
}

/// By default, glibc has eight arenas per core and lets each keep 64 MiB of freed memory, which can add up to
/// several times the memory budget. See mallopt(3).
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code)]
fn limit_retained_memory() {
    for (variable, parameter, value) in [
        ("MALLOC_ARENA_MAX", libc::M_ARENA_MAX, 4),
        ("MALLOC_MMAP_THRESHOLD_", libc::M_MMAP_THRESHOLD, 4 << 20),
        ("MALLOC_TRIM_THRESHOLD_", libc::M_TRIM_THRESHOLD, 8 << 20),
    ] {
        if std::env::var_os(variable).is_none() {
            // SAFETY: `mallopt` takes no pointers, and no other thread is using the allocator.
            unsafe { libc::mallopt(parameter, value) };
        }
    }
}
