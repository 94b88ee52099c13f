//! The directory of the log that a command works on.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::Serialize;
use stratalog::{Log, LogId, Options, SeqId};

use crate::error::{CliError, Exit};
use crate::formatting::{bytes, count, counted};
use crate::output;

/// By default an idle writer witnesses its last commit after 50 ms.
const WITNESS_WAIT: Duration = Duration::from_millis(120);

/// The directory of the log, plain or with its flag.
#[derive(Debug, clap::Args)]
#[group(id = "directory", required = true, multiple = false)]
pub(crate) struct DirectoryArg {
    /// The directory of the log
    #[arg(value_name = "DIR")]
    plain: Option<PathBuf>,
    /// The same
    #[arg(long = "dir", value_name = "DIR")]
    flag: Option<PathBuf>,
}

impl Deref for DirectoryArg {
    type Target = Path;

    fn deref(&self) -> &Path {
        // One of them is there.
        self.plain.as_ref().or(self.flag.as_ref()).map_or(Path::new("."), |dir| dir.as_path())
    }
}

/// The arguments that most commands share: those without a plain argument of their own.
#[derive(Debug, clap::Args)]
pub(crate) struct PlainLogArgs {
    #[command(flatten)]
    pub(crate) dir: DirectoryArg,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

/// Checks that `dir` may hold a log. Commands that read do not create a log: an empty directory is
/// most likely a mistake.
pub(crate) fn check_present(dir: &Path) -> Result<(), CliError> {
    match fs::read_dir(dir) {
        // The root of an empty volume has one directory.
        Ok(entries) => match entries.flatten().find(|entry| entry.file_name() != "lost+found") {
            Some(_) => Ok(()),
            None => Err(no_log(format!("expected a log, found an empty directory: {}", dir.display()))),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => match Log::open_read_only(dir) {
            // The library recognizes a connection string and refuses it without quoting its password.
            Err(error @ stratalog::Error::Invalid(_)) => Err(error.into()),
            _ => Err(no_log(format!("directory {} does not exist", dir.display()))),
        },
        Err(error) if error.kind() == ErrorKind::NotADirectory => Err(is_a_file(dir)),
        Err(error) => Err(CliError::io("open directory", dir, &error)),
    }
}

/// Checks that this process may read every file in `dir`. A file it may not read is not damaged.
pub(crate) fn check_readable(dir: &Path) -> Result<(), CliError> {
    let entries = fs::read_dir(dir).map_err(CliError::on("open directory", dir))?;
    for path in entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file()) {
        match fs::File::open(&path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                return Err(CliError::io("open", &path, &error));
            }
            _ => {}
        }
    }
    Ok(())
}

fn is_a_file(dir: &Path) -> CliError {
    no_log(format!("expected a directory, found a file: {}", dir.display()))
}

fn no_log(found: String) -> CliError {
    CliError::new(Exit::NotALog, found).help("check the path; `stratalog ingest` creates a log")
}

/// Opens the log in `dir` for reading. A writer may have it open; nothing is changed.
pub(crate) fn open_to_read(dir: &Path) -> Result<Log, CliError> {
    check_present(dir)?;
    Ok(Options::new().open_read_only(dir)?)
}

/// Opens the log in `dir` for writing, which recovers it. It must exist.
pub(crate) fn open_to_write(dir: &Path) -> Result<Log, CliError> {
    check_present(dir)?;
    Ok(Options::new().open(dir)?)
}

/// Checks that `dir` is a directory, or may become one.
pub(crate) fn check_no_file(dir: &Path) -> Result<(), CliError> {
    match fs::metadata(dir) {
        Ok(metadata) if !metadata.is_dir() => Err(is_a_file(dir)),
        _ => Ok(()),
    }
}

/// Whether the place after SeqId `upto` of the log with this id is the same place in `log`: it is that log, or a copy
/// that has all of it up to there.
pub(crate) fn has_place_of(log: &Log, id: &str, upto: SeqId) -> bool {
    let is_named = |known: LogId| known.to_string() == id;
    log.id().is_some_and(is_named)
        || log.origin().is_some_and(|origin| is_named(origin.log_id) && upto <= origin.seq_id)
}

/// Sees that a log that is followed for long is still the one in its directory. A follower would wait for ever
/// for the records of a log that was replaced.
#[derive(Debug)]
pub(crate) struct ReplacementCheck {
    last: Instant,
}

impl ReplacementCheck {
    const INTERVAL: Duration = Duration::from_secs(1);

    pub(crate) fn new() -> Self {
        ReplacementCheck { last: Instant::now() }
    }

    /// To be called while no record comes; looks once in a while.
    ///
    /// # Errors
    /// The directory holds another log, or one that ends before what was shown.
    pub(crate) fn check(&mut self, log: &Log, dir: &Path) -> Result<(), CliError> {
        if self.last.elapsed() < Self::INTERVAL {
            return Ok(());
        }
        self.last = Instant::now();
        Self::look(log, dir)
    }

