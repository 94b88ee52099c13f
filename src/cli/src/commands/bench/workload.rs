//! The workloads that are measured.

/// Records in a batch.
pub(super) const BATCH: u64 = 100;
/// Unacknowledged appends of one thread.
pub(super) const IN_FLIGHT: u64 = 256;
/// Bytes of the floor's file, and the most that one pass writes.
pub(super) const PASS_BYTES: u64 = 64 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Workload {
    /// One thread appends one record at a time, each synced.
    Durable,
    /// This many threads of that kind.
    Producers(u32),
    DurableBatches,
    /// One thread that does not wait for one append before the next.
    InFlight,
    /// One thread appends one record at a time, written but not synced.
    Unsynced,
    UnsyncedBatches,
    SequentialRead,
    PointRead,
    Open,
}

/// What the floor of a workload does, which decides what can limit it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Kind {
    #[default]
    Durable,
    Unsynced,
    Read,
    Open,
}

impl Workload {
    pub(super) fn all(producers: &[u32]) -> Vec<Workload> {
        use Workload::*;
        let one = [Durable].into_iter();
        let producers = producers.iter().map(|producers| Producers(*producers));
        let rest = [DurableBatches, InFlight, Unsynced, UnsyncedBatches, SequentialRead, PointRead, Open];
        one.chain(producers).chain(rest).collect()
    }

    pub(super) fn kind(self) -> Kind {
        match self {
            Workload::Durable | Workload::Producers(_) => Kind::Durable,
            Workload::DurableBatches | Workload::InFlight => Kind::Durable,
            Workload::Unsynced | Workload::UnsyncedBatches => Kind::Unsynced,
            Workload::SequentialRead | Workload::PointRead => Kind::Read,
            Workload::Open => Kind::Open,
        }
    }

    /// Its name in JSON.
    pub(super) fn key(self) -> String {
        match self {
            Workload::Durable => "durable_1_producer".into(),
            Workload::Producers(producers) => format!("durable_{producers}_producers"),
            Workload::DurableBatches => "durable_batches".into(),
            Workload::InFlight => "durable_in_flight".into(),
            Workload::Unsynced => "unsynced".into(),
            Workload::UnsyncedBatches => "unsynced_batches".into(),
            Workload::SequentialRead => "sequential_read".into(),
            Workload::PointRead => "point_read".into(),
            Workload::Open => "open".into(),
        }
    }

    pub(super) fn title(self) -> String {
        match self {
            Workload::Durable => "durable, 1 producer".into(),
            Workload::Producers(producers) => format!("durable, {producers} producers"),
            Workload::DurableBatches => format!("durable, batches of {BATCH}"),
            Workload::InFlight => format!("durable, {IN_FLIGHT} in flight"),
            Workload::Unsynced => "unsynced".into(),
            Workload::UnsyncedBatches => format!("unsynced, batches of {BATCH}"),
            Workload::SequentialRead => "full read".into(),
            Workload::PointRead => "point read".into(),
            Workload::Open => "open".into(),
        }
    }

    /// What the floor does; `None` if nothing is comparable.
    pub(super) fn floor(self) -> Option<String> {
        let zeros = "one write into a file of zeros, an fdatasync";
        Some(match self {
            Workload::Durable => "a write into a file of zeros, an fdatasync".into(),
            Workload::Producers(_) => format!("the waiting records of all producers in {zeros}"),
            Workload::DurableBatches => format!("{BATCH} records in {zeros}"),
            Workload::InFlight => format!("{IN_FLIGHT} records in {zeros}"),
            Workload::Unsynced => "CRC and a copy into the map of a file of zeros".into(),
            Workload::UnsyncedBatches => {
                format!("CRC of {BATCH} records, gathered, in one write into a file of zeros")
            }
            Workload::SequentialRead => "CRC over the same mapped bytes, in order".into(),
            Workload::PointRead => "CRC over one of the same mapped records, found in a table".into(),
            Workload::Open => return None,
        })
    }

    /// What the log does.
    pub(super) fn log(self) -> String {
        let one = "Log::append of one record, Durability::";
        let many = format!("Log::append of {BATCH} records, Durability::");
        match self {
            Workload::Durable | Workload::Producers(_) => format!("{one}Sync"),
            Workload::DurableBatches => format!("{many}Sync"),
            Workload::InFlight => {
                format!("Log::submit with {IN_FLIGHT} appends in flight, Durability::Sync")
            }
            Workload::Unsynced => format!("{one}Buffered"),
            Workload::UnsyncedBatches => format!("{many}Buffered"),
            Workload::SequentialRead => "Log::reader, every checksum verified".into(),
            Workload::PointRead => "Log::record of a random SeqId, verified".into(),
            Workload::Open => "Log::open after a clean close".into(),
        }
    }

    /// One step in this many is timed on its own, because a read of the clock is not free. `None`: no
    /// single step is timed.
    pub(super) fn timed_of(self) -> Option<u64> {
        match self {
            Workload::Unsynced | Workload::PointRead => Some(16),
            Workload::SequentialRead => None,
            _ => Some(1),
        }
    }
}
