//! Tests that fork or spawn processes. They have a separate binary because a child briefly inherits its
//! parent's file locks, which would disturb other tests.
#![allow(clippy::unwrap_used)]

// The Linux tests use fork, resource limits or /proc.
#[cfg(target_os = "linux")]
mod forked_child;
#[cfg(target_os = "linux")]
mod idle_logs;
mod killed_writer;
#[cfg(target_os = "linux")]
mod memory_maps;
#[cfg(target_os = "linux")]
mod resource_limits;
#[cfg(target_os = "linux")]
mod takeovers;
#[cfg(target_os = "linux")]
mod telemetry;
mod tenant_deletion;
#[cfg(target_os = "linux")]
mod threads;

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use stratalog::Log;
use testkit::own_process::{in_own_process, rerun_with};

#[test]
#[cfg_attr(windows, ignore = "Windows has no fork")]
fn close_releases_lock_while_processes_are_spawned() {
    let dir = tempfile::tempdir().unwrap();
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        // Until it calls exec, a child shares this process's descriptors and could keep the lock alive.
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                Command::new("true").status().unwrap();
            }
        });
        let results: Vec<_> = (0..150).map(|_| Log::open(dir.path()).and_then(|log| log.close())).collect();
        done.store(true, Ordering::Relaxed);
        results.into_iter().for_each(|result| result.unwrap());
    });
}

testkit::limit_run_time!();
