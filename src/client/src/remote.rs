//! A client of a service.

use std::fmt;
use std::sync::Arc;

use stratalog::Subscriptions;
use stratalog::ingest::{Error, Result};
use tokio::runtime;
use tokio::sync::mpsc;

use crate::calls::Calls;
use crate::feed::{FeedHandle, RemoteFeed};
use crate::known::Known;
use crate::options::ClientOptions;
use crate::pipe::{Entrance, Pipe};
use crate::producers::Producers;
use crate::room::{MOST_BATCHES, Room};
use crate::watch;
use stratalog_proto::v1::GetStatusRequest;

/// [`Ingest`](stratalog::ingest::Ingest) over a connection to a log service.
///
/// Clones are handles on the same client; it ends when [`close`](stratalog::ingest::Ingest::close) is called or the last
/// handle goes. That ends its subscriptions; the log and the service go on.
///
/// Every call may be made from any thread, those of an executor too; as the contract says, it blocks, but for
/// [`submit_async`](stratalog::ingest::Producer::submit_async). A call is repeated until there is an answer or its
/// [deadline](ClientOptions::deadline) is over, where that can't do harm. Then it fails with
/// [`Error::Unreachable`](stratalog::Error::Unreachable) if nothing was written for certain, and otherwise with
/// [`Error::OutcomeUnknown`](stratalog::Error::OutcomeUnknown).
///
/// A client belongs to the log that it first connected to. If that log is replaced or rolled back, subscriptions stop, and
/// pulls and all later requests fail with [`ErrorKind::Repair`](stratalog::ErrorKind::Repair).
#[derive(Clone)]
pub struct RemoteIngest(pub(crate) Arc<ClientState>);

pub(crate) struct ClientState {
    pub(crate) calls: Arc<Calls>,
    pub(crate) feed: Arc<RemoteFeed>,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) producers: Arc<Producers>,
    pub(crate) pipe: Entrance,
    pub(crate) room: Arc<Room>,
    pub(crate) options: ClientOptions,
    pub(crate) max_batch_records: usize,
    pub(crate) max_batch_bytes: u64,
    pub(crate) max_message_bytes: u64,
}

impl RemoteIngest {
    /// Connects to a service, such as `http://127.0.0.1:50051`, with default options.
    ///
    /// # Errors
    /// As [`ClientOptions::connect`].
    pub fn connect(address: &str) -> Result<RemoteIngest> {
        ClientOptions::new().connect(address)
    }

    pub(crate) fn open(address: &str, options: &ClientOptions) -> Result<RemoteIngest> {
        let endpoint = options.endpoint(address)?;
        let authorization = options.authorization()?;
        let mut threads = runtime::Builder::new_multi_thread();
        let threads = threads.worker_threads(2).thread_name("stratalog-client").enable_all();
        // Each batch on its way may have a waker that blocks.
        let threads = threads.max_blocking_threads(2 * MOST_BATCHES).build();
        let threads = threads.map_err(|error| {
            Error::Log(stratalog::Error::Invalid(format!(
                "expected threads for the client, found none: {error}"
            )))
        })?;
        let channel = {
            let _entered = threads.enter();
            endpoint.connect_lazy()
        };
        let calls = Calls::new(threads, channel, authorization, address.to_owned(), options.deadline);
        let calls = Arc::new(calls);
        let (watch, wanted) = mpsc::unbounded_channel();
        let feed = Arc::new(RemoteFeed { calls: Arc::clone(&calls), known: Known::default(), watch });
        let status =
            feed.ask(
                GetStatusRequest {},
                |mut client, request| async move { client.get_status(request).await },
            )?;
        calls.history.record_status(&status);
        let subscriptions = Subscriptions::new(Arc::new(FeedHandle(Arc::clone(&feed))), &options.hub)?;
        let producers = Arc::new(Producers::new(uuid::Uuid::new_v4().as_u64_pair().1));
        let (pipe, entrance) = Pipe::new(&calls, &producers);
        calls.run(pipe.run());
        let inner = Arc::new(ClientState {
            calls,
            feed,
            subscriptions,
            producers,
            pipe: entrance,
            room: Arc::default(),
            options: options.clone(),
            max_batch_records: status.max_batch_records as usize,
            max_batch_bytes: status.max_batch_bytes,
            max_message_bytes: status.max_message_bytes,
        });
        inner.calls.run(watch::run(Arc::downgrade(&inner), wanted));
        Ok(RemoteIngest(inner))
    }
}

impl fmt::Debug for RemoteIngest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteIngest").field("address", &self.0.calls.address).finish_non_exhaustive()
    }
}
