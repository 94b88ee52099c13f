//! libpq's [password file](https://www.postgresql.org/docs/current/libpq-pgpass.html).

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use tokio_postgres::Config;

use crate::address::{Host, default_socket_directory};

const MAX_FILE_BYTES: u64 = 16 << 20;

/// Returns the password on the first line that matches the host, port, database and user.
pub(super) fn find(file: &Path, host: &Host, config: &Config) -> io::Result<Vec<u8>> {
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.mode() & 0o077 != 0 || metadata.len() > MAX_FILE_BYTES {
        return Err(io::Error::other("it must be a regular file of up to 16 MiB with mode 0600"));
    }
    let name = if host.name == default_socket_directory() { "localhost" } else { &host.name };
    let database = config.get_dbname().unwrap_or_default();
    let user = config.get_user().unwrap_or_default();
    let keys = [name, &host.port.to_string(), database, user];
    let password = fs::read(file)?.split(|byte| b"\r\n".contains(byte)).find_map(|mut line| {
        for key in keys {
            let is_wildcard = line.starts_with(b"*:");
            if take_field(&mut line) != key.as_bytes() && !is_wildcard {
                return None;
            }
        }
        Some(take_field(&mut line))
    });
    password.ok_or_else(|| io::Error::other("no line matches"))
}

/// Removes the text up to the next unescaped colon from `line`, and returns it without escapes.
fn take_field(line: &mut &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    while let Some(byte) = line.split_off_first().filter(|byte| **byte != b':') {
        field.push(if *byte == b'\\' { *line.split_off_first().unwrap_or(byte) } else { *byte });
    }
    field
}
