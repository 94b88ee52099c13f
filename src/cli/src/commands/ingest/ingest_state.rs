//! The file `ingest.resume` in the log's directory: the ingests that `--resume` may continue.
//!
//! How far each of them came, the log itself says: an ingest is a producer, and the sequence number of its
//! newest batch is a [place](super::place) in its inputs. The file only says which producer ingested which
//! inputs. It is written before the first batch of a run, after the first acknowledgement and at the end.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stratalog::storage::{Access, Storage};
use stratalog::{LogId, ProducerId};

use crate::error::{CliError, Exit};
use crate::output;

pub(crate) const FILE: &str = "ingest.resume";
const TEMPORARY: &str = "ingest.resume.tmp";
const VERSION: u32 = 2;
/// The version that knew one ingest only, by SeqIds.
const FIRST_VERSION: u64 = 1;
/// The largest file that is read, and so that is written; far more than any command line.
const MAX_BYTES: u64 = 16 << 20;
/// Of more complete ingests than this, the oldest are forgotten. The log remembers more producers.
const MAX_RUNS: usize = 4096;

pub(super) const START_AGAIN: &str =
    "or start again with --forget-interrupted, which keeps the records in the log";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    version: u32,
    /// The id of the log.
    log: String,
    /// The newest one last.
    runs: Vec<Run>,
}

/// An ingest of certain inputs, with all runs that continued it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Run {
    pub(super) producer: String,
    /// The inputs in their order.
    pub(super) inputs: Vec<InputFile>,
    /// `--collection`.
    pub(super) collection: Option<String>,
    /// All of it is in the log.
    pub(super) complete: bool,
    /// At least so many records were acknowledged.
    pub(super) acknowledged: u64,
    /// The checksum of the first record.
    pub(super) first_checksum: u32,
    pub(super) sessions: Vec<Session>,
}

/// A run of the command that appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Session {
    /// The records of the input before those of the session.
    pub(super) records: u64,
    /// The newest SeqId before the session.
    pub(super) after_seq_id: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InputFile {
    pub(super) name: String,
    /// `None` unless it is a regular file.
    pub(super) bytes: Option<u64>,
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

    /// Whether the inputs of `other` are those of this one, or begin with them: more may have been added.
    fn begins(&self, other: &Run) -> bool {
        let mut others = other.names();
        self.collection == other.collection && self.names().all(|name| others.next() == Some(name))
    }

    /// Whether one of these inputs is one of this run, too.
    pub(super) fn has_any<'a>(&self, mut names: impl Iterator<Item = &'a str>) -> bool {
        names.any(|name| self.names().any(|own| own == name))
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.inputs.iter().map(|input| input.name.as_str())
    }

    pub(super) fn shown_inputs(&self) -> String {
        self.names().collect::<Vec<_>>().join(" ")
    }

    /// The error of a run that neither resumes nor forgets this interrupted one.
    pub(super) fn refuse(&self, dir: &Path) -> CliError {
        let message = format!("an ingest of {} into {} was interrupted", self.shown_inputs(), dir.display());
        CliError::new(Exit::Usage, message)
            .help(format!("give the same inputs with --resume to continue it, {START_AGAIN}"))
    }

    /// The error of a run that resumes, and has other inputs than this one.
    pub(super) fn refuse_other(&self, now: &Run) -> CliError {
        let shown = |name: &Option<String>| name.clone().unwrap_or_else(|| "none".to_owned());
        let (what, was, is) = match self.names().eq(now.names()) {
            false => ("the inputs", self.shown_inputs(), now.shown_inputs()),
            true => ("--collection", shown(&self.collection), shown(&now.collection)),
        };
        let kind = if self.complete { "complete" } else { "interrupted" };
        CliError::new(Exit::Usage, format!("the {kind} ingest had {what} {was}, this one has {is}"))
            .help("resume with the same command line, or leave out --resume for a new ingest")
    }
}

/// The state file of a log. It is reached as the log's own files are: it stays with them when the directory gets
/// another path.
#[derive(Debug)]
pub(super) struct IngestState {
    storage: Arc<dyn Storage>,
    /// For messages.
    path: PathBuf,
    content: Content,
}

impl IngestState {
    /// Reads the state file of the log `id` in `storage`. That may be a copy, which came with the file of its `source`.
    ///
    /// # Errors
    /// The file can't be read or parsed.
    pub(super) fn load(
        storage: &Arc<dyn Storage>,
        id: LogId,
        source: Option<LogId>,
    ) -> Result<IngestState, CliError> {
        let empty = IngestState::empty(storage, id);
        let path = empty.path.clone();
        let bytes = match read(storage.as_ref()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(empty),
            read => read.map_err(CliError::on("read", &path))?,
        };
        let mut content = parse(&bytes, &path)?;
        if let Some(content) = &mut content
            && source.is_some_and(|source| content.log == source.to_string())
        {
            content.log = id.to_string();
        }
        if content.as_ref().is_some_and(|content| content.log != id.to_string()) {
            let shown = path.display();
            output::note(format_args!("{shown} is of another log that was here before: it is not used"));
        }
        let content = content.filter(|content| content.log == id.to_string());
        Ok(match content {
            Some(content) => IngestState { content, ..empty },
            None => empty,
        })
    }

