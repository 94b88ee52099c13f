//! The contents of the `LOCK` file, which marks a directory as a log and identifies its writer.
//!
//! It is the first file of a new log to become durable. Its length is fixed, so it can be overwritten in
//! place without ever being incomplete.

use super::os;

pub(crate) const NAME: &str = "LOCK";
/// The log's checkpoint files, from which a new lock file takes its permissions.
pub(crate) const CHECKPOINTS: [&str; 2] = ["checkpoint-0", "checkpoint-1"];
/// The start of the contents.
pub(crate) const PREFIX: &str = "stratalog, process ";
const SEPARATOR: &str = " in ";
/// The size of the first line, which names the writer's process.
const HOLDER_BYTES: usize = 64;
/// The size of the second line, which is a [`Token`].
const TOKEN_BYTES: usize = 26;
/// The size of the file.
pub(super) const BYTES: usize = HOLDER_BYTES + TOKEN_BYTES;

/// A line with a random number that identifies one session. Its checksum tells another writer's token from damage.
#[derive(Debug)]
pub(super) struct Token(String);

impl Token {
    pub(super) fn random() -> Self {
        Token::with_checksum(&format!("{:016x}", os::random()))
    }

    fn with_checksum(number: &str) -> Self {
        Token(format!("{number} {:08x}\n", crc32fast::hash(number.as_bytes())))
    }

    /// Returns `true` if `content` has an intact token other than this one.
    #[cfg(any(unix, test))]
    pub(super) fn is_replaced_in(&self, content: &[u8]) -> bool {
        let Some(line) = content.get(HOLDER_BYTES..BYTES).filter(|line| *line != self.0.as_bytes()) else {
            return false;
        };
        let line = String::from_utf8_lossy(line);
        line.split_once(' ').is_some_and(|(number, _)| Token::with_checksum(number).0 == line)
    }
}

/// Formats the contents. The PID namespace is included because process IDs differ between containers.
pub(super) fn content(pid: u32, namespace: &str, token: &Token) -> String {
    let line = format!("{PREFIX}{pid}{SEPARATOR}{namespace}");
    format!("{line:<width$.width$}\n{}", token.0, width = HOLDER_BYTES - 1)
}

/// Returns the writer's process ID if it belongs to `namespace`.
pub(super) fn holder(content: &[u8], namespace: &str) -> Option<u32> {
    let line = std::str::from_utf8(content.get(..HOLDER_BYTES)?).ok()?;
    let (pid, holder_namespace) = line.strip_prefix(PREFIX)?.split_once(SEPARATOR)?;
    pid.trim().parse().ok().filter(|_| holder_namespace.trim() == namespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMESPACE: &str = "pid:[4026531836]";

    #[test]
    fn content_has_pid_and_fixed_length() {
        for pid in [1, 4_194_304, u32::MAX] {
            let text = content(pid, NAMESPACE, &Token::random());
            assert_eq!(holder(text.as_bytes(), NAMESPACE), Some(pid), "{text}");
            assert_eq!(text.len(), BYTES);
        }
    }

    #[test]
    fn ignores_pid_from_other_namespace() {
        let text = content(1, "pid:[4026532999]", &Token::random());
        assert_eq!(holder(text.as_bytes(), NAMESPACE), None);
    }

    #[test]
    fn only_an_intact_token_replaces_another() {
        let token = Token::random();
        let own = content(1, NAMESPACE, &token).into_bytes();
        assert!(Token::random().is_replaced_in(&own));
        for len in 0..=BYTES {
            assert!(!token.is_replaced_in(&own[..len]), "{len} bytes");
        }
        for bit in 0..8 * BYTES {
            let mut damaged = own.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(!token.is_replaced_in(&damaged), "bit {bit}");
        }
    }

    #[test]
    fn foreign_content_has_no_holder() {
        for text in ["", "123\n", "other program", "stratalog", "\0\0\0\0", "123 456\n"] {
            for text in [text.to_owned(), format!("{text:BYTES$}")] {
                assert_eq!(holder(text.as_bytes(), NAMESPACE), None, "{text:?}");
            }
        }
    }
}
