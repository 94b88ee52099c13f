//! Keeps the status cache up to date through the service's `Watch` stream.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::ingest::CollectionStatus;
use stratalog::internal::StatusCache;
use stratalog::{Error, ErrorKind, Result, SeqId, StreamId};
use stratalog_proto::v1::{WatchRequest, WatchResponse};
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::time;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::rpc::{self, RpcClient};

const EVICTION_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which a change in the number of subscriptions is reported to the service.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const MAX_IDS_PER_REQUEST: usize = 1_000;

/// The set of watched collections, and the background task that receives their updates.
pub(crate) struct Watcher {
    rpc: Arc<RpcClient>,
    cache: Arc<StatusCache>,
    state: Mutex<State>,
    state_changed: Notify,
    additions: UnboundedSender<StreamId>,
    shutdown: Notify,
}

#[derive(Default)]
struct State {
    watches: HashMap<StreamId, Watch>,
    /// The reason why the last stream has ended, until another one responds.
    failure: Option<String>,
    /// The reason why the service has last refused to watch a collection.
    refusal: String,
    is_stopped: bool,
}

impl State {
    /// Returns whether each of the added collections is watched, unless the service has yet to answer.
    fn answers(&self, ids: &[StreamId]) -> Option<Vec<Result<()>>> {
        let answer = |id| match self.watches.get(id) {
            Some(watch) => (watch.reported.is_some() || self.is_stopped).then_some(Ok(())),
            None => Some(Err(Error::Remote { kind: ErrorKind::Retry, message: self.refusal.clone() })),
        };
        ids.iter().map(answer).collect()
    }

    /// Forgets the new collections that the service has refused. Returns `false` if it has refused one that has consumers,
    /// which only another stream can serve.
    fn record_refusal(&mut self, response: &WatchResponse) -> bool {
        self.failure = None;
        for id in response.refused.iter().flat_map(|id| id.parse()) {
            self.refusal.clone_from(&response.refusal);
            match self.watches.get(&id) {
                Some(watch) if watch.request > response.requests => {}
                Some(watch) if watch.reported.is_some() => self.failure = Some(response.refusal.clone()),
                _ => _ = self.watches.remove(&id),
            }
        }
        self.failure.is_none()
    }
}

struct Watch {
    /// The number of the request that added it to the current stream. Earlier responses do not cover it.
    request: u64,
    /// The status that the service has last sent.
    reported: Option<CollectionStatus>,
}

impl Watcher {
    /// Starts a watcher that runs until it is stopped.
    pub(crate) fn spawn(rpc: &Arc<RpcClient>, cache: &Arc<StatusCache>) -> Arc<Self> {
        let (additions, rx) = mpsc::unbounded_channel();
        let watcher = Arc::new(Watcher {
            rpc: Arc::clone(rpc),
            cache: Arc::clone(cache),
            state: Mutex::default(),
            state_changed: Notify::new(),
            additions,
            shutdown: Notify::new(),
        });
        let this = Arc::clone(&watcher);
        rpc.runtime.spawn(async move {
            tokio::select! {
                () = this.run(rx) => {}
                () = this.shutdown.notified() => {}
            }
        });
        let this = Arc::downgrade(&watcher);
        rpc.runtime.report_outages(cache, &rpc.address, move || this.upgrade()?.state.lock().failure.clone());
        watcher
    }

    /// Watches collections, and blocks until the service has confirmed or refused each of them.
    pub(crate) fn add(self: &Arc<Self>, ids: &[StreamId]) -> Result<Vec<Result<()>>> {
        let this = Arc::clone(self);
        let ids = ids.to_vec();
        // On the runtime's only worker, all additions precede the request that carries them.
        self.rpc.runtime.request(&self.rpc.address, async move {
            for &id in &ids {
                this.state.lock().watches.entry(id).or_insert_with(|| {
                    let _ = this.additions.send(id);
                    Watch { request: u64::MAX, reported: None }
                });
            }
            time::timeout(this.rpc.deadline, this.answers(&ids)).await.map_err(|_| {
                let failure = this.state.lock().failure.clone();
                let reason =
                    failure.unwrap_or_else(|| "timed out waiting for the status of a collection".to_owned());
                Error::Unreachable { address: this.rpc.address.clone(), reason }
            })
        })
    }

    async fn answers(&self, ids: &[StreamId]) -> Vec<Result<()>> {
        loop {
            let changed = self.state_changed.notified();
            if let Some(answers) = self.state.lock().answers(ids) {
                return answers;
            }
            changed.await;
        }
    }

