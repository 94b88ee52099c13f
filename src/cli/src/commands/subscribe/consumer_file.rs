//! A file of records that is the whole state of its consumer: its last line is the progress.

use std::fs::{File, TryLockError};
use std::io::{BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use stratalog::ingest::MAX_PAYLOAD_BYTES;
use stratalog::{LogOffset, SeqId, StreamId};

use crate::error::{CliError, Exit};
use crate::formatting::bytes;
use crate::output;

/// The bytes at the end of the file that are read first.
const WINDOW_BYTES: u64 = 1 << 20;
/// More is not written between two syncs, but for a longer line: a power cut may leave a hole anywhere in it, and the
/// next run must look that far.
const MAX_UNSYNCED_BYTES: u64 = WINDOW_BYTES / 2;

/// No line is longer: a byte of a record takes at most ten, for a NaN in an embedding.
const MAX_LINE_BYTES: u64 = 10 * MAX_PAYLOAD_BYTES as u64;
/// So begins each line.
const BEGINNING: &[u8] = b"{\"collection\":";

/// An output file, appended to in batches.
pub(super) struct ConsumerFile {
    path: PathBuf,
    /// Locked while it is open.
    file: BufWriter<File>,
    /// Written since the last sync.
    unsynced_bytes: u64,
}

/// The last record of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LastRecord {
    pub(super) seq_id: SeqId,
    pub(super) log_offset: LogOffset,
    /// Its line.
    pub(super) line: Vec<u8>,
}

/// The fields of a line that are needed here.
#[derive(Deserialize)]
struct Line {
    collection: String,
    seq_id: u64,
    log_offset: u64,
}

/// The end of a file.
#[derive(Debug, PartialEq, Eq)]
struct FileEnd {
    last: Option<LastRecord>,
    /// The end of the last whole record.
    position: u64,
}

impl ConsumerFile {
    /// Opens or creates the file, and cuts an unfinished line at its end. An earlier run has synced
    /// all records up to `synced`. If a later line is not a record, a crash interrupted its write.
    ///
    /// # Errors
    /// Returns the I/O error reported by the operating system. Fails if another process has the file
    /// open, or if the file holds anything but records of `stream`.
    pub(super) fn open(
        path: &Path,
        stream: StreamId,
        synced: Option<SeqId>,
    ) -> Result<(Self, Option<LastRecord>), CliError> {
        let failed = |operation| CliError::on(operation, path);
        let refused = |exit, message: &str| CliError::new(exit, format!("{}: {message}", path.display()));
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let mut file = file.map_err(failed("open"))?;
        if !file.metadata().map_err(failed("stat"))?.is_file() {
            return Err(refused(Exit::Usage, "expected a regular file, found another kind of file")
                .help("without --output the command writes to standard output, a pipe or a terminal"));
        }
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(refused(Exit::Failed, "another process writes to this file")
                    .help("give each subscriber a file of its own"));
            }
            Err(TryLockError::Error(error)) => return Err(failed("lock")(error)),
        }
        let size = file.metadata().map_err(failed("stat"))?.len();
        let end = read_end(&mut file, size, stream, synced.unwrap_or_default()).map_err(failed("read"))?;
        let end = end.map_err(|found| {
            let message = format!("expected records of collection {stream} from `subscribe`, found {found}");
            refused(Exit::Failed, &message).help("nothing was changed; name another file with --output")
        })?;
        if end.position < size {
            let cut = bytes(size - end.position);
            output::note(format_args!("{cut} of an unfinished write were cut from {}", path.display()));
            file.set_len(end.position).map_err(failed("truncate"))?;
        }
        file.seek(SeekFrom::Start(end.position)).map_err(failed("seek"))?;
        // The file and its name must be durable before a cursor passes its records.
        file.sync_all().map_err(failed("sync"))?;
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = File::open(parent.unwrap_or(Path::new(".")));
        parent.and_then(|parent| parent.sync_all()).map_err(failed("sync the directory of"))?;
        let file = BufWriter::with_capacity(64 << 10, file);
        Ok((ConsumerFile { path: path.to_owned(), file, unsynced_bytes: 0 }, end.last))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn write(&mut self, line: &[u8]) -> Result<(), CliError> {
        let bytes = line.len() as u64;
        if self.unsynced_bytes > 0 && self.unsynced_bytes + bytes > MAX_UNSYNCED_BYTES {
            self.commit()?;
        }
        self.unsynced_bytes += bytes;
        self.file.write_all(line).map_err(CliError::on("write", &self.path))
    }

    /// Makes what was written durable.
    pub(super) fn commit(&mut self) -> Result<(), CliError> {
        let flushed = self.file.flush().and_then(|()| self.file.get_ref().sync_data());
        flushed.map_err(CliError::on("write", &self.path))?;
        self.unsynced_bytes = 0;
        Ok(())
    }
}

