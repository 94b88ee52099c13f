//! The contents of the `LOCK` file, which marks a directory as a log and identifies its writer.
//!
//! It is the first file of a new log to become durable. Its length is fixed, so it can be overwritten in
//! place without ever being incomplete.

use std::io;

use super::{Access, Storage, read_full};

pub(crate) const NAME: &str = "LOCK";
/// The log's checkpoint files, from which a new lock file takes its permissions.
pub(crate) const CHECKPOINTS: [&str; 2] = ["checkpoint-0", "checkpoint-1"];
/// The start of the contents. Earlier versions wrote only the process ID.
const PREFIX: &str = "stratalog, process ";
const SEPARATOR: &str = " in ";
/// The size of the file.
pub(super) const BYTES: usize = 64;

/// The program that created a lock file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Creator {
    /// This library.
    Log,
    /// Either an earlier version or another program: the file is empty or contains only a process ID.
    Unknown,
    /// Another program.
    Foreign,
}

/// Formats the contents. The PID namespace is included because process IDs differ between containers.
pub(super) fn content(pid: u32, namespace: &str) -> String {
    let line = format!("{PREFIX}{pid}{SEPARATOR}{namespace}");
    format!("{line:<width$.width$}\n", width = BYTES - 1)
}

/// Returns the writer's process ID if it belongs to `namespace`.
pub(super) fn holder(content: &[u8], namespace: &str) -> Option<u32> {
    let text = std::str::from_utf8(content).ok()?;
    let (pid, holder_namespace) = match text.strip_prefix(PREFIX) {
        Some(line) => line.split_once(SEPARATOR)?,
        None => (text, namespace),
    };
    pid.trim().parse().ok().filter(|_| holder_namespace.trim() == namespace)
}

pub(super) fn creator(content: &[u8]) -> Creator {
    let is_legacy = content.is_empty() || holder(content, "").is_some();
    match content.starts_with(PREFIX.as_bytes()) {
        true => Creator::Log,
        false if is_legacy => Creator::Unknown,
        false => Creator::Foreign,
    }
}

/// Reads the lock file in `storage` and determines which program created it.
pub(crate) fn read_creator(storage: &dyn Storage) -> io::Result<Creator> {
    let mut bytes = [0; BYTES];
    let len = read_full(storage.open(NAME, Access::Read)?.as_ref(), &mut bytes, 0)?;
    Ok(creator(bytes.get(..len).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMESPACE: &str = "pid:[4026531836]";

    #[test]
    fn content_has_pid_and_fixed_length() {
        for pid in [1, 4_194_304, u32::MAX] {
            let text = content(pid, NAMESPACE);
            assert_eq!(holder(text.as_bytes(), NAMESPACE), Some(pid), "{text}");
            assert_eq!(creator(text.as_bytes()), Creator::Log);
            assert_eq!(text.len(), BYTES);
        }
    }

    #[test]
    fn ignores_pid_from_other_namespace() {
        let text = content(1, "pid:[4026532999]");
        assert_eq!(holder(text.as_bytes(), NAMESPACE), None);
        assert_eq!(creator(text.as_bytes()), Creator::Log);
    }

    #[test]
    fn classifies_legacy_and_foreign_content() {
        for text in ["", "123\n"] {
            assert_eq!(creator(text.as_bytes()), Creator::Unknown, "{text:?}");
        }
        assert_eq!(holder(b"123\n", NAMESPACE), Some(123));
        for text in ["other program", "stratalog", "\0\0\0\0", "123 456\n"] {
            assert_eq!(creator(text.as_bytes()), Creator::Foreign, "{text:?}");
            assert_eq!(holder(text.as_bytes(), NAMESPACE), None, "{text:?}");
        }
    }
}
