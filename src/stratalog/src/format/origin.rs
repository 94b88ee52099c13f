//! What a copy of a log was made from, and the id that it has since.
//!
//! ```text
//!   0  magic "STRATORG"            48  last SeqId      u64
//!   8  version        u32          56  time, unix us   i64
//!  12  checksum       u32          64  zeros up to 128
//!  16  source's id    16 bytes
//!  32  own id         16 bytes
//! ```

use super::field::Field;
use super::{FORMAT_VERSION, HeaderError, Invalid, LogIdBytes, ORIGIN_MAGIC, check_head, new_head, seal};
use crate::ids::{LogId, SeqId};

/// All of the file.
pub(crate) const ORIGIN_BYTES: usize = 128;

type OwnId = Field<LogId, { LogIdBytes::END }>;
type LastSeq = Field<u64, { OwnId::END }>;
type UnixMicros = Field<i64, { LastSeq::END }>;

/// Ids of zeros are none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct OriginFile {
    /// The log that was copied.
    pub(crate) source: LogId,
    /// Of the copy; none until it is opened for writing.
    pub(crate) own: LogId,
    /// The last SeqId that was copied.
    pub(crate) last_seq: u64,
    pub(crate) unix_micros: i64,
}

impl OriginFile {
    pub(crate) fn encode(&self) -> [u8; ORIGIN_BYTES] {
        let mut head = new_head(ORIGIN_MAGIC, self.source);
        OwnId::set(&mut head, self.own);
        LastSeq::set(&mut head, self.last_seq);
        UnixMicros::set(&mut head, self.unix_micros);
        seal(&mut head);
        head
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<OriginFile, HeaderError> {
        let (head, rest) = check_head::<ORIGIN_BYTES>(bytes, ORIGIN_MAGIC, FORMAT_VERSION)?;
        if !rest.is_empty() {
            let found = format!("{} bytes", bytes.len());
            return Err(Invalid::new(0, format!("{ORIGIN_BYTES} bytes"), found).into());
        }
        let last_seq = LastSeq::get(head);
        if last_seq > SeqId::MAX.0 {
            return Err(Invalid::new(LastSeq::AT as u64, "a SeqId", last_seq.to_string()).into());
        }
        let (source, own) = (LogIdBytes::get(head), OwnId::get(head));
        Ok(OriginFile { source, own, last_seq, unix_micros: UnixMicros::get(head) })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{check_every_flip_and_truncation, resealed};
    use super::*;

    const ORIGIN: OriginFile =
        OriginFile { source: LogId([7; 16]), own: LogId([9; 16]), last_seq: 42, unix_micros: -3 };

    #[test]
    fn what_is_written_is_read_and_every_flipped_bit_is_found() {
        assert_eq!(OriginFile::decode(&ORIGIN.encode()), Ok(ORIGIN));
        check_every_flip_and_truncation(&ORIGIN.encode(), |bytes| OriginFile::decode(bytes).is_ok());
        let longer = [&ORIGIN.encode()[..], &[0]].concat();
        assert!(OriginFile::decode(&longer).is_err());
        let impossible = resealed(ORIGIN.encode().to_vec(), 48, &u64::MAX.to_le_bytes());
        assert!(OriginFile::decode(&impossible).is_err());
    }
}
