//! The resource usage of an engine's server process, from Linux's `/proc`.

use std::fs;

use crate::Metric;

/// The unit of the CPU times in `/proc`, which is fixed on all common architectures.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Debug, Clone, Copy)]
pub(crate) struct ServerUsage {
    cpu_seconds: f64,
    /// Resident memory without mapped files, which belong to the page cache.
    memory_kib: f64,
}

impl ServerUsage {
    /// Returns `None` if `/proc` is unavailable. See `proc_pid_stat(5)` and `proc_pid_status(5)`.
    pub(crate) fn read(pid: u32) -> Option<Self> {
        let [stat, status] = ["stat", "status"].map(|name| fs::read_to_string(format!("/proc/{pid}/{name}")));
        let stat = stat.ok()?;
        let status = status.ok()?;
        let user_and_system = stat.rsplit_once(") ")?.1.split(' ').skip(11).take(2);
        let ticks: f64 = user_and_system.map(|ticks| ticks.parse::<f64>().ok()).sum::<Option<_>>()?;
        let memory_kib = status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()?;
        Some(Self { cpu_seconds: ticks / TICKS_PER_SECOND, memory_kib })
    }

    /// Returns the server's metrics for `records` that were handled since `before`.
    pub(crate) fn metrics(self, before: Self, records: usize) -> [(Metric, f64); 2] {
        let cpu_micros = (self.cpu_seconds - before.cpu_seconds) * 1e6 / records as f64;
        [(Metric::ServerCpuMicros, cpu_micros), (Metric::ServerMemoryMib, self.memory_kib / 1024.0)]
    }
}