    pub(crate) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.state_changed.notify_waiters();
        self.shutdown.notify_one();
    }

    /// Returns the watched collections. Those that have been confirmed come first, so that a limit affects the others.
    fn ids(&self) -> Vec<StreamId> {
        let state = self.state.lock();
        let mut watches = Vec::from_iter(&state.watches);
        watches.sort_by_key(|(_, watch)| watch.reported.is_none());
        watches.into_iter().map(|(id, _)| *id).collect()
    }

    async fn run(&self, mut additions: UnboundedReceiver<StreamId>) {
        // No stream is opened until there is a collection to watch.
        while additions.recv().await.is_some() {
            let mut delays = rpc::backoff();
            while !self.ids().is_empty() {
                if self.run_stream(&mut additions).await {
                    delays = rpc::backoff();
                }
                if let Some(delay) = delays.next() {
                    time::sleep(delay).await;
                }
            }
        }
    }

    /// Runs one stream until it fails. Returns whether it made progress.
    async fn run_stream(&self, additions: &mut UnboundedReceiver<StreamId>) -> bool {
        let (tx, rx) = mpsc::unbounded_channel();
        let mut requests = 0;
        // Counting visits every subscription, which is too slow to repeat for each request.
        let count = || u32::try_from(self.cache.consumer_count()).ok();
        let mut subscriptions = count();
        let mut send = |add: &[StreamId], remove: &[StreamId], subscriptions: Option<u32>| {
            requests += 1;
            let mut state = self.state.lock();
            for id in add {
                state.watches.entry(*id).and_modify(|watch| watch.request = requests);
            }
            let [add, remove] = [add, remove].map(|ids| ids.iter().map(ToString::to_string).collect());
            tx.send(WatchRequest { add, remove, subscriptions }).is_ok()
        };
        // The first requests include the pending additions.
        while additions.try_recv().is_ok() {}
        for ids in self.ids().chunks(MAX_IDS_PER_REQUEST) {
            send(ids, &[], subscriptions);
        }
        let request = self.rpc.streaming_request(UnboundedReceiverStream::new(rx));
        let mut responses = match self.rpc.client().watch(request).await {
            Ok(responses) => responses.into_inner(),
            Err(status) if self.rpc.accept_instance(&status) => return true,
            Err(status) => {
                self.state.lock().failure = Some(rpc::describe(&status));
                return false;
            }
        };
        let mut made_progress = false;
        let mut added = Vec::new();
        let mut eviction = time::interval(EVICTION_INTERVAL);
        let mut report = time::interval(REPORT_INTERVAL);
        loop {
            let is_open = tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => {
                        let is_valid = self.apply(response);
                        made_progress = is_valid;
                        is_valid
                    }
                    Ok(None) => false,
                    Err(status) => {
                        self.state.lock().failure = Some(rpc::describe(&status));
                        false
                    }
                },
                _ = additions.recv_many(&mut added, MAX_IDS_PER_REQUEST) => {
                    send(&std::mem::take(&mut added), &[], subscriptions)
                }
                _ = eviction.tick() => {
                    let evicted = self.evict();
                    evicted.is_empty() || send(&[], &evicted, subscriptions)
                }
                _ = report.tick() => {
                    let previous = std::mem::replace(&mut subscriptions, count());
                    subscriptions == previous || send(&[], &[], subscriptions)
                }
            };
            if !is_open {
                return made_progress;
            }
        }
    }

    fn evict(&self) -> Vec<StreamId> {
        // Holding the lock keeps `add` from reusing a watch whose cache entry has just been evicted.
        let mut state = self.state.lock();
        self.cache.evict(0).into_iter().filter(|id| state.watches.remove(id).is_some()).collect()
    }

    /// Applies a response. Returns `false` if a collection is malformed or no longer watched, since skipping an update
    /// could skip records.
    fn apply(&self, response: WatchResponse) -> bool {
        let is_complete = self.state.lock().record_refusal(&response);
        let mut updated = Vec::new();
        for collection in response.collections {
            let Ok(id) = collection.collection.parse() else { return false };
            let mut state = self.state.lock();
            if let Some(watch) = state.watches.get_mut(&id).filter(|watch| watch.request <= response.requests)
            {
                let status = collection.status();
                // A database can be restored while the service keeps running.
                if watch.reported.replace(status.clone()).is_some_and(|previous| status.is_behind(&previous))
                {
                    self.cache.invalidate();
                }
                self.cache.update(id, &status);
                updated.push(id);
            }
        }
        self.state_changed.notify_waiters();
        updated.into_iter().for_each(|id| self.cache.notify(id));
        if is_complete && response.committed > 0 {
            let is_covered = |watch: &Watch| watch.reported.is_some() && watch.request <= response.requests;
            let idle: Vec<_> = self
                .state
                .lock()
                .watches
                .iter()
                .filter(|(_, watch)| is_covered(watch))
                .map(|(id, _)| *id)
                .collect();
            self.cache.advance(SeqId(response.committed), &idle);
        }
        is_complete
    }
}
