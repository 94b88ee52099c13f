//! The contents of the `LOCK` file, which marks a directory as a log and identifies its writer.
//!
//! It is the first file of a new log to become durable. Its length is fixed, so it can be overwritten in
//! place without ever being incomplete.

pub(crate) const NAME: &str = "LOCK";
/// The log's checkpoint files, from which a new lock file takes its permissions.
pub(crate) const CHECKPOINTS: [&str; 2] = ["checkpoint-0", "checkpoint-1"];
/// The start of the contents.
pub(crate) const PREFIX: &str = "stratalog, process ";
const SEPARATOR: &str = " in ";
/// The size of the file.
pub(super) const BYTES: usize = 64;

/// Formats the contents. The PID namespace is included because process IDs differ between containers.
pub(super) fn content(pid: u32, namespace: &str) -> String {
    let line = format!("{PREFIX}{pid}{SEPARATOR}{namespace}");
    format!("{line:<width$.width$}\n", width = BYTES - 1)
}

/// Returns the writer's process ID if it belongs to `namespace`.
pub(super) fn holder(content: &[u8], namespace: &str) -> Option<u32> {
    let (pid, holder_namespace) =
        std::str::from_utf8(content).ok()?.strip_prefix(PREFIX)?.split_once(SEPARATOR)?;
    pid.trim().parse().ok().filter(|_| holder_namespace.trim() == namespace)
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
            assert_eq!(text.len(), BYTES);
        }
    }

    #[test]
    fn ignores_pid_from_other_namespace() {
        let text = content(1, "pid:[4026532999]");
        assert_eq!(holder(text.as_bytes(), NAMESPACE), None);
    }

    #[test]
    fn foreign_content_has_no_holder() {
        for text in ["", "123\n", "other program", "stratalog", "\0\0\0\0", "123 456\n"] {
            assert_eq!(holder(text.as_bytes(), NAMESPACE), None, "{text:?}");
        }
    }
}
