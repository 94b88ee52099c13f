//! A zstd file: its frames one after the other, with their checksums, within a bound of memory.

use std::io::{self, BufRead, Read};

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use super::input::invalid;

/// The largest window, which is kept in memory: that of `zstd -d`.
const MAX_WINDOW_BYTES: u64 = 128 << 20;
/// The magic number and the frame header descriptor.
const FIRST_BYTES: usize = 5;

pub(super) struct Zstd<R> {
    source: R,
    /// The current frame.
    frame: Option<FrameDecoder>,
}

impl<R: BufRead> Zstd<R> {
    pub(super) fn new(source: R) -> Self {
        Zstd { source, frame: None }
    }
}

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        loop {
            let Some(frame) = &mut self.frame else {
                if self.source.fill_buf()?.is_empty() {
                    return Ok(0);
                }
                self.frame = next_frame(&mut self.source)?;
                continue;
            };
            while frame.can_collect() == 0 && !frame.is_finished() {
                let some = BlockDecodingStrategy::UptoBytes(buffer.len());
                frame.decode_blocks(&mut self.source, some).map_err(invalid)?;
            }
            let n = frame.read(buffer)?;
            if n > 0 {
                return Ok(n);
            }
            if let (Some(stored), Some(computed)) =
                (frame.get_checksum_from_data(), frame.get_calculated_checksum())
                && stored != computed
            {
                return Err(invalid(format!("expected checksum {stored:#010x}, found {computed:#010x}")));
            }
            self.frame = None;
        }
    }
}

/// The next frame of `source`; `None` if it held no data and was skipped.
fn next_frame(source: &mut impl Read) -> io::Result<Option<FrameDecoder>> {
    let mut header = Vec::new();
    source.by_ref().take(FIRST_BYTES as u64).read_to_end(&mut header)?;
    let rest = HeaderLayout::of(&header).map_or(0, |layout| layout.bytes - FIRST_BYTES);
    source.by_ref().take(rest as u64).read_to_end(&mut header)?;
    if let Some(window) = window_bytes(&header).filter(|window| *window > MAX_WINDOW_BYTES) {
        return Err(invalid(format!(
            "expected a window of at most {} MiB, found one of {} MiB; \
             decompress it first: `zstd -dc --long=31 FILE | stratalog ingest -`",
            MAX_WINDOW_BYTES >> 20,
            window >> 20
        )));
    }
    let mut frame = FrameDecoder::new();
    match frame.init(header.as_slice().chain(&mut *source)) {
        Ok(()) => Ok(Some(frame)),
        Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
            let length = u64::from(length);
            match io::copy(&mut source.take(length), &mut io::sink())? {
                skipped if skipped < length => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(None),
            }
        }
        Err(error) => Err(invalid(error)),
    }
}

/// Where the fields of a frame header are: RFC 8878, 3.1.1.1.
struct HeaderLayout {
    /// Of a frame whose window is as large as its content.
    single_segment: bool,
    content_size: std::ops::Range<usize>,
    bytes: usize,
}

impl HeaderLayout {
    /// `None` unless the bytes begin a frame with data.
    fn of(header: &[u8]) -> Option<HeaderLayout> {
        let [0x28, 0xb5, 0x2f, 0xfd, descriptor, ..] = header else { return None };
        let single_segment = descriptor & 0x20 != 0;
        let dictionary_id = [0, 1, 2, 4].get(usize::from(descriptor & 3)).copied().unwrap_or(0);
        let content_size = match descriptor >> 6 {
            0 => usize::from(single_segment),
            1 => 2,
            2 => 4,
            _ => 8,
        };
        let start = FIRST_BYTES + usize::from(!single_segment) + dictionary_id;
        let bytes = start + content_size;
        Some(HeaderLayout { single_segment, content_size: start..bytes, bytes })
    }
}

fn window_bytes(header: &[u8]) -> Option<u64> {
    let layout = HeaderLayout::of(header)?;
    if layout.single_segment {
        let field = header.get(layout.content_size)?;
        let mut size = [0; 8];
        size.get_mut(..field.len())?.copy_from_slice(field);
        // A size of two bytes begins at 256.
        return Some(u64::from_le_bytes(size) + if field.len() == 2 { 256 } else { 0 });
    }
    let descriptor = header.get(FIRST_BYTES)?;
    let base = 1_u64 << (10 + u32::from(descriptor >> 3));
    Some(base + base / 8 * u64::from(descriptor & 7))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_is_read_from_either_kind_of_header() {
        let header = |rest: &[u8]| [&[0x28, 0xb5, 0x2f, 0xfd], rest].concat();
        assert_eq!(window_bytes(&header(&[0x00, 0x00])), Some(1 << 10));
        assert_eq!(window_bytes(&header(&[0x00, 17 << 3])), Some(128 << 20));
        assert_eq!(window_bytes(&header(&[0x00, 17 << 3 | 1])), Some(144 << 20));
        assert_eq!(window_bytes(&header(&[0x20, 9])), Some(9));
        assert_eq!(window_bytes(&header(&[0x60, 1, 0])), Some(257));
        assert_eq!(window_bytes(&header(&[0xe1, 7, 0, 0, 0, 0, 1, 0, 0, 0])), Some(1 << 32));
        assert_eq!(window_bytes(b"\x50\x2a\x4d\x18\x03"), None);
    }
}
