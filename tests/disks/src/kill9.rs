//! Repeatedly kills `stratalog ingest`. Acknowledged records must survive, batches must be atomic, and
//! `--load-id` must continue without gaps or duplicates.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::derive_rng;
use crate::system::{find_cli, run};

const BATCH_SIZE: u64 = 5;
/// The size of the input, large enough that an ingest rarely finishes before it is killed.
const RECORDS: u64 = 40_000;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Kill9 {
    /// Number of times to start and kill an ingest
    #[arg(long, default_value_t = 100, value_parser = crate::positive::<u64>())]
    rounds: u64,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Maximum time before an ingest is killed, in milliseconds
    #[arg(long, default_value_t = 80, value_parser = crate::millis())]
    millis: u64,
    /// Path of the `stratalog` binary [default: next to this program]
    #[arg(long)]
    cli: Option<PathBuf>,
}

#[derive(Debug)]
struct Fixture {
    cli: PathBuf,
    input: PathBuf,
    log: PathBuf,
    acks: PathBuf,
}

pub(crate) fn run_rounds(options: &Kill9, base: &Path) -> Result<bool> {
    let started = Instant::now();
    let mut rng = derive_rng(options.seed, 9);
    let fixture = Fixture {
        cli: find_cli(options.cli.as_deref())?,
        input: base.join("input.jsonl"),
        log: base.join("log"),
        acks: base.join("acks"),
    };
    let lines: String = (0..RECORDS).map(line).collect();
    fs::write(&fixture.input, lines)?;
    let mut killed = 0u64;
    let mut finished = 0u64;
    let mut logs = 1u64;
    let mut max_records = 0u64;
    let mut failures = 0u64;
    // Recovered records are durable, so they must also survive the next kill.
    let mut min_records = 0;
    for round in 0..options.rounds {
        // On a slow machine, increase the delay until a batch has been written.
        let millis = if max_records == 0 { options.millis * (1 + round / 8) } else { options.millis };
        let delay = Duration::from_micros(rng.u64(..=millis * 1000));
        if fixture.ingest_and_kill(rng.u64(1..=4), delay)? {
            killed += 1;
        } else {
            finished += 1;
        }
        match fixture.recover_and_check(min_records) {
            Ok(count) => {
                (max_records, min_records) = (max_records.max(count), count);
                if count >= RECORDS || rng.u8(..40) == 0 {
                    fixture.complete().with_context(|| format!("round {round}"))?;
                    logs += 1;
                    min_records = 0;
                    fs::remove_dir_all(&fixture.log)?;
                }
            }
            Err(error) => {
                failures += 1;
                println!("  round {round}: {error:#}");
                min_records = 0;
                let _ = fs::remove_dir_all(&fixture.log);
            }
        }
        let _ = fs::remove_file(&fixture.acks);
    }
    println!(
        "kill9 seed {}: {} rounds, {killed} killed, {finished} finished, {logs} logs, \
         up to {max_records} records recovered; {failures} with losses; {:.0} s",
        options.seed,
        options.rounds,
        started.elapsed().as_secs_f64()
    );
    ensure!(
        failures > 0 || max_records > 0,
        "every ingest was killed before its first batch; increase --rounds or --millis"
    );
    Ok(failures == 0)
}

fn line(n: u64) -> String {
    let filler = "x".repeat((n * 7919 % 700) as usize);
    let vector = format!("[{}.5,{}.25,0.125,-1]", n % 97, n % 31);
    format!(
        "{{\"id\":\"record-{n}\",\"operation\":\"ADD\",\"embedding\":{vector},\"metadata\":{{\"filler\":\"{filler}\"}}}}\n"
    )
}

impl Fixture {
    /// Starts an ingest and kills it after `delay`. Returns `false` if it had already finished.
    fn ingest_and_kill(&self, producers: u64, delay: Duration) -> Result<bool> {
        let mut command = Command::new(&self.cli);
        command.arg("ingest").arg(&self.input).arg("--dir").arg(&self.log).arg("--acks").arg(&self.acks);
        command.args(["--batch", &BATCH_SIZE.to_string(), "--producers", &producers.to_string()]);
        command.args(["--load-id", "kill9"]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().context("failed to start the ingest")?;
        std::thread::sleep(delay);
        child.kill()?;
        let output = child.wait_with_output()?;
        if output.status.code().is_some_and(|code| code != 0) {
            bail!("the ingest failed with {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
        }
        Ok(!output.status.success())
    }

    /// Recovers the log, checks it against the input, and returns its record count.
    fn recover_and_check(&self, min_records: u64) -> Result<u64> {
        let acknowledged = self.acknowledged()?;
        let may_be_missing = acknowledged == 0 && min_records == 0;
        let files = fs::read_dir(&self.log).map_or(0, |files| files.count());
        if files == 0 || (may_be_missing && !self.has_segment()) {
            ensure!(may_be_missing, "records were acknowledged, but the log is missing");
            return Ok(0);
        }
        let log = self.log.display().to_string();
        let cli = self.cli.display().to_string();
        run(&cli, ["verify", "--dir", &log]).context("verify before recovery")?;
        run(&cli, ["recover", "--dir", &log]).context("recover")?;
        run(&cli, ["verify", "--dir", &log]).context("verify after recovery")?;
        let stdout = run(&cli, ["cat", "--dir", &log, "--fields", "seq_id,id"])?;
        let mut count = 0;
        for text in stdout.lines() {
            let id = format!("\"record-{count}\"");
            ensure!(text.contains(&id), "expected {id} as record {count}, found {text:.120}");
            count += 1;
        }
        ensure!(
            count >= min_records,
            "lost: {min_records} records were recovered earlier, but only {count} remain"
        );
        let has_acknowledged = acknowledged == 0 || stdout.contains(&format!("\"seq_id\":{acknowledged},"));
        ensure!(has_acknowledged, "lost: SeqId {acknowledged} was acknowledged, but is not in the log");
        ensure!(count % BATCH_SIZE == 0, "incomplete batch: the log has {count} records");
        Ok(count)
    }

    fn has_segment(&self) -> bool {
        let mut entries = fs::read_dir(&self.log).into_iter().flatten().flatten();
        entries.any(|entry| entry.path().extension().is_some_and(|extension| extension == "segment"))
    }

    /// Returns the highest SeqId in the acknowledgement file.
    fn acknowledged(&self) -> Result<u64> {
        let text = fs::read_to_string(&self.acks).unwrap_or_default();
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        lines
            .map(|line| line.parse::<u64>().with_context(|| format!("invalid acknowledgement {line:?}")))
            .try_fold(0, |max, seq| Ok(max.max(seq?)))
    }

    fn complete(&self) -> Result<()> {
        let cli = self.cli.display().to_string();
        let log = self.log.display().to_string();
        let input = self.input.display().to_string();
        run(&cli, ["ingest", &input, "--dir", &log, "--load-id", "kill9"])?;
        let count = self.recover_and_check(0)?;
        ensure!(count == RECORDS, "resumed: expected {RECORDS} records, found {count}");
        Ok(())
    }
}
