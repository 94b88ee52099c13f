//! Inputs: files and standard input. Their first bytes tell plain, gzip and zstd apart.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::gzip::Gzip;
use super::zstd::Zstd;
use crate::error::{CliError, Exit};
use crate::stop_signal::StopSignal;

/// The name of standard input.
pub(super) const STDIN: &str = "-";

const BUFFER_BYTES: usize = 256 << 10;
const GZIP: [u8; 2] = [0x1f, 0x8b];
const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// Follows the first byte, `0x50` to `0x5f`, of a zstd frame without data.
const ZSTD_SKIPPABLE: [u8; 3] = [0x2a, 0x4d, 0x18];
/// The first bytes of other forms, and what turns them into plain text.
const OTHER_FORMS: [(&[u8], &str, &str); 5] = [
    (b"\xfd7zX", "xz", "xz -dc"),
    (b"BZh", "bzip2", "bzip2 -dc"),
    (b"PK\x03\x04", "zip", "unzip -p"),
    (b"\x04\x22\x4d\x18", "lz4", "lz4 -dc"),
    (b"7z\xbc\xaf", "7z", "7z x -so"),
];

/// An open input. It reads decompressed bytes.
pub(super) struct Input {
    /// For errors.
    pub(super) name: Arc<str>,
    /// `plain`, `gzip` or `zstd`.
    pub(super) form: &'static str,
    pub(super) reader: Box<dyn BufRead + Send>,
}

/// What the thread that reads the inputs shares with the others.
#[derive(Debug, Default)]
pub(crate) struct ReadControl {
    /// Before they are decompressed.
    read_bytes: AtomicU64,
    /// A call of the operating system may wait for bytes. All lines before them were handed out.
    waiting: AtomicBool,
    stop: Option<StopSignal>,
    /// The signal came, so that inputs end where nothing more is read.
    cut: AtomicBool,
}

impl ReadControl {
    pub(super) fn new(stop: StopSignal) -> Self {
        ReadControl { stop: Some(stop), ..ReadControl::default() }
    }

    pub(super) fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn stopped(&self) -> bool {
        self.stop.as_ref().is_some_and(StopSignal::received)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::SeqCst)
    }

    pub(super) fn is_cut(&self) -> bool {
        self.cut.load(Ordering::SeqCst)
    }
}

/// The name of an input in errors and in the state file.
pub(super) fn shown(name: &OsStr) -> String {
    match name.to_str() {
        Some(name) => name.to_owned(),
        None => name.as_encoded_bytes().escape_ascii().to_string(),
    }
}

/// Checks that an input can be opened, before anything is created or changed. Returns the bytes of
/// a regular file.
pub(super) fn check(name: &OsStr) -> Result<Option<u64>, CliError> {
    if name == STDIN {
        return Ok(None);
    }
    let path = Path::new(name);
    let metadata = std::fs::metadata(path).map_err(CliError::on("open", path))?;
    if metadata.is_dir() {
        let message = format!("expected a file, {} is a directory", path.display());
        return Err(CliError::new(Exit::Failed, message).help("name the files in it; `-` is standard input"));
    }
    if !metadata.is_file() {
        return Ok(None);
    }
    // Not for a pipe, which can be opened only once.
    File::open(path).map_err(CliError::on("open", path))?;
    Ok(Some(metadata.len()))
}

impl Input {
    pub(super) fn open(name: &OsStr, control: Arc<ReadControl>) -> Result<Input, CliError> {
        let is_stdin = name == STDIN;
        let raw: Box<dyn Read + Send> = match is_stdin {
            true => Box::new(io::stdin()),
            false => Box::new(File::open(name).map_err(CliError::on("open", Path::new(name)))?),
        };
        let name = if is_stdin { "standard input".to_owned() } else { shown(name) };
        let (form, reader) = decompressed(Controlled { raw, control })
            .map_err(|error| failed(&error, format!("read {name}: {error}")))?;
        Ok(Input { name: name.into(), form, reader })
    }
}

/// The operating system reports an error, or the content is not what it should be.
pub(super) fn failed(error: &io::Error, message: String) -> CliError {
    match error.raw_os_error() {
        Some(_) => CliError::new(Exit::Failed, message).help("fix the cause and run the command again"),
        None => CliError::new(Exit::BadInput, message)
            .help("the input is damaged or cut short, or not JSON Lines: plain, gzip or zstd"),
    }
}

/// The form of `raw`, and a reader of its decompressed bytes.
fn decompressed(mut raw: impl Read + Send + 'static) -> io::Result<(&'static str, Box<dyn BufRead + Send>)> {
    let mut magic = Vec::with_capacity(4);
    raw.by_ref().take(4).read_to_end(&mut magic)?;
    for (first, form, command) in OTHER_FORMS {
        if magic.starts_with(first) {
            return Err(invalid(format!(
                "expected plain, gzip or zstd, found {form}; pipe it in: `{command} FILE | stratalog ingest -`"
            )));
        }
    }
    let skippable =
        magic.get(1..) == Some(&ZSTD_SKIPPABLE) && magic.first().is_some_and(|b| b & 0xf0 == 0x50);
    let is_gzip = magic.starts_with(&GZIP);
    let is_zstd = magic.starts_with(&ZSTD) || skippable;
    let whole: Whole<_> = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(magic).chain(raw));
    Ok(match (is_gzip, is_zstd) {
        (true, _) => ("gzip", Box::new(BufReader::with_capacity(BUFFER_BYTES, Gzip::new(whole)))),
        (_, true) => ("zstd", Box::new(BufReader::with_capacity(BUFFER_BYTES, Zstd::new(whole)))),
        _ => ("plain", Box::new(whole)),
    })
}

type Whole<R> = BufReader<Chain<Cursor<Vec<u8>>, R>>;

pub(super) fn invalid(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Reads, counts, and ends once the signal to stop came.
struct Controlled<R> {
    raw: R,
    control: Arc<ReadControl>,
}

impl<R: Read> Read for Controlled<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.control.waiting.store(true, Ordering::SeqCst);
        if self.control.stopped() {
            self.control.cut.store(true, Ordering::SeqCst);
            return Ok(0);
        }
        let read = self.raw.read(buffer);
        self.control.waiting.store(false, Ordering::SeqCst);
        if let Ok(n) = &read {
            self.control.read_bytes.fetch_add(*n as u64, Ordering::Relaxed);
        }
        read
    }
}
