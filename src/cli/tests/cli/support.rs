//! Helpers for running the CLI and generating input.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use stratalog::ingest::{Ingest, IngestOptions, parse_line};
pub(crate) use testkit::{files, wait_until};

pub(crate) const SAMPLE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/debian-packages-minilm-1000.jsonl.gz");

/// The exit code and output of a finished command.
#[derive(Debug)]
pub(crate) struct CliOutput {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl CliOutput {
    /// Asserts success and returns standard output.
    #[track_caller]
    pub(crate) fn success(self) -> Vec<u8> {
        assert_eq!(self.code, Some(0), "{}", self.stderr);
        self.stdout
    }

    /// Asserts success and returns standard output as text.
    #[track_caller]
    pub(crate) fn text(self) -> String {
        String::from_utf8(self.success()).unwrap()
    }

    /// Asserts success and parses standard output as one JSON value.
    #[track_caller]
    pub(crate) fn json(self) -> serde_json::Value {
        serde_json::from_slice(&self.success()).unwrap()
    }

    /// Asserts a failure with this exit code and an error that contains `message`.
    #[track_caller]
    pub(crate) fn fails_with(self, code: i32, message: &str) {
        let stderr = self.failure(code);
        assert!(stderr.contains(message), "{stderr}");
    }

    /// Asserts a failure with this exit code, an error message and a hint. Returns standard error.
    #[track_caller]
    pub(crate) fn failure(self, code: i32) -> String {
        assert_eq!(self.code, Some(code), "{}", self.stderr);
        if let Some(object) = self.stderr.lines().last().filter(|line| line.starts_with('{')) {
            let object: serde_json::Value = serde_json::from_str(object).unwrap();
            assert!(object["error"].is_string() && object["help"].is_string(), "{object}");
            assert_eq!(object["exit_code"], code, "{object}");
            return self.stderr;
        }
        assert!(self.stderr.starts_with("error: ") || self.stderr.contains("\nerror: "), "{}", self.stderr);
        assert!(self.stderr.contains("\nhelp: "), "missing hint: {}", self.stderr);
        self.stderr
    }
}

impl From<Output> for CliOutput {
    fn from(output: Output) -> Self {
        CliOutput {
            code: output.status.code(),
            stdout: output.stdout,
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

pub(crate) fn stratalog() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stratalog"));
    command.env_remove("STRATALOG_TOKEN");
    command
}

/// Runs the CLI with whitespace-separated arguments.
pub(crate) fn run(line: &str) -> CliOutput {
    run_with(line, b"")
}

/// Runs the CLI with `input` on standard input.
pub(crate) fn run_with(line: &str, input: &[u8]) -> CliOutput {
    let mut child = start(line);
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_vec();
    // A command that fails early does not read to the end.
    let feeder = std::thread::spawn(move || drop(stdin.write_all(&input)));
    let output = child.wait_with_output().unwrap();
    feeder.join().unwrap();
    output.into()
}

/// Starts the CLI with all standard streams piped.
pub(crate) fn start(line: &str) -> Child {
    let mut command = stratalog();
    command.args(line.split_ascii_whitespace());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// A temporary directory for one test.
pub(crate) struct TestDir(tempfile::TempDir);

impl TestDir {
    pub(crate) fn new() -> TestDir {
        TestDir(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes a file and returns its path.
    pub(crate) fn file(&self, name: &str, content: &[u8]) -> String {
        std::fs::write(self.path(name), content).unwrap();
        self.arg(name)
    }

    /// Returns a path as a command-line argument.
    pub(crate) fn arg(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }
}

/// Returns the decompressed sample records.
pub(crate) fn sample() -> Vec<u8> {
    let mut text = Vec::new();
    let file = std::fs::File::open(SAMPLE).unwrap();
    flate2::read::GzDecoder::new(file).read_to_end(&mut text).unwrap();
    text
}

/// Returns records that take about as much log space as the sample's, but are much faster to parse.
pub(crate) fn bulk_records(count: u32) -> Vec<u8> {
    let document = "x".repeat(2_000);
    let record = |n| format!("{{\"id\":\"r{n}\",\"operation\":\"ADD\",\"document\":\"{document}\"}}\n");
    (0..count).map(record).collect::<String>().into_bytes()
}

/// Returns one small record for each number in `range`.
pub(crate) fn numbered(range: std::ops::Range<u32>) -> Vec<u8> {
    range.flat_map(|n| line(n, None).into_bytes()).collect()
}

/// Returns the JSON line for a small record with ID `r{n}`.
pub(crate) fn line(n: u32, collection: Option<&str>) -> String {
    let collection = collection.map(|name| format!("\"collection\":\"{name}\",")).unwrap_or_default();
    format!(r#"{{{collection}"id":"r{n}","operation":"ADD","embedding":[{n}.5,-1],"metadata":{{"n":{n}}}}}"#)
        + "\n"
}

/// Removes SeqIds and timestamps from `cat` output so that different logs can be compared.
pub(crate) fn strip_timestamps(stdout: &[u8]) -> Vec<u8> {
    let parts = str::from_utf8(stdout).unwrap().split_inclusive('\n').flat_map(|line| {
        let (head, tail) = line.split_once("\"unix_micros\":").unwrap();
        let (before, after) = head.split_once("\"seq_id\":").unwrap();
        [before, after.split_once(',').unwrap().1, tail.split_once(',').unwrap().1]
    });
    parts.collect::<String>().into_bytes()
}

pub(crate) fn json_lines(stdout: &[u8]) -> Vec<serde_json::Value> {
    str::from_utf8(stdout).unwrap().lines().map(|line| line.parse().unwrap()).collect()
}

pub(crate) fn line_count(stdout: &[u8]) -> usize {
    String::from_utf8_lossy(stdout).matches('\n').count()
}

/// Returns the load ID that `ingest` has printed.
#[track_caller]
pub(crate) fn load_id(stderr: &str) -> &str {
    stderr.lines().find_map(|line| line.strip_prefix("note: load ID ")).unwrap()
}

/// Returns the record IDs in `cat` output.
pub(crate) fn ids(stdout: &[u8]) -> Vec<String> {
    json_lines(stdout).iter().map(|line| line["id"].as_str().unwrap().to_owned()).collect()
}

/// Returns the IDs of all records in a log.
pub(crate) fn log_ids(dir: &str) -> Vec<String> {
    ids(&run(&format!("cat {dir}")).success())
}

pub(crate) fn numbered_ids(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(|n| format!("r{n}")).collect()
}

/// A generous timeout that only a hung test should reach.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Creates a log whose SeqIds start at 1, so that a test can spell them out.
pub(crate) fn log_from_one(dir: &str) -> Ingest {
    let options = stratalog::Options::new().durability(stratalog::Durability::Buffered(None));
    IngestOptions::new().log(options).open_storage(testkit::clock::numbered_from_one(dir)).unwrap()
}

pub(crate) fn append_lines(log: &Ingest, collection: &str, input: &[u8]) {
    let lines = input.split_inclusive(|byte| *byte == b'\n');
    let records: Vec<_> = lines.map(|line| parse_line(line).unwrap().record).collect();
    records.chunks(100).for_each(|batch| _ = log.collection(collection).append(batch).unwrap());
}

/// Creates a log of the records 3 to `last`. Every third goes to "b" and the rest to "a".
///
/// The two names take the first SeqIds, so each record's number is its SeqId.
pub(crate) fn two_collections(tmp: &TestDir, last: u32) -> String {
    let dir = tmp.arg("log");
    let log = log_from_one(&dir);
    ["b", "a"].into_iter().for_each(|name| _ = log.admin().name_collection(name).unwrap());
    (3..=last).for_each(|n| append_lines(&log, if n % 3 == 0 { "b" } else { "a" }, &numbered(n..n + 1)));
    log.close().unwrap();
    dir
}

/// Returns the SeqIds in `cat` output.
pub(crate) fn seq_ids(stdout: &[u8]) -> Vec<u64> {
    json_lines(stdout).iter().map(|line| line["seq_id"].as_u64().unwrap()).collect()
}

/// Returns the SeqId, log offset and lag of the first cursor with this name.
pub(crate) fn cursor_or_none(dir: &str, name: &str) -> Option<(u64, u64, u64)> {
    let list = run(&format!("cursors --dir {dir} --json")).json();
    let cursor = list["cursors"].as_array().unwrap().iter().find(|cursor| cursor["cursor"] == name)?;
    let field = |name: &str| cursor[name].as_u64().unwrap();
    Some((field("seq_id"), field("log_offset"), field("lag_records")))
}

/// Like [`cursor_or_none`], but panics if the cursor does not exist.
#[track_caller]
pub(crate) fn cursor(dir: &str, name: &str) -> (u64, u64, u64) {
    cursor_or_none(dir, name).unwrap()
}

/// Sends a signal, by name.
pub(crate) fn signal(child: &Child, name: &str) {
    // The shell's builtin is used because minimal systems have no `kill` program.
    let status = Command::new("sh").args(["-c", &format!("kill -{name} {}", child.id())]).status();
    assert!(status.unwrap().success());
}

/// Reads a numeric test setting from the environment.
pub(crate) fn env_or(name: &str, default: u32) -> u32 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

/// Returns the names of the files in `dir` that contain `pattern`.
pub(crate) fn files_containing(dir: &str, pattern: &str) -> Vec<String> {
    let mut files = files(dir.as_ref());
    files.retain(|_, content| String::from_utf8_lossy(content).contains(pattern));
    files.into_keys().collect()
}

pub(crate) fn segment_count(dir: impl AsRef<Path>) -> usize {
    let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_str().unwrap().ends_with(".segment")).count()
}

/// Asserts that the log passes verification and has no orphaned segment or index files.
#[track_caller]
pub(crate) fn assert_intact(dir: &str) {
    let output = run(&format!("verify --dir {dir} --json"));
    assert_eq!(output.code, Some(0), "{}{}", String::from_utf8_lossy(&output.stdout), output.stderr);
    let stat = run(&format!("stat --dir {dir} --json")).json();
    let tracked: Vec<&str> = stat["segments"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|segment| [segment["file"].as_str(), segment["index"].as_str()])
        .flatten()
        .collect();
    let next = format!("{:020}.segment", stat["committed"].as_u64().unwrap() + 1);
    for entry in std::fs::read_dir(dir).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if name.ends_with(".segment") || name.ends_with(".index") {
            assert!(
                tracked.contains(&name.as_str()) || name == next,
                "orphaned file {name}; the log has {tracked:?}"
            );
        }
    }
}

/// Starts a command and kills it after a random delay. Returns `false` if it finished first.
pub(crate) fn run_and_kill(line: &str, max_delay: Duration) -> bool {
    let mut child = start(line);
    std::thread::sleep(Duration::from_micros(fastrand::u64(..1 + max_delay.as_micros() as u64)));
    let _ = child.kill();
    let output = child.wait_with_output().unwrap();
    assert!(
        output.status.success() || output.status.code().is_none(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    !output.status.success()
}

pub(crate) fn gzip(text: &[u8]) -> Vec<u8> {
    let mut compressed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    compressed.write_all(text).unwrap();
    compressed.finish().unwrap()
}

/// Replaces `to` with a copy of the files in `from`.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    std::fs::create_dir(to).unwrap();
    for (name, content) in files(from) {
        std::fs::write(to.join(name), content).unwrap();
    }
}

/// Returns a channel that receives each line of a running command's output.
pub(crate) fn stdout_lines(child: &mut Child) -> mpsc::Receiver<String> {
    let stdout = BufReader::new(child.stdout.take().unwrap());
    let (tx, rx) = mpsc::channel();
    std::thread::spawn(move || stdout.lines().map_while(Result::ok).try_for_each(|line| tx.send(line)));
    rx
}

pub(crate) fn expect_record(lines: &mpsc::Receiver<String>, id: &str) {
    let line = lines.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(ids(line.as_bytes()), [id]);
}
