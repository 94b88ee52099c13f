//! The backend under test, with the calls that most checks make.

use std::ops::{Deref, Range};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;

use super::samples::{collection, records};
use super::seen::Seen;
use super::{Backend, Fallible};
use stratalog::ingest::{Ingest, LogRecord, Result};
use stratalog::{ConsumeError, SubscribeOptions};
use stratalog::{LogOffset, SeqId};

#[derive(Clone)]
pub(super) struct Client {
    ingest: Arc<dyn Ingest>,
    /// See [`Backend::has_one_order`].
    pub(super) has_one_order: bool,
}

impl Deref for Client {
    type Target = dyn Ingest;

    fn deref(&self) -> &Self::Target {
        &*self.ingest
    }
}

impl Client {
    pub(super) fn of(backend: &dyn Backend) -> Client {
        Client { ingest: backend.ingest(), has_one_order: backend.has_one_order() }
    }

    /// Opens the backend again; `None` if it forgets.
    pub(super) fn restarted(backend: &mut dyn Backend) -> Result<Option<Client>> {
        let has_one_order = backend.has_one_order();
        Ok(backend.restart()?.map(|ingest| Client { ingest, has_one_order }))
    }

    /// Submits the records of these numbers to collection `n`, as one batch.
    pub(super) fn submit(&self, n: u64, numbers: Range<u64>) -> Result<Vec<SeqId>> {
        self.submit_embeddings(collection(n), &records(numbers))
    }

    /// The newest SeqId that collection `n` can have.
    pub(super) fn newest(&self, n: u64) -> Result<SeqId> {
        match self.has_one_order {
            true => Ok(self.status()?.newest_seq_id),
            false => Ok(self.collection(collection(n))?.newest_seq_id),
        }
    }

    /// What collection `n` holds, up to the newest SeqId.
    pub(super) fn read(&self, n: u64) -> Fallible<Vec<LogRecord>> {
        self.read_after(n, SeqId(0))
    }

    /// As [`read`](Self::read), after `start`.
    pub(super) fn read_after(&self, n: u64, start: SeqId) -> Fallible<Vec<LogRecord>> {
        let newest = self.newest(n)?;
        if start >= newest {
            return Ok(Vec::new());
        }
        let mut seen = self.seen(n, SubscribeOptions::new().start(start).end(newest))?;
        seen.ended(self)?;
        Ok(seen.so_far())
    }

    /// Subscribes a consumer that takes everything.
    pub(super) fn seen(&self, n: u64, options: SubscribeOptions) -> Result<Seen> {
        self.calling(n, options, |_| Ok(()))
    }

    /// Subscribes a consumer that does this in each call. The call is seen when it is done.
    pub(super) fn calling(
        &self,
        n: u64,
        options: SubscribeOptions,
        mut act: impl FnMut(&[LogRecord]) -> std::result::Result<(), ConsumeError> + Send + 'static,
    ) -> Result<Seen> {
        let (tell, calls) = mpsc::channel();
        let consume = move |records: &[LogRecord]| {
            let done = act(records);
            // A check that no longer receives has what it wanted.
            let _ = tell.send(records.to_vec());
            done
        };
        Seen::of(self.subscribe(collection(n), options, Box::new(consume)), calls)
    }

    /// SeqId and log_offset of a cursor of collection `n`.
    pub(super) fn cursor(&self, n: u64, name: &str) -> Result<Option<(SeqId, LogOffset)>> {
        let cursor = self.cursors(collection(n))?.into_iter().find(|cursor| cursor.name == name);
        Ok(cursor.map(|cursor| (cursor.seq_id, cursor.log_offset)))
    }

    /// Starts so many threads that all do this at the same time, each with its number.
    pub(super) fn threads<T: Send + 'static>(
        &self,
        count: u64,
        act: impl Fn(&Client, u64) -> T + Clone + Send + 'static,
    ) -> Threads<T> {
        let together = Arc::new(Barrier::new(count as usize));
        let start = |n| {
            let (client, together, act) = (self.clone(), Arc::clone(&together), act.clone());
            thread::spawn(move || {
                together.wait();
                act(&client, n)
            })
        };
        Threads((0..count).map(start).collect())
    }
}

pub(super) struct Threads<T>(Vec<thread::JoinHandle<T>>);

impl<T> Threads<T> {
    /// What each of them returned.
    pub(super) fn join(self) -> Fallible<Vec<T>> {
        self.0.into_iter().map(|thread| thread.join().map_err(|_| "a producer panicked".into())).collect()
    }
}
