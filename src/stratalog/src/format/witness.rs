//! The `stratalog.witness` file, which records outside the segments how far the log is durable.

use super::field::Field;
use super::{HeaderLogId, WITNESS_MAGIC, check_header, new_header, update_checksum};
use crate::ids::{LogId, SeqId};

/// The size of the file.
pub(crate) const WITNESS_BYTES: usize = 64;

type DurableUpto = Field<u64, { HeaderLogId::END }>;

/// The contents of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WitnessFile {
    pub(crate) log_id: LogId,
    pub(crate) durable_upto: u64,
}

impl WitnessFile {
    pub(crate) fn encode(&self) -> [u8; WITNESS_BYTES] {
        let mut bytes = new_header(WITNESS_MAGIC, self.log_id);
        DurableUpto::set(&mut bytes, self.durable_upto);
        update_checksum(&mut bytes);
        bytes
    }

    /// Returns `None` if the file is invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<WitnessFile> {
        let (bytes, _) = check_header::<WITNESS_BYTES>(bytes, WITNESS_MAGIC).ok()?;
        let file = WitnessFile { log_id: HeaderLogId::get(bytes), durable_upto: DurableUpto::get(bytes) };
        (file.durable_upto <= SeqId::MAX.0).then_some(file)
    }
}
