//! Temporary logs and other helpers shared by the benchmarks.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use std::{env, fs};

use criterion::Bencher;
use stratalog::{Batch, Durability, Log, Maintenance, Options};
use stratalog_bench::Machine;
pub(crate) use stratalog_bench::log::stream;
use tempfile::TempDir;

/// A small record, and roughly the sizes of records with 384 and 1,536 dimensions.
pub(crate) const RECORD_SIZES: [usize; 3] = [256, 2048, 6656];
pub(crate) const DURABILITIES: [(&str, Durability); 2] =
    [("sync", Durability::Sync), ("buffered", Durability::Buffered(None))];

fn is_smoke_test() -> bool {
    let has_flag = |flag| env::args().any(|arg| arg == flag);
    has_flag("--test") || !has_flag("--bench")
}

/// Returns `size`, or `smoke_test_size` if the benchmarks are only being tested.
pub(crate) fn scaled(size: u64, smoke_test_size: u64) -> u64 {
    if is_smoke_test() { smoke_test_size } else { size }
}

/// Returns the log sizes to measure in MiB: 64, 256 and so on, up to `STRATALOG_BENCH_GIB`.
pub(crate) fn log_sizes() -> impl Iterator<Item = u64> {
    let max = env::var("STRATALOG_BENCH_GIB")
        .map_or(64, |gib| gib.parse::<u64>().expect("STRATALOG_BENCH_GIB must be an integer") << 10);
    std::iter::successors(Some(64), move |mib| Some(mib * 4).filter(|mib| *mib <= max))
}

pub(crate) fn temp_dir() -> TempDir {
    static ROOT: LazyLock<PathBuf> = LazyLock::new(|| {
        let root =
            env::var_os("STRATALOG_BENCH_DIR").map_or(env!("CARGO_TARGET_TMPDIR").into(), PathBuf::from);
        fs::create_dir_all(&root).expect("failed to create the benchmark directory");
        let machine = Machine::detect(&root);
        eprintln!("\n{machine}");
        assert!(
            !machine.in_memory || is_smoke_test() || env::var_os("STRATALOG_BENCH_IN_MEMORY").is_some(),
            "the directory is in memory; set STRATALOG_BENCH_DIR or STRATALOG_BENCH_IN_MEMORY"
        );
        root
    });
    tempfile::tempdir_in(&*ROOT).unwrap()
}

pub(crate) fn buffered() -> Options {
    Options::new().durability(Durability::Buffered(None))
}

/// Returns the options of a buffered log that does nothing in the background. Its threads would otherwise merge and compact
/// segments about a second after a write, and so compete with a benchmark or do its work for it.
pub(crate) fn quiet() -> Options {
    buffered().maintenance(Maintenance::Caller)
}

pub(crate) fn batch(records: u64, record_bytes: usize) -> Batch {
    let mut record = vec![0; record_bytes];
    fastrand::Rng::with_seed(1).fill(&mut record);
    let mut batch = Batch::new();
    (0..records).for_each(|_| batch.push(&record));
    batch
}

/// Returns the duration of `operation`, excluding the time to drop its result.
pub(crate) fn time<T>(operation: impl FnOnce() -> T) -> Duration {
    let start = Instant::now();
    let _result = operation();
    start.elapsed()
}

/// Benchmarks a routine that times part of each iteration itself.
pub(crate) fn iter_timed(b: &mut Bencher<'_>, mut routine: impl FnMut() -> Duration) {
    b.iter_custom(|iterations| (0..iterations).map(|_| routine()).sum());
}

/// A log in a temporary directory.
pub(crate) struct TempLog {
    log: Log,
    pub(crate) dir: TempDir,
}

impl TempLog {
    pub(crate) fn new(options: &Options) -> Self {
        let dir = temp_dir();
        Self { log: options.open(dir.path()).unwrap(), dir }
    }

    /// Creates a log that has outgrown its small initial segments.
    pub(crate) fn warm(options: &Options) -> Self {
        let log = Self::new(options);
        log.fill(&batch(1, 256 << 10), scaled(96, 0), 1);
        log.sync().unwrap();
        log
    }

    /// Creates a [`quiet`], checkpointed log of about `mib` MiB, with at least one batch in each stream.
    pub(crate) fn with_size(mib: u64, batch: &Batch, streams: u64) -> Self {
        let log = Self::new(&quiet());
        log.fill(batch, (scaled(mib << 20, 0) / batch.frame_bytes() as u64).max(streams), streams);
        log.settle();
        log
    }

    /// Does the work that a [`quiet`] log has left undone, and writes a checkpoint.
    pub(crate) fn settle(&self) {
        self.run_maintenance().unwrap();
        self.checkpoint().unwrap();
    }

    /// Appends `batch` `count` times, cycling through `streams` streams.
    pub(crate) fn fill(&self, batch: &Batch, count: u64, streams: u64) {
        for index in 0..count {
            self.stream(stream(index % streams)).append(batch).unwrap();
        }
    }

    pub(crate) fn reopen(self, options: &Options) -> Self {
        self.close().unwrap();
        Self { log: options.open(self.dir.path()).unwrap(), dir: self.dir }
    }
}

impl Deref for TempLog {
    type Target = Log;

    fn deref(&self) -> &Log {
        &self.log
    }
}
