//! The quantities that a measurement can have.

use serde::{Deserialize, Serialize};

/// A measured quantity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Metric {
    /// Records per second, or opens per second for the open and recovery workloads.
    Rate,
    /// Median latency.
    P50Micros,
    /// 90th percentile latency.
    P90Micros,
    /// 99th percentile latency.
    P99Micros,
    /// 99.9th percentile latency.
    P999Micros,
    /// Highest sampled latency.
    MaxMicros,
    /// Median delay from the start of a submit until the consumer of a queue has the whole batch.
    DeliveryP50Micros,
    /// 99th percentile of the same delay.
    DeliveryP99Micros,
    /// Percentage of the submitted records that the consumer of a queue had received when the producers stopped.
    ConsumedPercent,
    /// CPU time per record in the benchmark's process, for an engine that has a server.
    ClientCpuMicros,
    /// CPU time per record in the server.
    ServerCpuMicros,
    /// The server's resident memory after the measurement, excluding mapped files.
    ServerMemoryMib,
    /// The longest append beside a checkpoint.
    StallMicros,
    /// The anonymous resident memory of the benchmark's process.
    MemoryMib,
    /// The number of the log's threads.
    Threads,
    /// The duration of the workload.
    Seconds,
    /// A cost, whose unit is in the name of the workload.
    Amount,
}

impl Metric {
    /// The latency metrics with their labels and quantiles.
    pub(crate) const LATENCIES: [(Self, &str, f64); 5] = [
        (Self::P50Micros, "p50", 0.5),
        (Self::P90Micros, "p90", 0.9),
        (Self::P99Micros, "p99", 0.99),
        (Self::P999Micros, "p99.9", 0.999),
        (Self::MaxMicros, "max", 1.0),
    ];

    /// The metrics that only queues or servers have, with their labels.
    pub(crate) const OPTIONAL: [(Self, &str); 6] = [
        (Self::ConsumedPercent, "consumed %"),
        (Self::DeliveryP50Micros, "delivery p50"),
        (Self::DeliveryP99Micros, "delivery p99"),
        (Self::ClientCpuMicros, "client CPU µs/record"),
        (Self::ServerCpuMicros, "server CPU µs/record"),
        (Self::ServerMemoryMib, "server MiB"),
    ];
}
