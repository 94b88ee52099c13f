//! Distinguishes directories from the addresses of servers.

use std::ffi::OsStr;
use std::fmt;
use std::path::Path;

use crate::error::{Error, Result};

/// Connection parameters from "Parameter Key Words" in the libpq documentation. Any that start with `ssl` are
/// recognized too.
const POSTGRES_KEYWORDS: [&str; 13] = [
    "application_name",
    "channel_binding",
    "client_encoding",
    "connect_timeout",
    "dbname",
    "host",
    "hostaddr",
    "options",
    "passfile",
    "port",
    "service",
    "target_session_attrs",
    "user",
];

/// The place where a log is stored. The `Debug` output omits addresses, which may contain passwords.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Location<'a> {
    /// A local directory.
    Directory(&'a Path),
    /// The `http://` or `https://` URL of a log service.
    Service(&'a str),
    /// A PostgreSQL URL or a `key=value` connection string.
    Postgres(&'a str),
}

impl<'a> Location<'a> {
    /// Classifies a location by its syntax alone. The backend validates an address when it connects.
    ///
    /// To name a directory that resembles an address, prefix it with `./`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] for any other kind of address, such as `s3://bucket` or `localhost:50051`.
    /// The error does not quote the location.
    ///
    /// # Examples
    ///
    /// ```
    /// use stratalog::internal::Location;
    ///
    /// assert!(matches!(Location::parse("data/log"), Ok(Location::Directory(_))));
    /// assert!(matches!(Location::parse("host=db dbname=log"), Ok(Location::Postgres(_))));
    /// assert!(Location::parse("mysql://db/log").is_err());
    /// ```
    pub fn parse(location: &'a (impl AsRef<OsStr> + ?Sized)) -> Result<Self> {
        let location = location.as_ref();
        let text = location.to_string_lossy().trim().to_lowercase();
        let is_explicit_path = text.starts_with(['/', '.']) || Path::new(location).is_absolute();
        let scheme = text.split_once("://").map(|(scheme, _)| scheme);
        let is_postgres = scheme.is_some_and(is_postgres_scheme) || has_postgres_keyword(&text);
        match (scheme, location.to_str()) {
            (Some("http" | "https"), Some(url)) => Ok(Location::Service(url)),
            (_, Some(address)) if is_postgres && !is_explicit_path => Ok(Location::Postgres(address)),
            (None, _) if is_explicit_path || !(is_postgres || resembles_address(&text)) => {
                Ok(Location::Directory(Path::new(location)))
            }
            _ => Err(Error::Invalid(
                "unsupported address or connection string: expected a directory or a URL that starts with \
                 http://, https:// or postgres://; if this is a directory, prefix it with ./"
                    .to_owned(),
            )),
        }
    }
}

impl fmt::Debug for Location<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Directory(path) => f.debug_tuple("Directory").field(path).finish(),
            Location::Service(_) => f.debug_tuple("Service").finish_non_exhaustive(),
            Location::Postgres(_) => f.debug_tuple("Postgres").finish_non_exhaustive(),
        }
    }
}

/// Also accepts `NAME=postgres`, so that the backend can explain what is wrong with such an address.
fn is_postgres_scheme(scheme: &str) -> bool {
    matches!(scheme.rsplit('=').next(), Some("postgres" | "postgresql"))
}

fn has_postgres_keyword(text: &str) -> bool {
    let mut keys = text.rsplit('=').skip(1).filter_map(|before| before.split_whitespace().next_back());
    keys.any(|key| key == "password" || key.starts_with("ssl") || POSTGRES_KEYWORDS.contains(&key))
}

/// Recognizes credentials, mistyped URLs, `HOST:PORT` and the connection strings of other drivers.
fn resembles_address(text: &str) -> bool {
    let is_port = |port: &str| matches!(port.parse::<u16>(), Ok(80 | 443 | 1024..));
    let first_component = text.split('/').next().unwrap_or_default();
    text.replace(char::is_whitespace, "").contains("password=")
        || text.contains('=') && text.contains(';')
        || first_component.rsplit_once(':').is_some_and(|(_, port)| is_port(port))
        || text.split_once(':').is_some_and(|(scheme, rest)| {
            rest.contains('@') || is_postgres_scheme(scheme) || matches!(scheme, "http" | "https" | "unix")
        })
}

/// Rejects a URL or connection string, which would otherwise become the name of a directory.
///
/// The error does not quote the path because it may contain a password.
pub(crate) fn check_is_path(path: &Path) -> Result<()> {
    if let Ok(Location::Directory(_)) = Location::parse(path) {
        return Ok(());
    }
    let text = "invalid directory: expected a path, found an address or connection string; if this is a \
                directory, prefix it with ./";
    Err(Error::Invalid(text.to_owned()))
}
