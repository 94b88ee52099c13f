//! A copy of the service's log in a directory here.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stratalog::ingest::{Error, Result};
use stratalog::stats::SnapshotReport;
use stratalog::{Error as LogError, Log};

use crate::calls::{Calls, is_of_the_way, said};
use stratalog_proto::status;
use stratalog_proto::v1::SnapshotRequest;

/// Downloads the files and takes a local snapshot of them, which verifies them before `target` is replaced.
pub(crate) fn fetch(calls: &Arc<Calls>, target: &Path) -> Result<SnapshotReport> {
    let place = create_download_directory(target)?;
    let (from, into) = (Arc::clone(calls), place.clone());
    let received = calls.spawn(async move { receive(&from, &into).await })?.wait();
    let made = received.and_then(|()| Ok(Log::open_read_only(&place)?.snapshot(target)?));
    let _ = fs::remove_dir_all(&place);
    made
}

/// Creates a private directory next to `target`, so that its files can be linked rather than copied. Falls back to the
/// system's temporary directory if `target` exists but its parent is not writable.
fn create_download_directory(target: &Path) -> Result<PathBuf> {
    let mut name = target.file_name().unwrap_or_default().to_owned();
    name.push(format!(".received-{:016x}", uuid::Uuid::new_v4().as_u64_pair().1));
    let create = |path: &Path| DirBuilder::new().mode(0o700).create(path);
    let is_denied =
        |e: &io::Error| matches!(e.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem);
    let mut path = target.with_file_name(&name);
    let mut created = create(&path);
    if created.as_ref().is_err_and(is_denied) && target.is_dir() {
        path = std::env::temp_dir().join(name);
        created = create(&path);
    }
    created.map_err(|error| io_error(&path, error))?;
    Ok(path)
}

async fn receive(calls: &Calls, place: &Path) -> Result<()> {
    let unreachable =
        |why: String| stratalog::ingest::Error::Unreachable { address: calls.address.clone(), reason: why };
    let failed = |status: &tonic::Status| match status::from_status(status) {
        Some(error) => error,
        None if is_of_the_way(status.code()) => unreachable(said(status)).into(),
        None => calls.refused(status),
    };
    let asked = calls.client().snapshot(calls.endless(SnapshotRequest {})).await;
    let mut parts = asked.map_err(|status| failed(&status))?.into_inner();
    let mut open: Option<(PathBuf, File)> = None;
    loop {
        let part = parts.message().await.map_err(|status| failed(&status))?;
        let Some(part) = part else {
            return Err(unreachable("the copy ended before its last part".to_owned()).into());
        };
        if (part.is_last || !part.file.is_empty())
            && let Some((path, file)) = open.take()
        {
            file.sync_all().map_err(|error| io_error(&path, error))?;
        }
        if part.is_last {
            let directory = File::open(place).and_then(|directory| directory.sync_all());
            return directory.map_err(|error| io_error(place, error));
        }
        if !part.file.is_empty() {
            if Path::new(&part.file).file_name().is_none_or(|name| name != part.file.as_str()) {
                let text = format!("snapshot: expected the name of a file, found {:?}", part.file);
                return Err(LogError::Invalid(text).into());
            }
            let path = place.join(&part.file);
            let mode = (part.mode | 0o600) & 0o666;
            let file = File::options().write(true).create_new(true).mode(mode).open(&path);
            let file = file.map_err(|error| io_error(&path, error))?;
            open = Some((path, file));
        }
        if let Some((path, file)) = &mut open {
            file.write_all(&part.bytes).map_err(|error| io_error(path, error))?;
        }
    }
}

fn io_error(path: &Path, error: io::Error) -> Error {
    LogError::Io { operation: "write", file: path.display().to_string(), source: Arc::new(error) }.into()
}
