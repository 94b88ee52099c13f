//! Bounds the memory that clients can make the service hold.
//!
//! Memory is reserved from the [`Budget`] before it is allocated. A call waits in a [`Queue`] for the memory
//! of its messages. It is refused only if there is no room to wait, which a [`Quota`] decides.

mod budget;
mod call_resources;
mod decode_cost;
mod page;
mod pool;

pub(crate) use self::budget::{Budget, Queue, Quota};
pub(crate) use self::call_resources::CallResources;
pub(crate) use self::decode_cost::{DecodeCost, Undecodable};
pub(crate) use self::page::{Page, PageSize};
pub(crate) use self::pool::{Pool, Reservation};
