//! Inputs as lines.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::io::{self, BufRead, Read};
use std::sync::Arc;

use super::input::{self, Input, ReadControl};
use crate::error::{CliError, Exit};

/// The longest line that is accepted, after it was decompressed.
const MAX_LINE_BYTES: u64 = 64 << 20;
/// May stand before any line: files that were joined have one each.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The lines of all inputs, one input after the other.
pub(crate) struct Lines {
    names: VecDeque<OsString>,
    control: Arc<ReadControl>,
    current: Option<OpenInput>,
}

struct OpenInput {
    input: Input,
    /// Lines read so far.
    number: u64,
}

/// The file and the number of a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InputLine {
    pub(super) file: Arc<str>,
    /// The first one is 1.
    pub(super) line: u64,
}

impl std::fmt::Display for InputLine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}

impl Lines {
    pub(crate) fn new(names: &[OsString], control: Arc<ReadControl>) -> Self {
        Lines { names: names.iter().cloned().collect(), control, current: None }
    }

    /// Appends the next line that is not blank to `text`; `None` at the end of the last input, or where the
    /// signal to stop cut it.
    ///
    /// # Errors
    /// An input can't be read or decompressed, or has a line over the limit.
    pub(crate) fn next_line(&mut self, text: &mut Vec<u8>) -> Result<Option<InputLine>, CliError> {
        let start = text.len();
        loop {
            let input = match &mut self.current {
                Some(input) => input,
                None if self.control.is_cut() => return Ok(None),
                None => match self.names.pop_front() {
                    None => return Ok(None),
                    Some(name) => {
                        let input = Input::open(&name, Arc::clone(&self.control))?;
                        self.current.insert(OpenInput { input, number: 0 })
                    }
                },
            };
            let read = input.input.reader.by_ref().take(MAX_LINE_BYTES + 1).read_until(b'\n', text);
            let line = text.get(start..).unwrap_or_default();
            if self.control.is_cut() && !line.ends_with(b"\n") {
                text.truncate(start);
                return Ok(None);
            }
            if read.map_err(|error| input.failed(&error))? == 0 {
                self.current = None;
                continue;
            }
            input.number += 1;
            let at = InputLine { file: Arc::clone(&input.input.name), line: input.number };
            let line = text.get(start..).unwrap_or_default();
            if line.len() as u64 > MAX_LINE_BYTES {
                let mib = MAX_LINE_BYTES >> 20;
                let message = format!("{at}: expected a line of at most {mib} MiB, found a longer one");
                return Err(CliError::new(Exit::BadInput, message)
                    .help("the input must be JSON Lines: one record in each line"));
            }
            if line.starts_with(BYTE_ORDER_MARK) {
                text.drain(start..start + BYTE_ORDER_MARK.len());
            }
            if text.get(start..).is_some_and(|line| !line.trim_ascii().is_empty()) {
                return Ok(Some(at));
            }
            text.truncate(start);
        }
    }
}

impl OpenInput {
    fn failed(&self, error: &io::Error) -> CliError {
        let (name, form, number) = (&self.input.name, self.input.form, self.number);
        let message = match number {
            0 => format!("read {name}: {form} input: {error}"),
            _ => format!("read {name}: {form} input, after line {number}: {error}"),
        };
        input::failed(error, message)
    }
}
