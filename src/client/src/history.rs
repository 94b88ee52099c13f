//! Tracks the client's observations of its log, in order to detect a replaced or rolled back log.
//!
//! The log ID reveals a different log or a restored snapshot. A file-level copy or a database restore keeps
//! the ID, so the client also records the end of each collection. A rollback removes the latest writes, so it
//! is enough to track a bounded number of recently changed collections.

use std::collections::HashMap;

use parking_lot::Mutex;
use stratalog::ingest::{CollectionStatus, Error, Result};
use stratalog::{Appended, ErrorKind, Record, StreamId};
use stratalog_proto::MAX_OBSERVATIONS;
use stratalog_proto::v1::{GetStatusResponse, Observation, VerifyHistoryRequest, VerifyHistoryResponse};
use tokio::sync::watch;

/// The number of verified instances to remember. A load balancer can spread requests over several.
pub(crate) const MAX_INSTANCES: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct History {
    state: Mutex<State>,
    /// Set permanently once the log contradicts the observations.
    failure: watch::Sender<Option<Error>>,
}

#[derive(Debug, Default)]
struct State {
    log_id: String,
    /// The verified service instances, newest first. Empty only until the first response.
    instances: Vec<String>,
    newest_seq_id: u64,
    collections: HashMap<StreamId, Entry>,
    /// A logical clock that orders the entries for eviction.
    clock: u64,
}

#[derive(Debug, Default)]
struct Entry {
    observation: Observation,
    changed_at: u64,
}

impl History {
    /// Records a status response. The first one determines which log the client belongs to.
    pub(crate) fn record_status(&self, status: &GetStatusResponse) {
        let mut state = self.state.lock();
        if state.instances.is_empty() {
            state.log_id.clone_from(&status.log_id);
            state.instances.push(status.instance.clone());
        }
        state.newest_seq_id = state.newest_seq_id.max(status.newest_seq_id);
    }

    pub(crate) fn record_collection(&self, id: StreamId, status: &CollectionStatus) {
        let seq_id = status.committed.max(status.newest_seq_id);
        self.state.lock().observe(id, seq_id.0, status.log_offsets.end.previous().0);
    }

    pub(crate) fn record_append(&self, id: StreamId, appended: &Appended) {
        if let Some(last) = appended.last_seq_id() {
            let log_offset = appended.first_log_offset.0 + u64::from(appended.count) - 1;
            self.state.lock().observe(id, last.0, log_offset);
        }
    }

    pub(crate) fn record_read(&self, record: &Record) {
        let mut state = self.state.lock();
        let observation = state.observe(record.stream, record.seq_id.0, record.log_offset.0);
        if record.log_offset.0 > observation.read_log_offset {
            (observation.read_log_offset, observation.read_unix_micros) =
                (record.log_offset.0, record.unix_micros);
        }
    }

    pub(crate) fn log_id(&self) -> String {
        self.state.lock().log_id.clone()
    }

    pub(crate) fn collections(&self) -> Vec<StreamId> {
        self.state.lock().collections.keys().copied().collect()
    }

    /// Returns the verified instances as a header value.
    pub(crate) fn instances(&self) -> Option<String> {
        let state = self.state.lock();
        (!state.instances.is_empty()).then(|| state.instances.join(","))
    }

    pub(crate) fn is_verified(&self, instance: &str) -> bool {
        self.state.lock().instances.iter().any(|verified| verified == instance)
    }

    pub(crate) fn verification_request(&self) -> VerifyHistoryRequest {
        let state = self.state.lock();
        let observations = state
            .collections
            .iter()
            .map(|(id, entry)| Observation { collection: id.to_string(), ..entry.observation });
        VerifyHistoryRequest {
            log_id: state.log_id.clone(),
            instances: state.instances.clone(),
            newest_seq_id: state.newest_seq_id,
            observations: observations.collect(),
        }
    }

    pub(crate) fn add_instance(&self, verified: VerifyHistoryResponse) {
        let State { log_id, instances, .. } = &mut *self.state.lock();
        *log_id = verified.log_id;
        instances.retain(|other| !verified.exclusive && *other != verified.instance);
        instances.insert(0, verified.instance);
        instances.truncate(MAX_INSTANCES);
    }

    pub(crate) fn fail(&self, address: &str, reason: &str) {
        let message = format!(
            "the log at {address} was replaced or rolled back to an older copy ({reason}); reconcile your \
             consumers with its contents, then connect again"
        );
        self.failure.send_replace(Some(Error::Remote { kind: ErrorKind::Repair, message }));
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.failure.borrow().clone().map_or(Ok(()), Err)
    }

    /// Completes once [`fail`](Self::fail) has been called.
    pub(crate) fn failed(&self) -> impl Future<Output = ()> + use<> {
        let mut failure = self.failure.subscribe();
        async move { drop(failure.wait_for(Option::is_some).await) }
    }
}

impl State {
    /// Records that, as of `seq_id`, the collection ended at `log_offset`.
    fn observe(&mut self, id: StreamId, seq_id: u64, log_offset: u64) -> &mut Observation {
        self.newest_seq_id = self.newest_seq_id.max(seq_id);
        if self.collections.len() == MAX_OBSERVATIONS && !self.collections.contains_key(&id) {
            let oldest = self.collections.iter().min_by_key(|(_, entry)| entry.changed_at);
            if let Some((&oldest, _)) = oldest {
                self.collections.remove(&oldest);
            }
        }
        let entry = self.collections.entry(id).or_default();
        entry.observation.seq_id = entry.observation.seq_id.max(seq_id);
        if log_offset > entry.observation.log_offset {
            self.clock += 1;
            (entry.observation.log_offset, entry.changed_at) = (log_offset, self.clock);
        }
        &mut entry.observation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_changed_collections_are_evicted() {
        let mut state = State::default();
        for n in 1..=1_030 {
            state.observe(StreamId::from_u128(0), n, n);
            state.observe(StreamId::from_u128(n.into()), n, 1);
        }
        assert_eq!(state.collections.len(), MAX_OBSERVATIONS);
        let is_tracked = [0, 7, 8, 1_030].map(|n| state.collections.contains_key(&StreamId::from_u128(n)));
        assert_eq!(is_tracked, [true, false, true, true]);
    }
}
