//! Delivery on the thread that appends.

use std::sync::Arc;

use super::interested::Interested;
use super::run::{self, Upto};
use super::state::HubState;
use crate::error::{Error, Result};
use crate::ids::{SeqId, StreamId};
use crate::log::Appended;

impl HubState {
    /// Appends by `append`, and returns after the inline subscriptions of the stream were called.
    pub(super) fn append<E: From<Error>>(
        &self,
        stream: StreamId,
        append: impl FnOnce() -> Result<Appended, E>,
    ) -> Result<Appended, E> {
        self.check_open()?;
        let _announced = Announced::new(self, stream);
        let appended = append()?;
        if let Some(last) = appended.last_seq_id() {
            self.deliver(stream, last);
        }
        Ok(appended)
    }

    /// Returns when every inline subscription of the stream has come to `upto`, has failed, or is over.
    /// Inside a callback: when each was called, or will look again.
    pub(super) fn deliver(&self, stream: StreamId, upto: SeqId) {
        let Some(interested) = self.dispatcher.interest.of(stream) else { return };
        for subscription in &interested.inline {
            if self.scheduler().await_position(subscription, upto) {
                run::serve(self, subscription, Upto::SeqId(upto));
            }
        }
    }
}

/// This thread is about to run inline subscriptions: the commit need not wake a worker for them.
struct Announced<'a> {
    state: &'a HubState,
    interested: Option<Arc<Interested>>,
}

impl<'a> Announced<'a> {
    fn new(state: &'a HubState, stream: StreamId) -> Self {
        let interested = state.dispatcher.interest.of(stream);
        let interested = interested.filter(|interested| !interested.inline.is_empty());
        if let Some(interested) = &interested {
            state.scheduler().announce(&interested.inline);
        }
        Announced { state, interested }
    }
}

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        if let Some(interested) = &self.interested {
            self.state.scheduler().withdraw(&interested.inline);
        }
    }
}
