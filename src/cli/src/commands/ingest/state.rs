//! The `ingest.resume` file, which lists the ingests that `--resume` can continue.
//!
//! Each ingest is an idempotent producer whose sequence numbers encode its [position](super::position) in
//! the input, so progress is stored in the log itself. This file maps inputs to producers. It is written
//! before the first batch, after the first acknowledgement and when the command ends.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stratalog::ingest::{Ingest, IngestStatus};
use stratalog::storage::{Access, Storage};
use stratalog::{Log, ProducerId, SeqId};

use super::state_directory::StateDirectory;
use crate::error::{CliError, Exit};
use crate::output;

pub(crate) const FILE: &str = "ingest.resume";
const TEMP_FILE: &str = "ingest.resume.tmp";
const VERSION: u32 = 2;
/// The legacy format, which tracked a single ingest by SeqId.
const LEGACY_VERSION: u64 = 1;
/// The maximum file size, enforced on both reads and writes.
const MAX_BYTES: u64 = 16 << 20;
/// Beyond this many runs, the oldest completed ones are evicted. The log's producer limit is higher.
const MAX_RUNS: usize = 4096;

pub(super) const RESTART_HINT: &str =
    "or start again with --forget-interrupted, which keeps the records in the log";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StateFile {
    version: u32,
    /// The log ID.
    log: String,
    /// The runs, oldest first.
    runs: Vec<Run>,
}

/// An ingest of a list of inputs, including every session that resumed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Run {
    pub(super) producer: String,
    pub(super) inputs: Vec<InputFile>,
    /// The value of `--collection`.
    pub(super) collection: Option<String>,
    /// Whether the entire input is in the log.
    pub(super) complete: bool,
    /// A lower bound on the number of acknowledged records.
    pub(super) acknowledged: u64,
    /// The checksum of the first record.
    pub(super) first_checksum: u32,
    pub(super) sessions: Vec<Session>,
}

/// One invocation of the command that appended records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Session {
    /// The number of input records ingested before this session.
    pub(super) records: u64,
    /// The log's last SeqId when the session started.
    pub(super) after_seq_id: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InputFile {
    pub(super) name: String,
    /// The size, if the input is a regular file.
    pub(super) bytes: Option<u64>,
    /// The checksum of the first record of a regular file, which identifies it under another name.
    pub(super) first_checksum: Option<u32>,
}

impl Run {
    pub(super) fn new(producer: ProducerId, inputs: Vec<InputFile>, collection: Option<String>) -> Run {
        Run {
            producer: producer.to_string(),
            inputs,
            collection,
            complete: false,
            acknowledged: 0,
            first_checksum: 0,
            sessions: Vec::new(),
        }
    }

    pub(super) fn producer(&self) -> ProducerId {
        self.producer.parse().unwrap_or_default()
    }

    /// Returns whether `other` has the same collection and starts with this run's inputs.
    fn is_prefix_of(&self, other: &Run) -> bool {
        let mut others = other.names();
        self.collection == other.collection && self.names().all(|name| others.next() == Some(name))
    }

    /// Returns whether this run includes any of the named inputs.
    pub(super) fn has_any<'a>(&self, mut names: impl Iterator<Item = &'a str>) -> bool {
        names.any(|name| self.names().any(|input| input == name))
    }

    /// Returns the name of the input whose first record has this checksum.
    pub(super) fn input_starting_with(&self, checksum: u32) -> Option<&str> {
        let input = self.inputs.iter().find(|input| input.first_checksum == Some(checksum));
        input.or(self.inputs.first().filter(|_| self.first_checksum == checksum)).map(|input| &*input.name)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.inputs.iter().map(|input| input.name.as_str())
    }

    pub(super) fn input_list(&self) -> String {
        self.names().collect::<Vec<_>>().join(" ")
    }

    /// Returns the error for repeating this interrupted run without `--resume`.
    pub(super) fn interrupted_error(&self, log: &str) -> CliError {
        let message = format!("an ingest of {} into {log} was interrupted", self.input_list());
        CliError::new(Exit::Usage, message)
            .help(format!("pass --resume with the same inputs to continue, {RESTART_HINT}"))
    }

    /// Returns the error for resuming this run with different arguments.
    pub(super) fn mismatch_error(&self, current: &Run) -> CliError {
        let or_none = |name: &Option<String>| name.clone().unwrap_or_else(|| "none".to_owned());
        let (argument, old, new) = match self.names().eq(current.names()) {
            false => ("the inputs", self.input_list(), current.input_list()),
            true => ("--collection", or_none(&self.collection), or_none(&current.collection)),
        };
        let kind = if self.complete { "completed" } else { "interrupted" };
        CliError::new(Exit::Usage, format!("the {kind} ingest had {argument} {old}, but this one has {new}"))
            .help("resume with the same arguments, or omit --resume to start a new ingest")
    }
}

