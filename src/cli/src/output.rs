//! Standard output for results, standard error for everything else.

use std::fmt::{self, Display};
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};

use serde::Serialize;
use serde_json::json;

use crate::error::{CliError, Exit, Failure};
use crate::formatting::printable;

/// Where results go. `write!` and `writeln!` work on it.
#[derive(Debug)]
pub(crate) struct Output {
    stdout: BufWriter<Stdout>,
}

impl Output {
    pub(crate) fn stdout() -> Self {
        Output { stdout: BufWriter::with_capacity(64 << 10, io::stdout()) }
    }

    /// What `write!` and `writeln!` call: text for people, in which no name tells the terminal what to do.
    pub(crate) fn write_fmt(&mut self, text: fmt::Arguments<'_>) -> Result<(), CliError> {
        let text = text.to_string();
        let mut lines = text.split('\n').map(printable);
        let first = lines.next().unwrap_or_default();
        self.bytes(first.as_bytes())?;
        lines.try_for_each(|line| self.bytes(format!("\n{line}").as_bytes()))
    }

    /// Bytes as they are.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.stdout.write_all(bytes).map_err(write_failed)
    }

    /// One line of JSON.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> Result<(), CliError> {
        serde_json::to_writer(&mut self.stdout, value).map_err(|error| write_failed(error.into()))?;
        self.bytes(b"\n")
    }

    /// The result of a command: one line of JSON with `--json`, text without.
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
        _ => CliError::new(Exit::Failed, format!("write to standard output: {error}")),
    }
}

/// Prints something worth knowing that is not part of the result.
pub(crate) fn note(text: impl Display) {
    // Standard error may be closed. Then there is no place for the note.
    let _ = writeln!(io::stderr(), "note: {}", printable(&text.to_string()));
}

/// Prints why the command failed, and the remedy: in two lines, or as one JSON object.
pub(crate) fn error(failure: &Failure, json: bool) {
    let text = if json {
        let exit = failure.exit as u8;
        let object = json!({ "error": failure.message, "help": failure.help_line(), "exit_code": exit });
        format!("{object}\n")
    } else {
        let help = failure.help_line().map(|help| format!("help: {}\n", printable(&help)));
        format!("error: {}\n{}", printable(&failure.message), help.unwrap_or_default())
    };
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Whether a person sees standard error, so that progress may be shown there.
pub(crate) fn is_terminal() -> bool {
    io::stderr().is_terminal()
}

/// Whether standard output is a pipe that its reader has closed.
pub(crate) fn is_closed() -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let stdout = io::stdout();
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    let closed = PollFlags::ERR | PollFlags::HUP;
    poll(&mut polled, Some(&no_wait)).is_ok() && polled.iter().any(|fd| fd.revents().intersects(closed))
}
