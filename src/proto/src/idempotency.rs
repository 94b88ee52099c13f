//! Request IDs, which let a client safely retry a call that is not idempotent.

use tonic::Status;
use tonic::metadata::MetadataMap;
use uuid::Uuid;

const REQUEST_ID_HEADER: &str = "stratalog-call";
/// Set on a retry to the service instances that may have executed an earlier attempt.
const RECIPIENTS_HEADER: &str = "stratalog-sent-to";

/// Identifies a request that must be executed at most once. All its attempts carry the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RequestId(u128);

impl RequestId {
    /// Generates a new ID.
    #[must_use]
    pub fn random() -> Self {
        RequestId(Uuid::new_v4().as_u128())
    }

    /// Reads the ID from a request's metadata, if present.
    ///
    /// # Errors
    /// Returns `INVALID_ARGUMENT` if the ID is malformed.
    pub fn from_metadata(metadata: &MetadataMap) -> Result<Option<Self>, Status> {
        let Some(value) = metadata.get(REQUEST_ID_HEADER) else { return Ok(None) };
        match value.to_str().ok().and_then(|text| u128::from_str_radix(text, 16).ok()) {
            Some(id) => Ok(Some(RequestId(id))),
            None => Err(Status::invalid_argument(format!(
                "invalid {REQUEST_ID_HEADER} header {value:?}: must be 1 to 32 hex digits"
            ))),
        }
    }

    /// Adds the ID to a request's metadata, with the instances that may have executed an earlier attempt.
    pub fn insert_into(self, metadata: &mut MetadataMap, recipients: Option<&str>) {
        let id = format!("{:x}", self.0);
        for (key, value) in [(REQUEST_ID_HEADER, Some(id.as_str())), (RECIPIENTS_HEADER, recipients)] {
            if let Some(value) = value.and_then(|value| value.parse().ok()) {
                metadata.insert(key, value);
            }
        }
    }
}

/// Returns `true` if an instance other than `instance` may have executed an earlier attempt of the request.
#[must_use]
pub fn was_sent_elsewhere(metadata: &MetadataMap, instance: &str) -> bool {
    metadata.get(RECIPIENTS_HEADER).is_some_and(|recipients| recipients.as_bytes() != instance.as_bytes())
}

/// Returns `true` if any instance may have executed an earlier attempt of the request.
#[must_use]
pub fn is_retry(metadata: &MetadataMap) -> bool {
    metadata.contains_key(RECIPIENTS_HEADER)
}