/// A log's state file. That of a local log is accessed through the log's storage, so it stays with the log
/// even if the directory is renamed.
#[derive(Debug)]
pub(super) struct IngestState {
    storage: Arc<dyn Storage>,
    /// Used only in messages.
    path: PathBuf,
    content: StateFile,
    /// The ID of the log that this one was restored from, whose state file is accepted too.
    source: Option<String>,
    /// Set if other processes may use the file concurrently.
    shared: Option<StateDirectory>,
    /// The producers of the runs that this process has removed.
    forgotten: Vec<String>,
    is_loaded: bool,
}

impl IngestState {
    /// Creates a state with no runs.
    pub(super) fn new(storage: Arc<dyn Storage>, log: IngestStatus, shared: Option<StateDirectory>) -> Self {
        IngestState {
            path: Path::new(&storage.name()).join(FILE),
            storage,
            content: StateFile { version: VERSION, log: log.log_id, runs: Vec::new() },
            source: log.copy_of.map(|(source, _)| source),
            shared,
            forgotten: Vec::new(),
            is_loaded: false,
        }
    }

    /// Reads the runs from the file, if it exists.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub(super) fn load(&mut self) -> Result<(), CliError> {
        let path = &self.path;
        let content = match read(self.storage.as_ref()) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            result => parse(&result.map_err(CliError::io("read", path))?, path)?,
        };
        self.is_loaded = true;
        let Some(StateFile { log, mut runs, .. }) = content else { return Ok(()) };
        if log == self.content.log || Some(log) == self.source {
            runs.retain(|run| !self.forgotten.contains(&run.producer));
            self.content.runs = runs;
        } else {
            output::note(format_args!("ignoring {}, which belongs to a different log", path.display()));
        }
        Ok(())
    }

    /// Reserves a run for this process. Returns `false` if it is in progress in another one.
    pub(super) fn claim(&mut self, run: &Run) -> Result<bool, CliError> {
        self.shared.as_mut().map_or(Ok(true), |shared| shared.claim(&run.producer))
    }

    /// Returns the stored run that is the longest prefix of `run`.
    pub(super) fn find(&self, run: &Run) -> Option<&Run> {
        self.content
            .runs
            .iter()
            .filter(|stored| stored.is_prefix_of(run))
            .max_by_key(|stored| stored.inputs.len())
    }

    pub(super) fn runs(&self) -> &[Run] {
        &self.content.runs
    }

    /// Removes every stored run that is a prefix of `run`.
    pub(super) fn forget(&mut self, run: &Run) {
        let removed = self.content.runs.extract_if(.., |stored| stored.is_prefix_of(run));
        self.forgotten.extend(removed.map(|stored| stored.producer));
    }

    /// Durably stores `run`, replacing any earlier entry for the same inputs.
    ///
    /// # Errors
    /// Fails on an I/O error, or if interrupted runs fill the file. The file is replaced atomically.
    pub(super) fn write(&mut self, run: &Run) -> Result<(), CliError> {
        let guard = self.shared.as_ref().map(StateDirectory::lock).transpose()?;
        // Keep the changes of other processes, unless the file is invalid and is being discarded.
        if guard.is_some() && self.is_loaded {
            self.load()?;
        }
        let is_superseded = |stored: &Run| {
            stored.producer == run.producer
                || stored.names().eq(run.names()) && stored.collection == run.collection
        };
        self.content.runs.retain(|stored| !is_superseded(stored));
        self.content.runs.push(run.clone());
        let mut count = self.content.runs.len();
        let mut bytes = serialized_len(&self.content);
        self.content.runs.retain(|stored| {
            let over_limit = count > MAX_RUNS || bytes > MAX_BYTES;
            let evict = over_limit && stored.complete && stored.producer != run.producer;
            if evict {
                count -= 1;
                bytes -= serialized_len(stored);
            }
            !evict
        });
        if bytes > MAX_BYTES {
            let message = format!("{} is full: too many interrupted ingests", self.path.display());
            return Err(CliError::failed(message)
                .help("finish them with --resume, or rerun them with --forget-interrupted"));
        }
        let result = (|| {
            let mut text = serde_json::to_vec(&self.content)?;
            text.push(b'\n');
            let file = self.storage.create(TEMP_FILE, text.len() as u64)?;
            file.write_at(&text, 0)?;
            file.sync()?;
            self.storage.rename(TEMP_FILE, FILE)?;
            self.storage.sync_directory()
        })();
        result.map_err(|error| {
            let _ = self.storage.remove(TEMP_FILE);
            CliError::io("write", &self.path)(error)
        })
    }
}

/// Returns the serialized size of a value, including the comma or newline that follows it.
fn serialized_len(value: &impl Serialize) -> u64 {
    serde_json::to_vec(value).map_or(0, |text| text.len() as u64 + 1)
}

