//! A stratalog log elsewhere, as if it were here.
//!
//! [`RemoteIngest`] keeps the contract of [`stratalog::ingest`] over a connection to `stratalogd`: what is written for a
//! local log runs against a remote one. A submit is repeated under its own number until its outcome is known, so nothing
//! is written twice. Subscriptions go on where they were when a connection comes back.
//!
//! ```no_run
//! use stratalog::ingest::{Consumer, OperationRecord, Producer};
//! use stratalog::{SeqId, StreamId, SubscribeOptions};
//! use stratalog_client::RemoteIngest;
//!
//! # fn main() -> Result<(), stratalog::ingest::Error> {
//! let ingest = RemoteIngest::connect("http://127.0.0.1:50051")?;
//! let collection = StreamId::named("debian");
//! let (tell, told) = std::sync::mpsc::channel();
//! ingest.subscribe(collection, SubscribeOptions::new().start(SeqId(0)), Box::new(move |records| {
//!     for one in records {
//!         tell.send(one.record.id().to_owned())?;
//!     }
//!     Ok(())
//! }))?;
//! ingest.submit_embedding(collection, &OperationRecord::add("libc6").embedding([0.5, -0.25]))?;
//! assert_eq!(told.recv().as_deref(), Ok("libc6"));
//! # Ok(())
//! # }
//! ```

mod calls;
mod consume;
mod feed;
mod history;
mod known;
mod lifetime;
mod options;
mod pipe;
mod producers;
mod remote;
mod room;
mod snapshot;
mod submit;
mod watch;

pub use options::ClientOptions;
pub use remote::RemoteIngest;
