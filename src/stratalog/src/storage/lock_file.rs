//! What stands in the lock file. It says that the directory is a log's, and which process writes to it.
//!
//! It is durable before any other file of a new log, so a directory is known as a log from then on. It always
//! has the same length: it is written over in place, and is whole at any moment.

use std::io;

use super::{Access, Storage, read_full};

/// The file.
pub(crate) const NAME: &str = "LOCK";
/// Begins the content. Earlier builds wrote the process id alone.
const MARK: &str = "stratalog, process ";
const IN: &str = " in ";
/// All of it.
pub(super) const BYTES: usize = 64;

/// Whose lock file it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A log's.
    Log,
    /// Empty, or a process id alone: an earlier build may have written it, and so may another program.
    Unclear,
    /// Another program's.
    Foreign,
}

/// `namespace` is where the process id counts: another container has other ids.
pub(super) fn content(pid: u32, namespace: &str) -> String {
    let line = format!("{MARK}{pid}{IN}{namespace}");
    format!("{line:<width$.width$}\n", width = BYTES - 1)
}

/// The process that wrote it, if its id counts here.
pub(super) fn holder(content: &[u8], namespace: &str) -> Option<u32> {
    let text = std::str::from_utf8(content).ok()?;
    let (pid, of) = match text.strip_prefix(MARK) {
        Some(line) => line.split_once(IN)?,
        None => (text, namespace),
    };
    pid.trim().parse().ok().filter(|_| of.trim() == namespace)
}

pub(super) fn origin(content: &[u8]) -> Origin {
    let blank = content.is_empty() || holder(content, "").is_some();
    match content.starts_with(MARK.as_bytes()) {
        true => Origin::Log,
        false if blank => Origin::Unclear,
        false => Origin::Foreign,
    }
}

/// Whose the lock file in a storage is.
///
/// # Errors
/// Returns the I/O error reported by the operating system.
pub(crate) fn origin_in(storage: &dyn Storage) -> io::Result<Origin> {
    let mut bytes = [0; BYTES];
    let read = read_full(storage.open(NAME, Access::Read)?.as_ref(), &mut bytes, 0)?;
    Ok(origin(bytes.get(..read).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: &str = "pid:[4026531836]";

    #[test]
    fn the_content_names_its_process_and_always_has_the_same_length() {
        for pid in [1, 4_194_304, u32::MAX] {
            let text = content(pid, HERE);
            assert_eq!(holder(text.as_bytes(), HERE), Some(pid), "{text}");
            assert_eq!(origin(text.as_bytes()), Origin::Log);
            assert_eq!(text.len(), BYTES);
        }
    }

    #[test]
    fn a_process_id_of_another_namespace_names_nobody_here() {
        let text = content(1, "pid:[4026532999]");
        assert_eq!(holder(text.as_bytes(), HERE), None);
        assert_eq!(origin(text.as_bytes()), Origin::Log);
    }

    #[test]
    fn what_an_earlier_build_wrote_is_no_proof_and_no_contradiction() {
        for text in ["", "123\n"] {
            assert_eq!(origin(text.as_bytes()), Origin::Unclear, "{text:?}");
        }
        assert_eq!(holder(b"123\n", HERE), Some(123));
        for text in ["theirs", "stratalog", "\0\0\0\0", "123 456\n"] {
            assert_eq!(origin(text.as_bytes()), Origin::Foreign, "{text:?}");
            assert_eq!(holder(text.as_bytes(), HERE), None, "{text:?}");
        }
    }
}
