//! How a command ends: its exit code, and on failure one line with the problem and one with the remedy.

use std::io;
use std::path::Path;
use std::process::ExitCode;

use stratalog::{Error, StreamId};

/// The exit codes, as `--help` lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Success = 0,
    Failed = 1,
    Usage = 2,
    BadInput = 3,
    Damaged = 4,
    Locked = 5,
    NotALog = 6,
    Interrupted = 130,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit as u8)
    }
}

/// Why a command stopped.
#[derive(Debug)]
pub(crate) enum CliError {
    Failed(Box<Failure>),
    /// The reader of standard output closed it. This is a normal end.
    OutputClosed,
}

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    pub(crate) message: String,
    help: Vec<Help>,
    /// It is about a file of the log, which is named without its directory.
    is_of_log_file: bool,
}

#[derive(Debug)]
enum Help {
    Text(String),
    /// A command of this program, to be run with `--dir`, and what it does.
    Run(String, &'static str),
}

impl CliError {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        CliError::Failed(Box::new(Failure {
            exit,
            message: message.into(),
            help: Vec::new(),
            is_of_log_file: false,
        }))
    }

    /// Adds a remedy.
    pub(crate) fn help(self, help: impl Into<String>) -> Self {
        self.with(|failure| failure.help.push(Help::Text(help.into())))
    }

    /// Adds a command of this program as a remedy. `--dir` is added by [`Self::in_directory`].
    pub(crate) fn help_run(self, command: impl Into<String>, does: &'static str) -> Self {
        self.with(|failure| failure.help.push(Help::Run(command.into(), does)))
    }

    /// Puts the thing that failed in front of the message.
    pub(crate) fn about(self, what: impl std::fmt::Display) -> Self {
        self.with(|failure| failure.message = format!("{what}: {}", failure.message))
    }

    /// Names the directory of the log, also in all remedies that are commands.
    pub(crate) fn in_directory(self, dir: &Path) -> Self {
        self.with(|failure| {
            if std::mem::take(&mut failure.is_of_log_file) {
                failure.message = format!("{} (in {})", failure.message, dir.display());
            }
            // No command helps on a directory that does not exist, and its name may be a connection string.
            failure.help.retain(|help| matches!(help, Help::Text(_)) || dir.exists());
            for help in &mut failure.help {
                if let Help::Run(command, does) = help {
                    *help = Help::Text(format!("`stratalog {command} --dir {}` {does}", dir.display()));
                }
            }
        })
    }

    /// Calls a stream by the name of its collection.
    pub(crate) fn naming(self, collection: &str) -> Self {
        let stream = format!("stream {}", StreamId::named(collection));
        self.with(|failure| {
            failure.message = failure.message.replace(&stream, &format!("collection {collection}"));
        })
    }

    fn with(mut self, change: impl FnOnce(&mut Failure)) -> Self {
        if let CliError::Failed(failure) = &mut self {
            change(failure);
        }
        self
    }

    /// A failed call of the operating system on a file outside the log.
    pub(crate) fn io(operation: &str, path: &Path, error: &io::Error) -> Self {
        CliError::system(format!("{operation} {}: {error}", path.display()), error)
    }

    /// For [`Result::map_err`]: [`Self::io`] of `operation` on `path`.
    pub(crate) fn on(operation: &str, path: &Path) -> impl Fn(io::Error) -> CliError {
        move |error| CliError::io(operation, path, &error)
    }

    fn system(message: String, error: &io::Error) -> Self {
        CliError::new(Exit::Failed, message).help(match error.kind() {
            io::ErrorKind::NotFound => "check the path",
            io::ErrorKind::PermissionDenied => "check the permissions of the file and its directory",
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                "free some space (`stratalog purge` and `delete` work on a full volume) and run the command again; acknowledged records are safe"
            }
            _ => "fix the cause and run the command again; acknowledged records are safe",
        })
    }
}

impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        let failed = |exit| CliError::new(exit, error.to_string());
        match &error {
            Error::Locked { directory, pid } => {
                let holder = match *pid {
                    None => "another process".to_owned(),
                    Some(pid) if pid == std::process::id() => format!(
                        "process {pid} of another container or host, which has the number of this one"
                    ),
                    Some(pid) => format!("process {pid}"),
                };
                CliError::new(Exit::Locked, format!("{directory} is open for writing in {holder}"))
                    .help("a log has one writer: stop that process, or use a command that only reads (cat, tail, stat)")
            }
            Error::NotALog { directory, found } => CliError::new(
                Exit::NotALog,
                format!(
                    "{directory} is not a log: expected an empty directory or files of a log, found {found}"
                ),
            )
            .help("nothing was changed; name another directory"),
            Error::Occupied { directory, expected, found } => {
                CliError::new(Exit::Usage, format!("{directory}: expected {expected}, found {found}"))
                    .help("nothing was changed; name another directory, or move this one away")
            }
            Error::Version { file, found, supported } => CliError::new(
                Exit::NotALog,
                format!("{file}: expected format version {supported} or lower, found format version {found}"),
            )
            .help("nothing was changed; use a newer build"),
            Error::Corrupt(_) => failed(Exit::Damaged).help_run("verify", "lists all damage"),
            Error::Poisoned(cause) => {
                CliError::new(Exit::Failed, format!("the log stopped and accepts no more appends: {cause}"))
                    .help("fix the cause first")
                    .help_run("recover", "then shows what is on disk")
            }
            Error::Io { operation, file, source } => {
                let failed = CliError::system(format!("{operation} {file}: {source}"), source);
                failed.with(|failure| failure.is_of_log_file = Path::new(file).is_relative())
            }
            Error::Limit { .. } => failed(Exit::BadInput),
            Error::CursorDirection { .. } => {
                let calls = [("advance_cursor", "--advance"), ("rollback_cursor", "--rollback")];
                let text = error.to_string();
                let text = calls.into_iter().fold(text, |text, (call, flag)| text.replace(call, flag));
                CliError::new(Exit::Usage, text)
            }
            Error::Invalid(_)
            | Error::OutOfRange { .. }
            | Error::NotCommitted { .. }
            | Error::ReadOnly
            | Error::NameInUse { .. }
            | Error::CursorInUse { .. } => failed(Exit::Usage).help_run("stat", "shows the state of the log"),
            Error::TooManyProducers { .. } => failed(Exit::Failed)
                .help("a program that opens the log can forget producers: Log::forget_producers"),
            Error::Held { .. } => failed(Exit::Failed)
                .help("nothing was purged")
                .help_run("cursors", "lists every cursor and its lag"),
            Error::NoCursor { .. } => {
                failed(Exit::Failed).help_run("cursors", "lists the cursors of the log")
            }
            Error::Purged { seq_id, .. } => {
                failed(Exit::Failed).help(format!("start at SeqId {} or later", seq_id.next()))
            }
            _ => failed(Exit::Failed),
        }
    }
}

impl Failure {
    /// All remedies in one line.
    pub(crate) fn help_line(&self) -> Option<String> {
        let shown = self.help.iter().map(|help| match help {
            Help::Text(text) => text.clone(),
            Help::Run(command, does) => format!("`stratalog {command}` {does}"),
        });
        Some(shown.collect::<Vec<_>>().join("; ")).filter(|line| !line.is_empty())
    }
}
