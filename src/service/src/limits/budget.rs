//! The memory budget that all connections share.
//!
//! The budget is divided in fixed proportions, so that no kind of call can take the memory of another. Calls
//! cannot deadlock, because each reserves from a queue only once at a time, and in the order of [`Queue`]. A stream
//! that reads ahead keeps processing, and so releasing, its earlier messages while it waits.

use std::future::pending;
use std::time::Duration;

use parking_lot::Mutex;
use stratalog_proto::status::overloaded;
use tokio::sync::Notify;
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::warn;

use super::call_resources::CALL;
use super::{Pool, Reservation};
use crate::config::Limits;
use crate::throttle::Throttle;

/// While memory is short, the client timeout is divided by this factor.
const SHORTAGE_TIMEOUT_DIVISOR: u32 = 6;
/// The interval at which a waiting call reports that memory is still short.
const SHORTAGE_INTERVAL: Duration = Duration::from_millis(250);

/// Memory that calls wait for, in order.
#[derive(Clone, Copy)]
pub(crate) enum Queue {
    /// Holds request messages as they were received. A client decides how fast it sends them.
    Uploads,
    /// Holds the decoded, converted and encoded forms of requests. Only the log can delay their release.
    Writes,
    /// Holds responses. A client decides how fast it reads them.
    Reads,
}

/// Memory that calls cannot wait for, because they use it while they wait or for an unlimited time.
#[derive(Clone, Copy)]
pub(crate) enum Quota {
    /// Covers unary calls that return records.
    ReadCalls,
    /// Covers streams that do not write, and the collections that they watch.
    ReadStreams,
    WriteStreams,
    /// Covers the part of a unary request that a client may send before the service is ready for it.
    Windows,
    OtherCalls,
}

/// Hands out memory, and decides how long a stalled client may hold it.
pub(crate) struct Budget {
    /// The parent of the quotas.
    calls: Pool,
    read_calls: Pool,
    read_streams: Pool,
    write_streams: Pool,
    windows: Pool,
    uploads: Pool,
    /// The parent of `writes` and `reads`, which lets a single call exceed its half.
    work: Pool,
    writes: Pool,
    reads: Pool,
    /// Separate pools let small messages overtake large ones, whose clients may be slow.
    small_uploads: Pool,
    small_reads: Pool,
    window_bytes: u32,
    client_timeout: Duration,
    last_shortage: Mutex<Option<Instant>>,
    shortage: Notify,
    shutdown: CancellationToken,
    warnings: Throttle,
}

impl Budget {
    /// Creates a budget that refuses to wait once `shutdown` is cancelled.
    pub(crate) fn new(limits: &Limits, shutdown: CancellationToken) -> Self {
        // Six units hold the largest message, which is at most a sixth of the budget.
        let unit = limits.max_memory_bytes / 32;
        let calls = Pool::new(12 * unit);
        let work = Pool::new(12 * unit);
        let windows = calls.part(4 * unit);
        Budget {
            // The two kinds of reads together leave a quarter of `calls` for writes and health checks.
            read_calls: calls.part(3 * unit),
            read_streams: calls.part(6 * unit),
            write_streams: calls.part(6 * unit),
            window_bytes: (windows.capacity() / 256).clamp(64 << 10, 1 << 20) as u32,
            windows,
            calls,
            uploads: Pool::new(6 * unit),
            writes: work.part(6 * unit),
            reads: work.part(6 * unit),
            work,
            small_uploads: Pool::new(unit),
            small_reads: Pool::new(unit),
            client_timeout: limits.client_timeout(),
            last_shortage: Mutex::default(),
            shortage: Notify::new(),
            shutdown,
            warnings: Throttle::default(),
        }
    }

    pub(crate) fn reserved(&self) -> u64 {
        let pools = [&self.calls, &self.uploads, &self.work, &self.small_uploads, &self.small_reads];
        pools.into_iter().map(Pool::reserved).sum()
    }

    /// Returns the HTTP/2 flow control window of a request.
    pub(crate) fn stream_window(&self) -> u32 {
        self.window_bytes
    }

    /// Returns the HTTP/2 flow control window of a connection with up to `streams` requests.
    ///
    /// The requests that wait for memory cannot fill it. Otherwise they would block the requests that have
    /// their memory, and that must complete to release it.
    pub(crate) fn connection_window(&self, streams: u32) -> u32 {
        self.window_bytes.saturating_mul(streams.saturating_add(1)).min(i32::MAX as u32)
    }

    /// Returns a limit for the messages that one connection is sending or has in [`Queue::Uploads`], so that
    /// connections take turns.
    pub(crate) fn connection_uploads(&self) -> Pool {
        Pool::new(self.uploads.capacity() / 4)
    }

    /// Returns the largest reservation that fits in the share of `queue`.
    pub(super) fn capacity(&self, queue: Queue) -> u64 {
        self.pools(queue).0.capacity()
    }

    /// Returns the largest reservation for which `queue` accepts a request.
    pub(crate) fn max_reservation(&self, queue: Queue) -> u64 {
        self.pools(queue).0.max_reservation()
    }

    /// Returns the largest upload or read that does not have to wait for large ones.
    pub(super) fn small_bytes(&self) -> u64 {
        self.small_reads.capacity() / 4
    }

