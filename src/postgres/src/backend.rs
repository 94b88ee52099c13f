//! A log in PostgreSQL, as its users hold it.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use stratalog::ingest::{Cancellation, Result};
use stratalog::{Error, StreamId, Subscriptions};
use tokio::runtime::{self, Handle, Runtime};
use tokio::task;
use tokio::time::Instant;

use crate::append::Queue;
use crate::database::{CANCELLATION, Database};
use crate::feed::PostgresFeed;
use crate::known::Known;
use crate::options::PostgresOptions;
use crate::pool::Pool;
use crate::session::Way;
use crate::{address, migrate, shards, tls, watch};

/// [`Ingest`](stratalog::ingest::Ingest) over a log in PostgreSQL.
///
/// Clones are handles on the same one; it ends when [`close`](stratalog::ingest::Ingest::close) is called or the last
/// handle goes. The log goes on.
///
/// Every call may be made from any thread; it blocks, but for
/// [`submit_async`](stratalog::ingest::Producer::submit_async) without a
/// [`NoneWritten`](stratalog::ingest::Condition::NoneWritten). While no leader answers, a call is tried again until its
/// [deadline](PostgresOptions::deadline) is over. Then it fails with [`Error::Unreachable`] if nothing was written for
/// certain, and otherwise with [`Error::OutcomeUnknown`].
#[derive(Clone)]
pub struct PostgresIngest(pub(crate) Arc<State>);

pub(crate) struct State {
    pub(crate) core: Arc<Core>,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) options: PostgresOptions,
}

/// What subscriptions read from, too.
pub(crate) struct Core {
    /// By their names.
    databases: Vec<Database>,
    pub(crate) known: Known,
    pub(crate) queue: Queue,
    pub(crate) log_id: String,
    longest: Duration,
    threads: Handle,
    /// `None` once it is closed.
    runtime: Mutex<Option<Runtime>>,
}

impl PostgresIngest {
    /// Connects to a log with default options: see [`PostgresOptions::connect`].
    ///
    /// # Errors
    /// As there.
    pub fn connect(address: &str) -> Result<PostgresIngest> {
        PostgresOptions::new().connect(address)
    }

    /// Where the log is, without passwords.
    #[must_use]
    pub fn address(&self) -> String {
        let all = self.0.core.databases.iter().map(|one| match one.name.as_str() {
            "" => one.address().to_owned(),
            name => format!("{name}={}", one.address()),
        });
        all.collect::<Vec<_>>().join(" ")
    }

    /// Every collection that ever had a record.
    ///
    /// # Errors
    /// As reading.
    pub fn collections(&self) -> Result<Vec<StreamId>> {
        self.0.core.wait(|core| async move { Ok(core.collections().await?) })
    }

    /// Removes the rows of purged records, and returns when they are gone. Otherwise that is done beside the calls, for as
    /// long as a program has the log open.
    ///
    /// # Errors
    /// [`Error::Closed`]. What can't be removed now is removed later.
    pub fn remove_purged(&self) -> Result<()> {
        self.0.core.wait(|core| async move {
            core.free_all().await;
            Ok(())
        })
    }

    /// Whether a text looks like an address of such a log.
    #[must_use]
    pub fn is_address(text: &str) -> bool {
        address::is_one(text)
    }

    pub(crate) fn open(address: &str, options: &PostgresOptions) -> Result<PostgresIngest> {
        let addresses = address::parse(address)?;
        let mut databases = Vec::new();
        for address in addresses {
            let (tls, schema) =
                (tls::of(&address)?, address.schema.as_ref().unwrap_or(&options.schema).clone());
            let name = address.name.clone();
            let way = Way {
                address,
                tls,
                schema,
                one_node_is_enough: options.one_node_is_enough,
                log_id: OnceLock::new(),
            };
            databases.push(Database::new(name, Pool::new(way, options.connections)));
        }
        let threads = runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("stratalog-postgres")
            .enable_all()
            .build()
            .map_err(|error| {
                Error::Invalid(format!("expected threads for the connections, found none: {error}"))
            })?;
        let until = Instant::now() + options.deadline;
        let opened = wait(threads.handle(), async move {
            let log_id = migrate::open(&databases, until).await?;
            Ok::<_, Error>((databases, log_id.to_string()))
        });
        let (databases, log_id) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                threads.shutdown_background();
                return Err(error.into());
            }
        };
        let core = Arc::new(Core {
            databases,
            known: Known::default(),
            queue: Queue::default(),
            log_id,
            longest: options.deadline,
            threads: threads.handle().clone(),
            runtime: Mutex::new(Some(threads)),
        });
        let subscriptions = Subscriptions::new(Arc::new(PostgresFeed(Arc::clone(&core))), &options.hub)?;
        let state = Arc::new(State { core, subscriptions, options: options.clone() });
        for place in 0..state.core.databases.len() {
            state.core.run(watch::run(Arc::downgrade(&state), place));
        }
        state.core.run(watch::clean(Arc::downgrade(&state.core)));
        Ok(PostgresIngest(state))
    }
}

impl Core {
    /// The database that has a collection.
    pub(crate) fn of(&self, id: StreamId) -> &Database {
        let names = self.databases.iter().map(|database| database.name.as_str());
        &self.databases[shards::home(names, id)]
    }

    pub(crate) fn all(&self) -> &[Database] {
        &self.databases
    }

    /// When a call that begins now has to end.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.longest
    }

    pub(crate) fn check_open(&self) -> stratalog::Result<()> {
        if self.runtime.lock().is_some() { Ok(()) } else { Err(Error::Closed) }
    }

    /// Runs `work` on threads of its own, until it ends or the log is closed.
    pub(crate) fn run(&self, work: impl Future<Output = ()> + Send + 'static) {
        // Boxed: else the runtime is compiled again for each kind of work.
        let work: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(work);
        drop(self.threads.spawn(work));
    }

    /// Runs `work` there, and waits for it, on whatever thread.
    pub(crate) fn wait<T, E, F>(self: &Arc<Self>, work: impl FnOnce(Arc<Core>) -> F) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        self.check_open()?;
        wait(&self.threads, CANCELLATION.scope(Cancellation::current(), work(Arc::clone(self))))
    }

    /// Does what blocks, on whatever thread.
    pub(crate) fn block<T>(&self, work: impl FnOnce() -> T) -> T {
        block(&self.threads, work)
    }

    /// Ends all connections, and with them the calls that are on their way.
    pub(crate) fn close(&self) {
        if let Some(runtime) = self.runtime.lock().take() {
            // It does not wait for them: this may be one of its own threads.
            runtime.shutdown_background();
        }
        self.databases.iter().for_each(|database| database.pool.close());
    }
}

fn wait<T, E, F>(threads: &Handle, work: F) -> Result<T, E>
where
    T: Send + 'static,
    E: From<Error> + Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let (tell, told) = mpsc::sync_channel(1);
    let work: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(async move { drop(tell.send(work.await)) });
    drop(threads.spawn(work));
    block(threads, || told.recv()).unwrap_or_else(|_| Err(Error::Closed.into()))
}

/// Wakers and observers run on the log's own threads. Another thread does the work of one that blocks.
fn block<T>(threads: &Handle, work: impl FnOnce() -> T) -> T {
    match Handle::try_current() {
        Ok(current) if current.id() == threads.id() => task::block_in_place(work),
        _ => work(),
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for PostgresIngest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PostgresIngest").field(&self.address()).finish()
    }
}
