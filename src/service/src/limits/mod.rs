//! Bounds the memory that clients can make the service hold.
//!
//! Memory is reserved from one [`Budget`] before it is allocated. A request that does not fit is rejected
//! instead of queued, because a waiting request would itself hold memory and block its connection.

mod budget;
mod decode_cost;
mod page;

pub(crate) use self::budget::{Budget, CallResources, Reservation};
pub(crate) use self::decode_cost::{DecodeCost, Undecodable};
pub(crate) use self::page::{Page, PageFormat};

/// The number of copies of a request that can exist while it is received, decoded, converted and encoded.
pub(crate) const REQUEST_COPIES: u64 = 4;

/// The memory for one decoded record or metadata entry and its converted form, excluding their contents.
const MESSAGE_BYTES: u64 = 384;