    fn pools(&self, queue: Queue) -> (&Pool, Option<&Pool>) {
        match queue {
            Queue::Uploads => (&self.uploads, Some(&self.small_uploads)),
            Queue::Writes => (&self.writes, None),
            Queue::Reads => (&self.reads, Some(&self.small_reads)),
        }
    }

    /// Reserves memory unless that requires waiting.
    pub(crate) fn try_reserve(&self, queue: Queue, bytes: u64) -> Option<Reservation> {
        let (main, small) = self.pools(queue);
        let reservation = (bytes <= main.max_reservation()).then(|| main.try_acquire(bytes))?;
        reservation.or_else(|| small.filter(|_| bytes <= self.small_bytes())?.try_acquire(bytes))
    }

    /// Waits for memory. Fails with `RESOURCE_EXHAUSTED` if there can never be enough, and otherwise like
    /// [`wait`](Self::wait).
    pub(crate) async fn reserve(&self, queue: Queue, bytes: u64) -> Result<Reservation, Status> {
        if let Some(reservation) = self.try_reserve(queue, bytes) {
            return Ok(reservation);
        }
        let (main, small) = self.pools(queue);
        check_size(bytes, main.max_reservation())?;
        let Some(small) = small.filter(|_| bytes <= self.small_bytes()) else {
            return self.wait(main.acquire(bytes)).await;
        };
        self.wait(async {
            tokio::select! {
                reservation = main.acquire(bytes) => reservation,
                reservation = small.acquire(bytes) => reservation,
            }
        })
        .await
    }

    /// Awaits `acquire`, and reports a shortage meanwhile. Fails with `UNAVAILABLE` on shutdown, and shortly
    /// before the call's deadline, so that the client learns that the call was not executed.
    pub(crate) async fn wait(
        &self,
        acquire: impl Future<Output = Result<Reservation, Status>>,
    ) -> Result<Reservation, Status> {
        let expired = async {
            let Ok((Some(deadline), _)) = CALL.try_with(|call| *call) else { return pending().await };
            time::sleep(Instant::from_std(deadline).duration_since(Instant::now()) / 10 * 9).await;
        };
        let report = async {
            loop {
                self.report_shortage();
                time::sleep(SHORTAGE_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            reservation = acquire => reservation,
            () = self.shutdown.cancelled() => Err(overloaded("it is shutting down")),
            () = expired => Err(self.refuse("its deadline is about to expire")),
            never = report => never,
        }
    }

    /// Reserves memory without waiting. Fails with `UNAVAILABLE` if it is in use, and with
    /// `RESOURCE_EXHAUSTED` if there can never be enough.
    pub(crate) fn admit(&self, quota: Quota, bytes: u64) -> Result<Reservation, Status> {
        let pool = self.quota(quota);
        check_size(bytes, pool.capacity())?;
        pool.try_acquire(bytes).ok_or_else(|| self.refuse("too many others are in progress"))
    }

    fn quota(&self, quota: Quota) -> &Pool {
        match quota {
            Quota::ReadCalls => &self.read_calls,
            Quota::ReadStreams => &self.read_streams,
            Quota::WriteStreams => &self.write_streams,
            Quota::Windows => &self.windows,
            Quota::OtherCalls => &self.calls,
        }
    }

    /// Grows a reservation from `quota` to `bytes`. Fails like [`admit`](Self::admit).
    pub(crate) fn grow(&self, quota: Quota, reservation: &mut Reservation, bytes: u64) -> Result<(), Status> {
        if bytes > reservation.bytes() {
            check_size(bytes, self.quota(quota).capacity())?;
            reservation.merge(self.admit(quota, bytes - reservation.bytes())?);
        }
        Ok(())
    }

    /// Returns how long a client may be inactive before its resources can be given to another client.
    pub(crate) fn grace_period(&self) -> Duration {
        self.client_timeout / SHORTAGE_TIMEOUT_DIVISOR
    }

    /// Returns whether memory has been short after the grace period that began at `since`.
    pub(crate) fn is_needed(&self, since: Instant) -> bool {
        self.last_shortage.lock().is_some_and(|shortage| shortage > since + self.grace_period())
    }

    /// Completes after the client timeout that began at `since`, or after the grace period if memory is short.
    pub(crate) async fn stalled(&self, since: Instant) {
        let needed = async {
            time::sleep(self.grace_period().saturating_sub(since.elapsed())).await;
            if !self.is_needed(since) {
                self.shortage.notified().await;
            }
        };
        let _ = time::timeout(self.client_timeout.saturating_sub(since.elapsed()), needed).await;
    }

    fn report_shortage(&self) {
        *self.last_shortage.lock() = Some(Instant::now());
        self.shortage.notify_waiters();
    }

    fn refuse(&self, reason: &str) -> Status {
        self.report_shortage();
        if let Some(suppressed) = self.warnings.admit() {
            warn!(suppressed, "rejected a request because limits.max_memory_bytes is reached and {reason}");
        }
        overloaded("limits.max_memory_bytes is reached")
    }
}

fn check_size(bytes: u64, limit: u64) -> Result<(), Status> {
    if bytes <= limit {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "the request needs more than {limit} bytes of memory; use smaller batches or raise \
         limits.max_memory_bytes"
    )))
}
