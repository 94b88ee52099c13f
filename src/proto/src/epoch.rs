//! The header that carries the [`Epoch`] of a write.

use stratalog::internal::Epoch;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// Request metadata: the writer's ID in hexadecimal, a colon, and the epoch's number in decimal.
pub const EPOCH_HEADER: &str = "stratalog-epoch";

/// Adds an epoch to a request's metadata.
pub fn insert(metadata: &mut MetadataMap, epoch: Epoch) {
    if let Ok(value) = format!("{:x}:{}", epoch.writer, epoch.number).parse() {
        metadata.insert(EPOCH_HEADER, value);
    }
}

/// Parses the value of [`EPOCH_HEADER`].
///
/// # Errors
/// Returns `INVALID_ARGUMENT` if the value is malformed.
pub fn parse(value: &[u8]) -> Result<Epoch, Status> {
    let epoch = || {
        let (writer, number) = str::from_utf8(value).ok()?.split_once(':')?;
        let number = number.parse::<i64>().ok()?.try_into().ok()?;
        Some(Epoch { writer: u128::from_str_radix(writer, 16).ok()?, number })
    };
    epoch().ok_or_else(|| {
        Status::invalid_argument(format!(
            "invalid {EPOCH_HEADER} header: expected 1 to 32 hex digits, a colon and a number below 2^63"
        ))
    })
}
