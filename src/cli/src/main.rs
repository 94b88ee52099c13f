//! The `stratalog` binary.

fn main() -> std::process::ExitCode {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    limit_arenas();
    stratalog_cli::run()
}

/// Limits glibc to two allocator arenas, unless the environment sets a limit.
///
/// Each thread may otherwise get its own, which reserves 64 MiB of address space. Whether a command fits in
/// `RLIMIT_AS` would then depend on how many background threads happen to start.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code)]
fn limit_arenas() {
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        // SAFETY: `mallopt` has no preconditions, and no other thread is running yet.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 2) };
    }
}