/// Reads the state file. An oversized file yields no bytes and therefore fails to parse.
fn read(storage: &dyn Storage) -> std::io::Result<Vec<u8>> {
    let file = storage.open(FILE, Access::Read)?;
    let size = file.size()?;
    let mut bytes = vec![0; if size > MAX_BYTES { 0 } else { size as usize }];
    let len = file.read_at(&mut bytes, 0)?;
    bytes.truncate(len);
    Ok(bytes)
}

/// Parses a state file. Returns `None` for a legacy file with nothing to resume.
fn parse(bytes: &[u8], path: &Path) -> Result<Option<StateFile>, CliError> {
    let path = path.display();
    let invalid = |reason: String| {
        CliError::failed(format!("{path}: invalid ingest state: {reason}"))
            .help("check the records in the log with `stratalog cat`, then use --forget-interrupted")
    };
    let value: serde_json::Value =
        serde_json::from_slice(bytes).map_err(|error| invalid(error.to_string()))?;
    match value.get("version").and_then(serde_json::Value::as_u64) {
        Some(LEGACY_VERSION) if value.get("complete").is_some_and(|complete| !complete.is_null()) => Ok(None),
        Some(version) if version != u64::from(VERSION) => {
            Err(CliError::new(Exit::NotALog, format!("{path}: expected version {VERSION}, found {version}"))
                .help("resume with the stratalog version that wrote it, or pass --forget-interrupted"))
        }
        _ => match serde_json::from_value::<StateFile>(value) {
            Ok(content) if content.runs.iter().all(|run| run.producer.parse::<ProducerId>().is_ok()) => {
                Ok(Some(content))
            }
            Ok(_) => Err(invalid("a producer ID is not a UUID".to_owned())),
            Err(error) => Err(invalid(error.to_string())),
        },
    }
}

/// Updates the state file as a run progresses.
pub(super) struct Recorder {
    state: IngestState,
    run: Run,
    /// The number of input records that were already in the log.
    skipped: u64,
    started: bool,
    acknowledged: bool,
}

impl Recorder {
    pub(super) fn new(state: IngestState, run: Run, skipped: u64) -> Self {
        Recorder { state, run, skipped, started: false, acknowledged: false }
    }

    /// Marks the run as resumable. Must be called before the first batch is submitted.
    pub(super) fn begin(&mut self, after: SeqId, first_checksum: u32) -> Result<(), CliError> {
        if self.skipped == 0 {
            self.run.first_checksum = first_checksum;
        }
        self.run.sessions.retain(|session| session.records < self.skipped);
        self.run.sessions.push(Session { records: self.skipped, after_seq_id: after.0 });
        (self.run.complete, self.run.acknowledged) = (false, self.skipped);
        self.started = true;
        self.state.write(&self.run)
    }

    pub(super) fn has_started(&self) -> bool {
        self.started
    }

    /// Records the first acknowledgement, so that a resume can detect a log that has lost the run.
    ///
    /// The log is synced first, regardless of durability, so that the file is never ahead of it.
    pub(super) fn record_ack(&mut self, log: &Ingest) -> Result<(), CliError> {
        if self.acknowledged {
            return Ok(());
        }
        sync(log)?;
        self.acknowledged = true;
        self.run.acknowledged = self.skipped + 1;
        self.state.write(&self.run)
    }

    /// Records the outcome of this session, in which `records` records were acknowledged.
    pub(super) fn end(&mut self, records: u64, complete: bool) -> Result<(), CliError> {
        let unchanged = !self.started && (self.skipped == 0 || self.run.complete || !complete);
        if unchanged {
            return Ok(());
        }
        (self.run.acknowledged, self.run.complete) = (self.skipped + records, complete);
        self.state.write(&self.run)
    }
}

/// Makes the acknowledged records of a local log durable. A server applies its own durability setting.
pub(super) fn sync(log: &Ingest) -> Result<(), CliError> {
    Ok(log.log().map_or(Ok(()), Log::sync)?)
}

#[cfg(test)]
mod tests {
    use stratalog::storage::MemoryStorage;
    use stratalog::{Batch, Durability, Options, StreamId};

    use super::*;

    #[test]
    fn log_is_synced_before_ack_is_recorded() {
        let storage: Arc<dyn Storage> = Arc::new(MemoryStorage::new());
        let log = Options::new().durability(Durability::Buffered).open_storage(Arc::clone(&storage)).unwrap();
        let ingest = stratalog::ingest::IngestOptions::new().wrap(log.clone()).unwrap();
        let run = Run::new(ProducerId::default(), Vec::new(), None);
        let mut recorder = Recorder::new(IngestState::new(storage, ingest.status().unwrap(), None), run, 0);
        recorder.begin(SeqId(0), 0).unwrap();
        let appended = log.append(StreamId::from_u128(1), &Batch::one(b"record")).unwrap();
        assert!(log.durable() < appended.first_seq_id);
        recorder.record_ack(&ingest).unwrap();
        assert!(log.durable() >= appended.first_seq_id);
    }
}
