//! The whole log on its way out, file by file.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use stratalog::Error as LogError;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::read::{end, ending};
use super::{Answers, IngestService};
use crate::v1::SnapshotPart;

const PART_BYTES: u64 = 1 << 20;
/// Of the directories of copies.
const PREFIX: &str = "stratalog-snapshot-";

/// Removes the copies of a service that was killed. The log is locked by this one.
pub(crate) fn remove_old(directory: &Path) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// What is left to send. The copy is removed with it.
struct Copy {
    directory: tempfile::TempDir,
    files: Vec<PathBuf>,
    open: Option<File>,
}

impl IngestService {
    pub(super) async fn copy(&self) -> Result<Answers<SnapshotPart>, Status> {
        let mut copy = self.blocking(|service| service.make_copy()).await?;
        let (service, mut ended) = (self.clone(), self.ended.clone());
        // One is on its way, and one waits.
        let (send, sent) = mpsc::channel(1);
        tokio::spawn(async move {
            loop {
                let read = service
                    .blocking(move |_| copy.next().map(|part| (part, copy)).map_err(|error| failed(&error)));
                let part = match read.await {
                    Ok((Some(part), rest)) => {
                        copy = rest;
                        Ok(part)
                    }
                    Ok((None, _)) => {
                        let last = SnapshotPart { is_last: true, ..Default::default() };
                        return drop(send.send(Ok(last)).await);
                    }
                    Err(status) => return drop(send.send(Err(status)).await),
                };
                tokio::select! {
                    sent = send.send(part) => if sent.is_err() { return },
                    () = end(&mut ended) => return drop(send.send(Err(ending())).await),
                }
            }
        });
        Ok(Box::pin(ReceiverStream::new(sent)))
    }

    /// In the directory of the log, if it has one: there the copy shares its files, and there the service may write.
    fn make_copy(&self) -> Result<Copy, Status> {
        let place = Some(self.directory.as_path()).filter(|log| log.is_dir()).map(Path::to_owned);
        let place = place.unwrap_or_else(std::env::temp_dir);
        let directory = tempfile::Builder::new().prefix(PREFIX).tempdir_in(place);
        let directory = directory.map_err(|error| failed(&error))?;
        let log = directory.path().join("log");
        self.ingest.snapshot(&log).map_err(|error| self.refused(&error))?;
        let files = std::fs::read_dir(&log).and_then(|files| files.map(|file| Ok(file?.path())).collect());
        Ok(Copy { directory, files: files.map_err(|error| failed(&error))?, open: None })
    }
}

impl Copy {
    fn next(&mut self) -> std::io::Result<Option<SnapshotPart>> {
        if let Some(open) = &mut self.open {
            let mut bytes = Vec::new();
            open.take(PART_BYTES).read_to_end(&mut bytes)?;
            if !bytes.is_empty() {
                return Ok(Some(SnapshotPart { bytes: bytes.into(), ..Default::default() }));
            }
        }
        let Some(path) = self.files.pop() else { return Ok(None) };
        debug_assert!(path.starts_with(self.directory.path()));
        let mode = self.open.insert(File::open(&path)?).metadata()?.mode() & 0o777;
        let file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Some(SnapshotPart { file, mode, ..Default::default() }))
    }
}

fn failed(error: &std::io::Error) -> Status {
    let source = std::io::Error::new(error.kind(), error.to_string());
    let error =
        LogError::Io { operation: "copy", file: "snapshot".to_owned(), source: std::sync::Arc::new(source) };
    stratalog_proto::status::to_status(&error.into())
}
