//! Bounds the memory that clients can make the service hold.
//!
//! Memory is reserved from the [`Budget`] before it is allocated. A call waits in a [`Queue`] for the memory
//! of its messages. It is refused only if there is no room to wait, which a [`Quota`] decides.

mod budget;
mod call_resources;
mod decode_cost;
mod page;
mod pool;

use stratalog::LogOffset;

pub(crate) use self::budget::{Budget, Queue, Quota};
pub(crate) use self::call_resources::{CALL, CallResources};
pub(crate) use self::decode_cost::{DecodeCost, Undecodable};
pub(crate) use self::page::{Page, PageSize};
pub(crate) use self::pool::{Pool, Reservation};

/// The largest position accepted from a client or from Chroma. Skipping to a position also skips SeqIds, so this limit
/// prevents their exhaustion.
pub(crate) const MAX_POSITION: LogOffset = LogOffset(1 << 48);

/// The memory for a call's headers, tasks and initial buffers.
pub(crate) const CALL_BYTES: u64 = 32 << 10;
