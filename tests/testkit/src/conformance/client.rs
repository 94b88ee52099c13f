//! The backend under test, with the calls that most checks make.

use std::ops::{Deref, Range};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;

use super::samples::{collection, records};
use super::seen::Seen;
use super::{Backend, Fallible};
use stratalog::ingest::{
    Consume, Consumer as _, Ingest, LogRecord, OperationRecord, PendingSubmit, Producer as _, Result,
    SubmitOptions,
};
use stratalog::{
    Appended, ConsumeError, Cursor, LogOffset, Pull, PullOptions, PurgePoint, SeqId, StreamId,
    SubscribeOptions, SubscriptionId,
};

#[derive(Clone)]
pub(super) struct Client {
    ingest: Ingest,
    interceptor: Option<Arc<dyn Interceptor>>,
    /// See [`Backend::has_one_order`].
    pub(super) has_one_order: bool,
}

impl Deref for Client {
    type Target = Ingest;

    fn deref(&self) -> &Self::Target {
        &self.ingest
    }
}

macro_rules! intercepted {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $output:ty;)*) => {
        /// Replaces methods of [`Ingest`], to verify that the suite detects faulty implementations.
        #[allow(missing_docs, clippy::missing_errors_doc)]
        pub trait Interceptor: Send + Sync {
            $(fn $name(&self, $($arg: $type),*) -> Result<$output>;)*
        }

        impl Client {
            $(pub(super) fn $name(&self, $($arg: $type),*) -> Result<$output> {
                match &self.interceptor {
                    Some(interceptor) => interceptor.$name($($arg),*),
                    None => self.ingest.$name($($arg),*),
                }
            })*
        }
    };
}

intercepted! {
    fn submit_embedding(id: StreamId, record: &OperationRecord) -> SeqId;
    fn submit_embeddings(id: StreamId, records: &[OperationRecord]) -> Vec<SeqId>;
    fn submit_with(id: StreamId, records: &[OperationRecord], options: &SubmitOptions) -> Appended;
    fn submit_async(id: StreamId, records: &[OperationRecord], options: &SubmitOptions) -> PendingSubmit;
    fn purge_log(id: StreamId) -> Option<PurgePoint>;
    fn purge_upto(id: StreamId, seq_id: SeqId) -> PurgePoint;
    fn delete_log(id: StreamId) -> ();
    fn subscribe(id: StreamId, options: SubscribeOptions, consume: Consume) -> SubscriptionId;
    fn unsubscribe(id: &SubscriptionId) -> ();
    fn pull(id: StreamId, options: PullOptions) -> Pull;
    fn advance_cursor(id: StreamId, name: &str, seq_id: SeqId) -> Cursor;
    fn reset() -> ();
    fn close() -> ();
}

impl Client {
    pub(super) fn of(backend: &dyn Backend) -> Client {
        Client {
            ingest: backend.ingest(),
            interceptor: backend.interceptor(),
            has_one_order: backend.has_one_order(),
        }
    }

    /// Opens the backend again; `None` if it forgets.
    pub(super) fn restarted(backend: &mut dyn Backend) -> Result<Option<Client>> {
        let has_one_order = backend.has_one_order();
        Ok(backend.restart()?.map(|ingest| Client {
            ingest,
            interceptor: backend.interceptor(),
            has_one_order,
        }))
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
