//! A gzip file: its members one after the other, and the zero bytes that tapes and block devices add.

use std::io::{self, BufRead, Read};

use flate2::bufread::GzDecoder;

use super::input::invalid;

pub(super) struct Gzip<R> {
    /// `None` after the last one.
    member: Option<GzDecoder<R>>,
}

impl<R: BufRead> Gzip<R> {
    pub(super) fn new(source: R) -> Self {
        Gzip { member: Some(GzDecoder::new(source)) }
    }
}

impl<R: BufRead> Read for Gzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let Some(member) = &mut self.member else { return Ok(0) };
            let n = member.read(buffer)?;
            if n > 0 || buffer.is_empty() {
                return Ok(n);
            }
            if let Some(member) = self.member.take() {
                self.member = next_member(member.into_inner())?;
            }
        }
    }
}

/// The member that `source` continues with; `None` if nothing but zero bytes is left.
fn next_member<R: BufRead>(mut source: R) -> io::Result<Option<GzDecoder<R>>> {
    let mut padded = false;
    loop {
        let zeros = source.fill_buf()?.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 {
            break;
        }
        padded = true;
        source.consume(zeros);
    }
    match source.fill_buf()?.first() {
        None => Ok(None),
        Some(0x1f) if !padded => Ok(Some(GzDecoder::new(source))),
        Some(found) => Err(invalid(format!(
            "expected another gzip member or zero bytes after the last one, found byte {found:#04x}"
        ))),
    }
}
