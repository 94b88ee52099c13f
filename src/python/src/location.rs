//! Checks of directories and addresses. Errors do not quote them, because they may contain a password.

use std::ffi::OsStr;
use std::path::PathBuf;

use pyo3::prelude::*;
use stratalog::internal::Location;

use crate::errors::invalid_argument;

/// A path that is not a URL or connection string.
pub(crate) struct Directory(pub(crate) PathBuf);

impl FromPyObject<'_, '_> for Directory {
    type Error = PyErr;

    fn extract(path: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let path: PathBuf = path.extract()?;
        reject_postgres(path.as_os_str())?;
        match Location::parse(&path) {
            Ok(Location::Directory(_)) => Ok(Directory(path)),
            _ => Err(invalid_argument(
                "invalid directory: expected a path, found an address or connection string; reach a service \
                 with stratalog.connect or, if this is a directory, prefix it with ./",
            )),
        }
    }
}

/// Raises `InvalidArgumentError` if `path` is a URL or connection string.
#[pyfunction]
pub(crate) fn check_path(path: Directory) {
    drop(path);
}

/// Fails if `location` is a PostgreSQL URL or connection string.
pub(crate) fn reject_postgres(location: &OsStr) -> PyResult<()> {
    let is_postgres = match Location::parse(location) {
        Ok(location) => matches!(location, Location::Postgres(_)),
        // `pathlib` reduces a URL's two slashes to one.
        Err(_) => {
            location.to_string_lossy().split_once(":/").is_some_and(|(scheme, _)| scheme.contains("postgres"))
        }
    };
    if is_postgres {
        return Err(invalid_argument(
            "Python does not open a PostgreSQL URL or connection string; run `stratalogd --backend URL` and \
             pass the service's http:// address to stratalog.connect",
        ));
    }
    Ok(())
}