    /// A state without any run.
    pub(super) fn empty(storage: &Arc<dyn Storage>, id: LogId) -> IngestState {
        let content = Content { version: VERSION, log: id.to_string(), runs: Vec::new() };
        let path = Path::new(&storage.name()).join(FILE);
        IngestState { storage: Arc::clone(storage), path, content }
    }

    /// The run with the inputs and the collection of `run`, or with the most of them from the first on.
    pub(super) fn find(&self, run: &Run) -> Option<&Run> {
        self.content.runs.iter().filter(|known| known.begins(run)).max_by_key(|known| known.inputs.len())
    }

    pub(super) fn runs(&self) -> &[Run] {
        &self.content.runs
    }

    /// Forgets what is known of the inputs of `run`.
    pub(super) fn forget(&mut self, run: &Run) {
        while let Some(producer) = self.find(run).map(|known| known.producer.clone()) {
            self.content.runs.retain(|known| known.producer != producer);
        }
    }

    /// Replaces what is known of the inputs of `run`, durably.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system, or that interrupted ingests leave no room. The old
    /// file is then unchanged.
    pub(super) fn write(&mut self, run: &Run) -> Result<(), CliError> {
        let replaced = |known: &Run| {
            known.producer == run.producer
                || known.names().eq(run.names()) && known.collection == run.collection
        };
        self.content.runs.retain(|known| !replaced(known));
        self.content.runs.push(run.clone());
        let mut count = self.content.runs.len();
        let mut bytes = written_bytes(&self.content);
        self.content.runs.retain(|known| {
            let is_surplus = count > MAX_RUNS || bytes > MAX_BYTES;
            let forgotten = is_surplus && known.complete && known.producer != run.producer;
            if forgotten {
                count -= 1;
                bytes -= written_bytes(known);
            }
            !forgotten
        });
        if bytes > MAX_BYTES {
            let message = format!("{}: interrupted ingests leave no room for this one", self.path.display());
            return Err(CliError::new(Exit::Failed, message)
                .help("complete them with --resume, or give their inputs with --forget-interrupted"));
        }
        let written = (|| {
            let mut text = serde_json::to_vec(&self.content)?;
            text.push(b'\n');
            let file = self.storage.create(TEMPORARY, text.len() as u64)?;
            file.write_at(&text, 0)?;
            file.sync()?;
            self.storage.rename(TEMPORARY, FILE)?;
            self.storage.sync_directory()
        })();
        written.map_err(|error| {
            let _ = self.storage.remove(TEMPORARY);
            CliError::io("write", &self.path, &error)
        })
    }
}

/// The bytes of a value in the file, with the comma or the line end after it.
fn written_bytes(value: &impl Serialize) -> u64 {
    serde_json::to_vec(value).map_or(0, |text| text.len() as u64 + 1)
}

/// The content of the file; nothing of one that is too large.
fn read(storage: &dyn Storage) -> std::io::Result<Vec<u8>> {
    let file = storage.open(FILE, Access::Read)?;
    let size = file.size()?;
    let mut bytes = vec![0; if size > MAX_BYTES { 0 } else { size as usize }];
    let read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

/// The content of a state file; `None` if a first version says that nothing was interrupted.
fn parse(bytes: &[u8], path: &Path) -> Result<Option<Content>, CliError> {
    let shown = path.display();
    let senseless = |why: String| {
        CliError::new(Exit::Failed, format!("{shown}: expected the state of an ingest: {why}"))
            .help("check the records in the log with `stratalog cat`, then use --forget-interrupted")
    };
    let value: serde_json::Value =
        serde_json::from_slice(bytes).map_err(|error| senseless(error.to_string()))?;
    match value.get("version").and_then(serde_json::Value::as_u64) {
        Some(FIRST_VERSION) if value.get("complete").is_some_and(|complete| !complete.is_null()) => Ok(None),
        Some(version) if version != u64::from(VERSION) => {
            Err(CliError::new(Exit::NotALog, format!("{shown}: expected version {VERSION}, found {version}"))
                .help("use the build that was interrupted, or start again with --forget-interrupted"))
        }
        _ => match serde_json::from_value::<Content>(value) {
            Ok(content) if content.runs.iter().all(|run| run.producer.parse::<ProducerId>().is_ok()) => {
                Ok(Some(content))
            }
            Ok(_) => Err(senseless("a producer is no UUID".to_owned())),
            Err(error) => Err(senseless(error.to_string())),
        },
    }
}
