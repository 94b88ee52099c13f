//! Writes results to standard output and diagnostics to standard error.

use std::fmt::{self, Display};
use std::io::{self, BufWriter, Stdout, Write};

use serde::Serialize;
use serde_json::json;

use crate::error::{CliError, Failure};
use crate::formatting::escape_control;

/// Buffered standard output, usable with `write!` and `writeln!`.
#[derive(Debug)]
pub(crate) struct Output {
    stdout: BufWriter<Stdout>,
}

impl Output {
    pub(crate) fn stdout() -> Self {
        Output { stdout: BufWriter::with_capacity(64 << 10, io::stdout()) }
    }

    /// Writes human-readable text, escaping control characters other than newlines.
    pub(crate) fn write_fmt(&mut self, text: fmt::Arguments<'_>) -> Result<(), CliError> {
        let lines: Vec<_> = text.to_string().split('\n').map(escape_control).collect();
        self.bytes(lines.join("\n").as_bytes())
    }

    /// Writes bytes without escaping them.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.stdout.write_all(bytes).map_err(write_failed)
    }

    /// Writes one line of JSON.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> Result<(), CliError> {
        serde_json::to_writer(&mut self.stdout, value).map_err(|error| write_failed(error.into()))?;
        self.bytes(b"\n")
    }

    /// Writes a command's result as JSON or as text.
    pub(crate) fn result(&mut self, json: bool, result: &(impl Serialize + Display)) -> Result<(), CliError> {
        if json { self.json(result) } else { write!(self, "{result}") }
    }

    pub(crate) fn flush(&mut self) -> Result<(), CliError> {
        self.stdout.flush().map_err(write_failed)
    }
}

fn write_failed(error: io::Error) -> CliError {
    match error.kind() {
        io::ErrorKind::BrokenPipe => CliError::OutputClosed,
        _ => CliError::failed(format!("failed to write to standard output: {error}")),
    }
}

/// Prints an informational message to standard error.
pub(crate) fn note(text: impl Display) {
    // A closed standard error should not fail the command.
    let _ = writeln!(io::stderr(), "note: {}", escape_control(&text.to_string()));
}

/// Prints a warning to standard error.
pub(crate) fn warning(text: &str) {
    let _ = writeln!(io::stderr(), "WARNING: {text}");
}

/// Prints a failure and its hints to standard error, as JSON or as text.
pub(crate) fn error(failure: &Failure, json: bool) {
    let text = if json {
        let exit = failure.exit as u8;
        let object = json!({ "error": failure.to_string(), "help": failure.help_line(), "exit_code": exit });
        format!("{object}\n")
    } else {
        let help = failure.help_line().map(|help| format!("help: {}\n", escape_control(&help)));
        format!("error: {}\n{}", escape_control(&failure.to_string()), help.unwrap_or_default())
    };
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Returns whether standard output is a pipe whose reader has closed it.
#[cfg(unix)]
pub(crate) fn is_closed() -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let stdout = io::stdout();
    // macOS reports nothing, not even a hangup, unless an event is requested.
    let mut fds = [PollFd::new(&stdout, PollFlags::OUT)];
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    let closed = PollFlags::ERR | PollFlags::HUP;
    poll(&mut fds, Some(&no_wait)).is_ok() && fds.iter().any(|fd| fd.revents().intersects(closed))
}

/// On Windows, a closed pipe is only detected by the next write.
#[cfg(windows)]
pub(crate) fn is_closed() -> bool {
    false
}
