//! Starts a second writer where it cannot see the first one's locks. `ROUNDS` sets the number of takeovers in each test.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::{env, fs, io, thread};

use stratalog::storage::DiskStorage;
use stratalog::{CompactOptions, Error, Log, Result};
use testkit::mirror::Mirror;
use testkit::{TIMEOUT, assert_clean, payload, small_options, wait_until};

const DIRECTORY: &str = "STRATALOG_TEST_DIRECTORY";
const ROLE: &str = "STRATALOG_TEST_ROLE";

const OLDER_ROLES: [&str; 3] = ["idle", "busy", "purging"];
const NEWER: &str = "newer";
/// The number of records that each writer appends at least. They fill a few segments.
const RECORDS: u64 = 30;

#[derive(Clone, Copy)]
enum Side {
    Host,
    Fuse,
    /// A gVisor sandbox that expects the host to change its files, as it does for a volume.
    Sandbox,
    /// A gVisor sandbox that caches names and sizes without limit, as it does for its root.
    CachingSandbox,
}

fn record(n: u64) -> Vec<u8> {
    payload(n, 100 + (n as usize * 1_997) % 12_000)
}

/// Appends to the stream `role`, and prints the number of each acknowledged record.
fn write(log: &Log, role: &str) -> Result<()> {
    for n in 1.. {
        log.stream(role).append([record(n)])?;
        println!("\nack {n}");
        if matches!(role, "purging" | NEWER) && n % 3 == 0 {
            let garbage = log.stream("garbage");
            garbage.append([[7; 50_000]])?;
            garbage.purge(garbage.append([[7; 60_000]])?.first_seq_id)?;
        }
        match role {
            "purging" if n % 12 == 0 => _ = log.compact(&CompactOptions::new())?,
            "idle" if n == RECORDS => wait_for_wake(),
            NEWER if n == RECORDS => break,
            _ => {}
        }
    }
    log.close()
}

/// Waits for [`Writer::wake`].
fn wait_for_wake() {
    io::stdin().lines().next();
}

fn run_writer(directory: &Path, role: &str) {
    if role == NEWER {
        // Many programs list a directory before they open it, and their side may cache that listing.
        fs::read_dir(directory).unwrap().for_each(drop);
        println!("\nack 0");
        wait_for_wake();
    }
    match write(&small_options().open(directory).unwrap(), role) {
        Err(Error::TakenOver { .. }) if role != NEWER => {}
        result => result.unwrap(),
    }
}

/// A process that runs [`run_writer`].
struct Writer {
    child: Child,
    acknowledgements: Receiver<u64>,
    acknowledged: u64,
    _mirror: Option<Mirror>,
}

impl Writer {
    fn start(side: Side, root: &Path, role: &str) -> Writer {
        let program = env::current_exe().unwrap();
        let in_sandbox = |access| {
            let mut command = Command::new("runsc");
            command.arg("--root").arg(root.join("runsc")).args(["--file-access", access]);
            command.args(["--network=none", "--ignore-cgroups", "do", "-force-overlay=false"]).arg(&program);
            command
        };
        let mut command = match side {
            Side::Host | Side::Fuse => Command::new(&program),
            Side::Sandbox => in_sandbox("shared"),
            Side::CachingSandbox => in_sandbox("exclusive"),
        };
        let mirror = matches!(side, Side::Fuse).then(|| Mirror::of(root));
        command.args(["--exact", thread::current().name().unwrap(), "--ignored", "--nocapture"]);
        command.env(ROLE, role).env(DIRECTORY, mirror.as_ref().map_or(root, Mirror::path).join("log"));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut numbers = lines.filter_map(|line| line.strip_prefix("ack ")?.parse().ok());
        let (sender, acknowledgements) = mpsc::channel();
        thread::spawn(move || numbers.try_for_each(|n| sender.send(n)));
        Writer { child, acknowledgements, acknowledged: 0, _mirror: mirror }
    }

    fn wait_for(&mut self, records: u64) {
        while self.acknowledged < records {
            self.acknowledged = self.acknowledgements.recv_timeout(TIMEOUT).unwrap();
        }
    }

    fn wake(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Wakes an idle writer, waits for the process to end, and returns the number of acknowledged records.
    fn finish(mut self) -> u64 {
        self.wake();
        wait_until("the writer stops", || self.child.try_wait().unwrap().is_some());
        assert!(self.child.wait().unwrap().success());
        self.acknowledgements.iter().last().unwrap_or(self.acknowledged)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.child.kill();
    }
}

fn take_over(older_side: Side, newer_side: Side) {
    if let (Some(directory), Ok(role)) = (env::var_os(DIRECTORY), env::var(ROLE)) {
        return run_writer(directory.as_ref(), &role);
    }
    let rounds = env::var("ROUNDS").map_or(6, |rounds| rounds.parse().unwrap());
    for (round, role) in OLDER_ROLES.into_iter().cycle().take(rounds).enumerate() {
        println!("round {round}: {role}");
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("log");
        fs::create_dir(&directory).unwrap();
        let mut older = Writer::start(older_side, root.path(), role);
        older.wait_for(RECORDS);
        let mut newer = Writer::start(newer_side, root.path(), NEWER);
        newer.acknowledgements.recv_timeout(TIMEOUT).unwrap();
        if role != "idle" {
            older.wait_for(older.acknowledgements.try_iter().last().unwrap_or(RECORDS) + RECORDS);
        }
        newer.wake();
        newer.wait_for(fastrand::u64(1..=RECORDS));
        let acknowledged = [(role, older.finish()), (NEWER, newer.finish())];

        assert_clean(&DiskStorage::existing(&directory).unwrap());
        let log = Log::open(&directory).unwrap();
        for (name, count) in acknowledged {
            let stored: Vec<_> = log.stream(name).read(..).unwrap().map(Result::unwrap).collect();
            assert!(
                (count..=count + 1).contains(&(stored.len() as u64)),
                "{name}: {} of {count}",
                stored.len()
            );
            assert!((1..).zip(stored).all(|(n, stored)| stored.payload == record(n)), "{name}");
        }
    }
}

#[test]
#[ignore = "needs root and bindfs; run by .ci/run environments"]
fn host_takes_over_from_fuse() {
    take_over(Side::Fuse, Side::Host);
}

#[test]
#[ignore = "needs root and bindfs; run by .ci/run environments"]
fn fuse_takes_over_from_host() {
    take_over(Side::Host, Side::Fuse);
}

#[test]
#[ignore = "needs root and runsc; run by .ci/run environments"]
fn sandbox_takes_over_from_another() {
    take_over(Side::Sandbox, Side::Sandbox);
}

#[test]
#[ignore = "needs root and runsc; run by .ci/run environments"]
fn caching_sandbox_takes_over_from_another() {
    take_over(Side::CachingSandbox, Side::CachingSandbox);
}
