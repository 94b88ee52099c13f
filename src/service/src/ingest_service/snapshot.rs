//! Handler for `Snapshot`, which takes a temporary snapshot and streams its files.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{ResponseStream, shutting_down, spawn_stream};
use crate::error::{RpcError, RpcResult};
use crate::state::State;
use crate::v1::SnapshotPart;

const PART_BYTES: u64 = 1 << 20;
const TEMP_DIR_PREFIX: &str = "stratalog-snapshot-";

/// Removes temporary snapshots left behind by a crash. The caller must hold the log's lock.
pub(crate) fn remove_orphans(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(TEMP_DIR_PREFIX) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

pub(super) async fn stream(state: &Arc<State>) -> RpcResult<ResponseStream<SnapshotPart>> {
    let mut reader = state.blocking(SnapshotReader::create).await?;
    Ok(spawn_stream(state, |state, tx| async move {
        loop {
            let part;
            (part, reader) =
                state.blocking(move |_| Ok((reader.next_part().map_err(io_error)?, reader))).await?;
            let Some(part) = part else { break };
            tokio::select! {
                result = tx.send(Ok(part)) => if result.is_err() { return Ok(()) },
                () = state.shutdown.cancelled() => return Err(shutting_down()),
            }
        }
        drop(reader);
        let _ = tx.send(Ok(SnapshotPart { is_last: true, ..Default::default() })).await;
        Ok(())
    }))
}

/// Reads a temporary snapshot in parts, and deletes it when dropped.
struct SnapshotReader {
    remaining: Vec<PathBuf>,
    current: Option<File>,
    /// This must be dropped after `current`. NFS and FUSE only rename a file that is removed while it is open, and its
    /// directory then cannot be removed.
    _directory: tempfile::TempDir,
}

impl SnapshotReader {
    fn create(state: &State) -> RpcResult<Self> {
        // Prefer the log directory, which is known to be writable and allows hard links to the segments.
        let log_dir = &state.config.directory;
        let parent = if log_dir.is_dir() { log_dir.clone() } else { std::env::temp_dir() };
        let directory = tempfile::TempDir::with_prefix_in(TEMP_DIR_PREFIX, parent).map_err(io_error)?;
        let path = directory.path().join("log");
        state.ingest.snapshot(&path)?;
        let files = fs::read_dir(&path).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        Ok(SnapshotReader { _directory: directory, remaining: files.map_err(io_error)?, current: None })
    }

    fn next_part(&mut self) -> io::Result<Option<SnapshotPart>> {
        if let Some(file) = &mut self.current {
            let mut bytes = Vec::new();
            if file.take(PART_BYTES).read_to_end(&mut bytes)? > 0 {
                return Ok(Some(SnapshotPart { bytes: bytes.into(), ..Default::default() }));
            }
        }
        let Some(path) = self.remaining.pop() else { return Ok(None) };
        let mode = self.current.insert(File::open(&path)?).metadata()?.mode() & 0o777;
        let file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Some(SnapshotPart { file, mode, ..Default::default() }))
    }
}

fn io_error(error: io::Error) -> RpcError {
    RpcError::Backend(stratalog::Error::io("copy", "snapshot", error))
}
