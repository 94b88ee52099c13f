//! The `ORIGIN` file, which records the source of a snapshot and the snapshot's own ID.
//!
//! ```text
//!   0  magic "STRATORG"            48  last SeqId      u64
//!   8  version        u32          56  time, unix us   i64
//!  12  checksum       u32          64  zeros up to 128
//!  16  source ID      16 bytes
//!  32  copy ID        16 bytes
//! ```

use super::field::Field;
use super::{FormatError, HeaderError, HeaderLogId, ORIGIN_MAGIC, check_header, new_header, update_checksum};
use crate::ids::{LogId, SeqId};

/// The size of the file.
pub(crate) const ORIGIN_BYTES: usize = 128;

type CopyId = Field<LogId, { HeaderLogId::END }>;
type LastSeq = Field<u64, { CopyId::END }>;
type UnixMicros = Field<i64, { LastSeq::END }>;

/// The contents of an `ORIGIN` file. An all-zero ID means "not set".
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct OriginFile {
    /// The log that was copied.
    pub(crate) source: LogId,
    /// The ID of the copy, assigned when it is first opened for writing.
    pub(crate) copy_id: LogId,
    /// The last SeqId that was copied.
    pub(crate) last_seq: u64,
    pub(crate) unix_micros: i64,
}

impl OriginFile {
    /// Returns the snapshot's log ID, which is that of its source until it is opened for writing.
    pub(crate) fn log_id(&self) -> Option<LogId> {
        [self.copy_id, self.source].into_iter().find(|id| *id != LogId::default())
    }

    /// Returns `true` if the snapshot has ever been opened for writing.
    pub(crate) fn was_opened_for_writing(&self) -> bool {
        self.copy_id != LogId::default()
    }

    pub(crate) fn encode(&self) -> [u8; ORIGIN_BYTES] {
        let mut header = new_header(ORIGIN_MAGIC, self.source);
        CopyId::set(&mut header, self.copy_id);
        LastSeq::set(&mut header, self.last_seq);
        UnixMicros::set(&mut header, self.unix_micros);
        update_checksum(&mut header);
        header
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<OriginFile, HeaderError> {
        let (header, rest) = check_header::<ORIGIN_BYTES>(bytes, ORIGIN_MAGIC)?;
        if !rest.is_empty() {
            let found = format!("{} bytes", bytes.len());
            return Err(FormatError::new(0, format!("{ORIGIN_BYTES} bytes"), found).into());
        }
        let last_seq = LastSeq::get(header);
        if last_seq > SeqId::MAX.0 {
            return Err(FormatError::new(LastSeq::AT as u64, "a SeqId", last_seq.to_string()).into());
        }
        let source = HeaderLogId::get(header);
        let copy_id = CopyId::get(header);
        Ok(OriginFile { source, copy_id, last_seq, unix_micros: UnixMicros::get(header) })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_detects_corruption, patched};
    use super::*;

    const ORIGIN: OriginFile =
        OriginFile { source: LogId([7; 16]), copy_id: LogId([9; 16]), last_seq: 42, unix_micros: -3 };

    #[test]
    fn round_trips_and_detects_corruption() {
        assert_eq!(OriginFile::decode(&ORIGIN.encode()), Ok(ORIGIN));
        assert_detects_corruption(&ORIGIN.encode(), |bytes| OriginFile::decode(bytes).is_ok());
        let longer = [&ORIGIN.encode()[..], &[0]].concat();
        assert!(OriginFile::decode(&longer).is_err());
        let out_of_range = patched(ORIGIN.encode().to_vec(), 48, &u64::MAX.to_le_bytes());
        assert!(OriginFile::decode(&out_of_range).is_err());
    }
}
