//! A consumer that hands on what it is called with, and one that waits for leave to return.

use std::cell::Cell;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use super::client::Client;
use super::samples::collection;
use super::{Checked, Fallible};
use stratalog::ingest::{LogRecord, Result};
use stratalog::{SubscribeOptions, SubscriptionId, SubscriptionState, SubscriptionStatus};

/// Of a backend that does not say.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(20);

thread_local! {
    /// Of the backend that this thread checks.
    static LONGEST: Cell<Duration> = const { Cell::new(LONGEST_WAIT) };
}

pub(super) fn set_longest(wait: Duration) {
    LONGEST.set(wait);
}

/// Longer than anything may take.
pub(super) fn longest() -> Duration {
    LONGEST.get()
}

/// What a consumer was called with, call by call.
#[derive(Debug)]
pub(super) struct Seen {
    /// The subscription, if there is one.
    pub(super) id: SubscriptionId,
    calls: Receiver<Vec<LogRecord>>,
    waiting: Vec<LogRecord>,
}

impl Seen {
    /// What the consumer of a subscription sends.
    pub(super) fn of(id: Result<SubscriptionId>, calls: Receiver<Vec<LogRecord>>) -> Result<Seen> {
        Ok(Seen { id: id?, calls, waiting: Vec::new() })
    }

    /// The next call.
    pub(super) fn call(&mut self) -> Fallible<Vec<LogRecord>> {
        let called = self.calls.recv_timeout(longest());
        called.map_err(|_| format!("expected a call within {:?}, found none", longest()).into())
    }

    /// The next `count` records, whatever calls they come in.
    pub(super) fn take(&mut self, count: usize) -> Fallible<Vec<LogRecord>> {
        let until = Instant::now() + longest();
        while self.waiting.len() < count {
            let Ok(call) = self.calls.recv_timeout(until.saturating_duration_since(Instant::now())) else {
                let found = self.waiting.len();
                let longest = longest();
                return Err(format!("expected {count} records within {longest:?}, found {found}").into());
            };
            self.waiting.extend(call);
        }
        Ok(self.waiting.drain(..count).collect())
    }

    /// What has come by now and was not taken.
    pub(super) fn so_far(&mut self) -> Vec<LogRecord> {
        self.waiting.extend(self.calls.try_iter().flatten());
        std::mem::take(&mut self.waiting)
    }

    /// Waits until the subscription has ended by itself.
    pub(super) fn ended(&self, ingest: &Client) -> Checked {
        let ended = |status: Option<&SubscriptionStatus>| {
            status.is_none_or(|status| status.state == SubscriptionState::Ended)
        };
        until(ingest, &self.id, "the end", ended)
    }
}

/// Waits until a subscription has given up.
pub(super) fn stopped(ingest: &Client, id: &SubscriptionId) -> Checked {
    until(ingest, id, "a subscription that has stopped", |status| {
        status.is_some_and(|status| status.state == SubscriptionState::Stopped)
    })
}

/// Waits until a subscription's status says so.
pub(super) fn until(
    ingest: &Client,
    id: &SubscriptionId,
    what: &str,
    says: impl Fn(Option<&SubscriptionStatus>) -> bool,
) -> Checked {
    let over = Instant::now() + longest();
    loop {
        let status = ingest.subscription(id)?;
        if says(status.as_ref()) {
            return Ok(());
        }
        if Instant::now() > over {
            return Err(format!("expected {what} within {:?}, found {status:?}", longest()).into());
        }
        thread::sleep(Duration::from_millis(1));
    }
}

/// Lets a consumer return that is seen as soon as it is called: for good once this is dropped.
pub(super) struct Gate {
    let_go: Sender<()>,
}

impl Gate {
    /// Subscribes that consumer to collection 1.
    pub(super) fn consumer(ingest: &Client, options: SubscribeOptions) -> Result<(Seen, Gate)> {
        let (tell, calls) = mpsc::channel();
        let (let_go, leave) = mpsc::channel();
        let longest = longest();
        let consume = move |records: &[LogRecord]| {
            let _ = tell.send(records.to_vec());
            let _ = leave.recv_timeout(longest);
            Ok(())
        };
        let seen = Seen::of(ingest.subscribe(collection(1), options, Box::new(consume)), calls)?;
        Ok((seen, Gate { let_go }))
    }

    /// Lets one call return.
    pub(super) fn open_once(&self) {
        let _ = self.let_go.send(());
    }
}
