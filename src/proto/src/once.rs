//! How a call says that it is the same one as before, in its metadata.

use std::hash::{BuildHasher as _, RandomState};

use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

/// The id of the call.
const CALL: &str = "stratalog-call";
/// The run of the service to which it was made first. Only where that may have got it.
const MADE_TO: &str = "stratalog-made-to";

/// The id of a call that must not be made twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct CallId(u128);

impl CallId {
    /// A new one.
    #[must_use]
    pub fn new() -> Self {
        CallId(u128::from(random()) << 64 | u128::from(random()))
    }

    /// That of a request, if it has one.
    ///
    /// # Errors
    /// If it is none.
    pub fn of(request: &MetadataMap) -> Result<Option<Self>, Status> {
        let Some(found) = request.get(CALL) else { return Ok(None) };
        let id = found.to_str().ok().and_then(|text| u128::from_str_radix(text, 16).ok());
        id.map(|id| Some(CallId(id))).ok_or_else(|| {
            Status::invalid_argument(format!(
                "{CALL}: expected a number of up to 32 hex digits, found {found:?}"
            ))
        })
    }

    /// Whether another run of a service may have made the call.
    #[must_use]
    pub fn was_made_to_another(self, service: &str, request: &MetadataMap) -> bool {
        request.get(MADE_TO).is_some_and(|made_to| made_to.as_bytes() != service.as_bytes())
    }

    /// Says so in a request. `made_to`: the service that may have got it already.
    pub fn say(self, request: &mut MetadataMap, made_to: Option<&str>) {
        let said = [(CALL, Some(format!("{:x}", self.0))), (MADE_TO, made_to.map(str::to_owned))];
        for (key, value) in said {
            if let Some(value) = value.and_then(|value| MetadataValue::try_from(value).ok()) {
                request.insert(key, value);
            }
        }
    }
}

impl Default for CallId {
    fn default() -> Self {
        CallId::new()
    }
}

/// A number that cannot be predicted.
#[must_use]
pub fn random() -> u64 {
    // Each of these has keys of its own.
    RandomState::new().hash_one(0)
}
