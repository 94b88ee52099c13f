//! Crashes a workload repeatedly, in every durability mode, and tracks which of its steps must survive.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use std::{env, thread};

use fastrand::Rng;
use stratalog::storage::{DiskStorage, SimulatedStorage, Storage, Survives};
use stratalog::{Durability, Log};
use testkit::wrapped::{Hooks, WrappedStorage};

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Recovers a database, compares it with its model, and performs the steps that follow. It panics if the
/// database is wrong, and returns the errors of the disk.
pub(crate) type Workload = fn(&mut Session<'_>) -> Result;

const MODES: [Durability; 3] =
    [Durability::Sync, Durability::Buffered(Some(Duration::from_millis(2))), Durability::Buffered(None)];

/// The life of a database between two crashes.
pub(crate) struct Session<'a> {
    pub(crate) log: Log,
    /// A directory for the database's own files.
    pub(crate) files: Arc<dyn Storage>,
    /// The number of steps that must have survived.
    pub(crate) floor: u64,
    /// The number of steps to perform.
    pub(crate) steps: u64,
    plan: Plan,
    report: &'a mut dyn FnMut(u64, bool),
}

impl Session<'_> {
    /// Returns the generator of a step's operation, which is the same in every session.
    pub(crate) fn rng(&self, step: u64) -> Rng {
        Rng::with_seed(self.plan.seed ^ step).fork()
    }

    /// Reports that the steps up to this one must survive a kill, and in the `Sync` mode a power cut.
    pub(crate) fn acknowledged(&mut self, step: u64) {
        (self.report)(step, self.plan.mode == 0);
    }

    /// Reports that the steps up to this one must survive a power cut.
    pub(crate) fn durable(&mut self, step: u64) {
        (self.report)(step, true);
    }
}

#[derive(Debug, Clone, Copy)]
struct Plan {
    seed: u64,
    /// An index into `MODES`.
    mode: usize,
    floor: u64,
    steps: u64,
}

impl Plan {
    fn run(
        self,
        workload: Workload,
        disks: [Arc<dyn Storage>; 2],
        report: &mut dyn FnMut(u64, bool),
    ) -> Result {
        let [log, files] = disks;
        let log = testkit::small_options().durability(MODES[self.mode]).open_storage(log)?;
        workload(&mut Session { log, files, floor: self.floor, steps: self.steps, plan: self, report })
    }
}

pub(crate) fn rounds() -> usize {
    env::var("ROUNDS").map_or(1, |rounds| rounds.parse().unwrap())
}

pub(crate) fn seeded_rng() -> Rng {
    let seed = env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    Rng::with_seed(seed)
}

/// Fails every call after a number of them, so that the disks that share it stop at the same moment.
struct Fuse(Arc<AtomicI64>);

impl Hooks for Fuse {
    fn before(&self, _operation: &str, _file: &str) -> io::Result<()> {
        if self.0.fetch_sub(1, Ordering::SeqCst) > 0 { Ok(()) } else { Err(io::Error::other("no power")) }
    }
}

/// Cuts the power of simulated disks at random calls, including those of recovery. Some of the crashes are
/// kills instead, which leave unsynced data for a later power cut to lose.
pub(crate) fn power_cuts(workload: Workload) {
    let mut rng = seeded_rng();
    for mode in (0..MODES.len()).cycle().take(12 * rounds()) {
        let mut plan = Plan { seed: rng.u64(..), mode, floor: 0, steps: 500 };
        let mut disks = [(); 2].map(|()| SimulatedStorage::new(rng.u64(..)));
        let mut durable = 0;
        for _ in 0..20 {
            let calls = Arc::new(AtomicI64::new(rng.i64(..).rem_euclid(150)));
            println!("{plan:?}, crash after {calls:?} calls");
            let fused = |disk| Arc::new(WrappedStorage::new(Arc::new(disk), Fuse(Arc::clone(&calls)))) as _;
            let mut acknowledged = plan.floor;
            let result = plan.run(workload, disks.clone().map(fused), &mut |step, is_durable| {
                acknowledged = acknowledged.max(step);
                durable = durable.max(if is_durable { step } else { 0 });
            });
            if calls.swap(0, Ordering::SeqCst) >= 0 {
                result.unwrap();
            }
            let is_kill = rng.u8(..4) == 0;
            plan.floor = if is_kill { acknowledged } else { durable };
            disks = disks.map(|disk| {
                let survives = [Survives::Nothing, Survives::Everything, Survives::Chance(rng.u8(..))];
                if is_kill {
                    disk.after_kill()
                } else {
                    disk.after_power_cut(survives[rng.usize(..3)], rng.u64(..))
                }
            });
        }
        Plan { steps: 10, ..plan }
            .run(workload, disks.map(|disk| Arc::new(disk) as _), &mut |_, _| {})
            .unwrap();
    }
}

/// Returns a command that runs the test `name` again, with `argument` in the variable `CHILD`.
pub(crate) fn child(name: &str, argument: &serde_json::Value) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", name, "--nocapture"]).env("CHILD", argument.to_string());
    command
}

/// Runs the workload on real files in child processes, and kills them. `name` is that of the calling test.
pub(crate) fn kills(name: &str, workload: Workload) {
    let disks = |path: &Path| {
        ["log", "files"].map(|name| Arc::new(DiskStorage::create(path.join(name)).unwrap()) as _)
    };
    if let Ok(argument) = env::var("CHILD") {
        let (path, seed, mode, floor): (String, _, _, _) = serde_json::from_str(&argument).unwrap();
        let mut report = |step, _| io::stdout().write_all(format!("\nstep {step}\n").as_bytes()).unwrap();
        Plan { seed, mode, floor, steps: 1_000 }.run(workload, disks(path.as_ref()), &mut report).unwrap();
        return;
    }
    let mut rng = seeded_rng();
    for mode in (0..MODES.len()).cycle().take(3 * rounds()) {
        let directory = tempfile::tempdir().unwrap();
        let mut plan = Plan { seed: rng.u64(..), mode, floor: 0, steps: 10 };
        for _ in 0..8 {
            println!("{plan:?}");
            let argument = serde_json::json!([directory.path(), plan.seed, mode, plan.floor]);
            let mut child = child(name, &argument).stdout(Stdio::piped()).spawn().unwrap();
            let lines = BufReader::new(child.stdout.take().unwrap()).lines();
            let mut steps = lines.filter_map(|line| line.unwrap().strip_prefix("step ")?.parse::<u64>().ok());
            let before = steps.by_ref().take(rng.usize(1..30)).max().expect("the child made no progress");
            thread::sleep(Duration::from_micros(rng.u64(..3_000)));
            child.kill().unwrap();
            plan.floor = steps.fold(before.max(plan.floor), u64::max);
            let status = child.wait().unwrap();
            assert!(status.signal() == Some(9) || status.success(), "the child failed: {status}");
        }
        plan.run(workload, disks(directory.path()), &mut |_, _| {}).unwrap();
    }
}