/// Finds the last whole record. The inner error says what was found instead.
fn read_end(
    file: &mut (impl Read + Seek),
    size: u64,
    stream: StreamId,
    synced: SeqId,
) -> std::io::Result<Result<FileEnd, String>> {
    let mut beginning = Vec::new();
    file.seek(SeekFrom::Start(0))?;
    file.by_ref().take(BEGINNING.len() as u64).read_to_end(&mut beginning)?;
    if !unfinished(&beginning) {
        return Ok(Err(something_else(0)));
    }
    let mut window = WINDOW_BYTES;
    loop {
        let from = size.saturating_sub(window);
        file.seek(SeekFrom::Start(from))?;
        let lines = BufReader::new(file.by_ref().take(size - from));
        let enough = |first: &Line| from == 0 || first.seq_id <= synced.0 || synced.0 == 0;
        match read_lines(lines, from, stream, synced, enough)? {
            Some(found) => return Ok(found),
            None => window = window.saturating_mul(4),
        }
    }
}

/// Reads the lines of the file from position `from` on. `None` if an earlier position is needed.
fn read_lines(
    mut lines: impl BufRead,
    from: u64,
    stream: StreamId,
    synced: SeqId,
    enough: impl Fn(&Line) -> bool,
) -> std::io::Result<Option<Result<FileEnd, String>>> {
    let mut end = FileEnd { last: None, position: from };
    if from > 0 {
        end.position += lines.skip_until(b'\n')? as u64;
    }
    let mut text = Vec::new();
    while lines.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut text)? > 0 {
        let line: Option<Line> = text.strip_suffix(b"\n").and_then(|text| serde_json::from_slice(text).ok());
        match (line, end.last.as_ref()) {
            (Some(line), _) if StreamId::named(&line.collection) != stream => {
                return Ok(Some(Err(format!("a record of collection {}", line.collection))));
            }
            (Some(line), None) if !enough(&line) => return Ok(None),
            (Some(line), last) if last.is_none_or(|last| last.seq_id.0 < line.seq_id) => {
                let (seq_id, log_offset) = (SeqId(line.seq_id), LogOffset(line.log_offset));
                end.position += text.len() as u64;
                end.last = Some(LastRecord { seq_id, log_offset, line: std::mem::take(&mut text) });
            }
            _ if text.len() as u64 == MAX_LINE_BYTES => return Ok(Some(Err(something_else(end.position)))),
            // A line that is not a record was never synced.
            (_, Some(last)) if last.seq_id >= synced || !text.ends_with(b"\n") => return Ok(Some(Ok(end))),
            (_, None) if from > 0 => return Ok(None),
            (_, None) if unfinished(&text) => return Ok(Some(Ok(end))),
            _ => return Ok(Some(Err(something_else(end.position)))),
        }
    }
    let is_found = from == 0 || end.last.is_some();
    Ok(is_found.then_some(Ok(end)))
}

fn something_else(position: u64) -> String {
    format!("something else at position {position}")
}

/// The beginning of a first line, or the zeros that a file system shows for a lost write.
fn unfinished(text: &[u8]) -> bool {
    !text.ends_with(b"\n")
        && (text.starts_with(BEGINNING) || BEGINNING.starts_with(text) || text.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_hole_that_a_power_cut_left_is_found_however_many_records_came_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("out");
        let open = || ConsumerFile::open(&path, StreamId::named("a"), None).unwrap();
        let mut output = open().0;
        let text = "x".repeat(10_000);
        for n in 1..=500 {
            let line = format!(
                "{{\"collection\":\"a\",\"seq_id\":{n},\"log_offset\":{n},\"document\":\"{text}\"}}\n"
            );
            output.write(line.as_bytes()).unwrap();
        }
        output.file.flush().unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        let synced = file.metadata().unwrap().len() - output.unsynced_bytes;
        drop(output);
        file.write_all_at(&[0; 4096], synced).unwrap();
        let (_, last) = open();
        assert_eq!(file.metadata().unwrap().len(), synced);
        assert!(last.is_some());
    }
}