    /// The error of a follower, or that its log was replaced, which explains it.
    pub(crate) fn explain(error: CliError, log: &Log, dir: &Path) -> CliError {
        match error {
            CliError::OutputClosed => error,
            CliError::Failed(_) => Self::look(log, dir).err().unwrap_or(error),
        }
    }

    fn look(log: &Log, dir: &Path) -> Result<(), CliError> {
        let shown = log.committed();
        let gone = format!("the log in {} was removed or replaced while it was followed", dir.display());
        let found = open_to_read(dir).map_err(|error| error.about(gone))?;
        let is_there = |id: LogId| has_place_of(&found, &id.to_string(), shown);
        if !log.id().is_none_or(is_there) {
            let id = |log: &Log| log.id().map_or_else(|| "none".to_owned(), |id| id.to_string());
            let message = format!("expected log {} in {}, found log {}", id(log), dir.display(), id(&found));
            return Err(CliError::new(Exit::Failed, message)
                .help("the log was replaced while it was followed; start again to follow the new one"));
        }
        if found.committed() < shown {
            let (dir, end) = (dir.display(), found.committed());
            let message =
                format!("expected a log up to SeqId {shown} in {dir}, found one that ends at SeqId {end}");
            return Err(CliError::new(Exit::Failed, message)
                .help("an older copy was restored while the log was followed; start again to follow it"));
        }
        Ok(())
    }
}

/// To be called when a log opened for reading was read to its end. Gives a writer the time it
/// needs to witness its last commit. Returns true if there is more to read now.
pub(crate) fn wait_for_witness(log: &Log) -> Result<bool, CliError> {
    if log.unwitnessed()? == 0 {
        return Ok(false);
    }
    std::thread::sleep(WITNESS_WAIT);
    Ok(log.refresh()?)
}

/// Prints a note if a log opened for reading has records that it does not show.
pub(crate) fn note_unwitnessed(log: &Log, dir: &Path) -> Result<(), CliError> {
    let hidden = log.unwitnessed()?;
    if hidden > 0 {
        output::note(format_args!(
            "{} more records after SeqId {} are not shown, because no witness says that they are durable; \
             if no process is writing, `stratalog recover --dir {}` restores them",
            count(hidden),
            log.committed(),
            dir.display()
        ));
    }
    Ok(())
}

/// The segments of a log on disk, and the bytes of their files and indexes.
struct SegmentFiles {
    names: BTreeSet<OsString>,
    bytes: u64,
}

impl SegmentFiles {
    fn list(dir: &Path) -> Result<SegmentFiles, CliError> {
        let mut files = SegmentFiles { names: BTreeSet::new(), bytes: 0 };
        for entry in fs::read_dir(dir).map_err(CliError::on("list", dir))? {
            let entry = entry.map_err(CliError::on("list", dir))?;
            let path = entry.path();
            let kind = path.extension().and_then(|kind| kind.to_str());
            if !matches!(kind, Some("segment" | "index")) {
                continue;
            }
            // A writer may remove files meanwhile.
            let Ok(metadata) = entry.metadata() else { continue };
            files.bytes += metadata.len();
            if kind == Some("segment") {
                files.names.insert(entry.file_name());
            }
        }
        Ok(files)
    }
}

/// The segments and bytes before and after records were purged.
#[derive(Debug, Serialize)]
pub(crate) struct FreedSpace {
    freed_segments: u64,
    pub(crate) segments_before: usize,
    pub(crate) segments_after: usize,
    pub(crate) bytes_before: u64,
    pub(crate) bytes_after: u64,
}

impl FreedSpace {
    /// Opens the log for writing, runs `change`, and closes the log, which frees segments too.
    pub(crate) fn by<T>(
        dir: &Path,
        change: impl FnOnce(&Log) -> Result<T, CliError>,
    ) -> Result<(T, Self), CliError> {
        check_present(dir)?;
        let before = SegmentFiles::list(dir)?;
        let log = open_to_write(dir)?;
        let changed = change(&log);
        let closed = log.close();
        let changed = changed?;
        closed?;
        let after = SegmentFiles::list(dir)?;
        let freed = FreedSpace {
            freed_segments: before.names.difference(&after.names).count() as u64,
            segments_before: before.names.len(),
            segments_after: after.names.len(),
            bytes_before: before.bytes,
            bytes_after: after.bytes,
        };
        Ok((changed, freed))
    }
}

impl std::fmt::Display for FreedSpace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let FreedSpace { freed_segments, segments_before, segments_after, .. } = self;
        let (before, after) = (bytes(self.bytes_before), bytes(self.bytes_after));
        if *freed_segments == 0 {
            return writeln!(f, "freed    no segment; `stratalog stat --segments` shows what holds each one");
        }
        let freed = counted(*freed_segments, "segment");
        writeln!(f, "freed    {freed}: before {before} in {segments_before}, now {after} in {segments_after}")
    }
}
