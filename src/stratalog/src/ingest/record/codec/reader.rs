//! Reads the numbers and strings of an encoded record, and reports the position of any that is malformed.

use byteorder::{ByteOrder, LittleEndian};

use super::DecodeError;

/// A bounds-checked reader. Its methods take an `expected` description to use in error messages.
#[derive(Debug, Clone)]
pub(super) struct Reader<'a> {
    pub(super) rest: &'a [u8],
    /// The offset of `rest` within the payload.
    pub(super) position: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(rest: &'a [u8], position: usize) -> Self {
        Reader { rest, position }
    }

    #[inline]
    pub(super) fn take(&mut self, count: usize, expected: &'static str) -> Result<&'a [u8], DecodeError> {
        match self.rest.split_at_checked(count) {
            Some((head, rest)) => {
                self.rest = rest;
                self.position = self.position.saturating_add(count);
                Ok(head)
            }
            None => Err(self.truncated(expected, count)),
        }
    }

    #[inline]
    pub(super) fn array<const N: usize>(&mut self, expected: &'static str) -> Result<[u8; N], DecodeError> {
        match self.rest.split_first_chunk::<N>() {
            Some((head, rest)) => {
                self.rest = rest;
                self.position = self.position.saturating_add(N);
                Ok(*head)
            }
            None => Err(self.truncated(expected, N)),
        }
    }

    pub(super) fn u8(&mut self, expected: &'static str) -> Result<u8, DecodeError> {
        self.array(expected).map(|[byte]| byte)
    }

    pub(super) fn u16(&mut self, expected: &'static str) -> Result<usize, DecodeError> {
        self.array::<2>(expected).map(|bytes| usize::from(LittleEndian::read_u16(&bytes)))
    }

    pub(super) fn u32(&mut self, expected: &'static str) -> Result<usize, DecodeError> {
        self.array::<4>(expected).map(|bytes| LittleEndian::read_u32(&bytes) as usize)
    }

    /// Reads an element count and checks that the remaining input has at least `width` bytes per element.
    #[inline]
    pub(super) fn count(&mut self, width: usize, expected: &'static str) -> Result<usize, DecodeError> {
        let position = self.position;
        let count = self.u32(expected)?;
        if count > self.rest.len().checked_div(width).unwrap_or(0) {
            let remaining = self.rest.len();
            return Err(malformed(
                position,
                expected,
                format!("{count} with only {remaining} bytes remaining"),
            ));
        }
        Ok(count)
    }

    /// Reads `count` elements of `N` bytes each.
    pub(super) fn chunks<const N: usize>(
        &mut self,
        count: usize,
        expected: &'static str,
    ) -> Result<&'a [[u8; N]], DecodeError> {
        let bytes = self.take(count.saturating_mul(N), expected)?;
        Ok(bytes.as_chunks::<N>().0)
    }

    /// Reads `count` bytes of UTF-8.
    #[inline]
    pub(super) fn utf8(&mut self, count: usize, expected: &'static str) -> Result<Utf8<'a>, DecodeError> {
        let start = self.position;
        let bytes = self.take(count, expected)?;
        // Most strings are short and ASCII, which is cheaper to check than UTF-8.
        if !bytes.is_ascii() {
            check_utf8(bytes, start, expected)?;
        }
        Ok(Utf8(bytes))
    }

    /// Reads a length-prefixed string.
    #[inline]
    pub(super) fn string(&mut self, expected: &'static str) -> Result<Utf8<'a>, DecodeError> {
        let len = self.count(1, expected)?;
        self.utf8(len, expected)
    }

    #[cold]
    fn truncated(&self, expected: &'static str, count: usize) -> DecodeError {
        let remaining = self.rest.len();
        malformed(self.position, expected, format!("only {remaining} of {count} bytes"))
    }
}

/// Bytes that have been validated as UTF-8.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Utf8<'a>(pub(super) &'a [u8]);

impl<'a> Utf8<'a> {
    /// Converts to `&str`. This repeats the validation, which is cheap and avoids unsafe code.
    pub(super) fn as_str(self) -> &'a str {
        std::str::from_utf8(self.0).unwrap_or_default()
    }
}

fn check_utf8(bytes: &[u8], start: usize, expected: &'static str) -> Result<(), DecodeError> {
    let Err(error) = std::str::from_utf8(bytes) else {
        return Ok(());
    };
    let index = error.valid_up_to();
    let found = bytes.get(index).copied().unwrap_or_default();
    let found = format!("invalid UTF-8 byte {found:#04x}");
    Err(malformed(start.saturating_add(index), expected, found))
}

#[cold]
pub(super) fn malformed(position: usize, expected: &'static str, found: impl Into<String>) -> DecodeError {
    DecodeError::Malformed { position, expected, found: found.into() }
}
