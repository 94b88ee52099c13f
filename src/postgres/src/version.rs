//! The version of the schema.

use stratalog::Error;

use crate::failure::Failure;

/// Clients refuse a log with any other version, even while they are running. The version therefore changes only if an older
/// client would misbehave on the new schema. Correcting a function, or adding a table that such a client can ignore, keeps it.
pub(crate) const VERSION: i32 = 2;

/// Checks the version of a log that is already open.
pub(crate) fn check_version(found: i32) -> Result<(), Failure> {
    if found == VERSION {
        return Ok(());
    }
    let message = format!(
        "the log has schema version {found}, but this process uses version {VERSION}; upgrade and restart it"
    );
    Err(Failure::Fatal(Error::Remote { kind: stratalog::ErrorKind::Reopen, message }))
}
