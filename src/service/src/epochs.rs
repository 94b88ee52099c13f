//! Fencing for a log directory. PostgreSQL checks the epochs in its own transactions.
//!
//! A write holds its writer's lock until its position in the log is fixed, and a higher epoch takes the lock
//! exclusively. An older write therefore either precedes the newer one or is rejected.
//!
//! The epochs need not be durable. Only one process can write to a directory, and a request that has an epoch
//! also names the processes that may execute it.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use stratalog::Result;
use stratalog::internal::Epoch;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

/// The number of idle writers that are remembered. Only those that have abandoned a write count.
const MAX_WRITERS: usize = 1 << 16;

#[derive(Default)]
pub(crate) struct Epochs(Mutex<Writers>);

#[derive(Default)]
struct Writers {
    /// The highest epoch number of each writer, and the time of its latest write.
    entries: HashMap<u128, (Arc<RwLock<u64>>, u64)>,
    /// A logical clock that orders the entries for eviction.
    clock: u64,
    /// The number of entries at which to prune next.
    limit: usize,
}

impl Epochs {
    /// Admits a write, and keeps its writer's later epochs waiting until the guard is dropped.
    pub(crate) async fn admit(&self, epoch: Epoch) -> Result<OwnedRwLockReadGuard<u64>> {
        let lock = self.0.lock().get(epoch.writer);
        let mut highest = Arc::clone(&lock).read_owned().await;
        if *highest < epoch.number {
            drop(highest);
            let mut exclusive = lock.write_owned().await;
            *exclusive = epoch.number.max(*exclusive);
            highest = exclusive.downgrade();
        }
        if *highest > epoch.number { Err(stratalog::Error::Cancelled) } else { Ok(highest) }
    }
}

impl Writers {
    fn get(&mut self, writer: u128) -> Arc<RwLock<u64>> {
        if self.entries.len() > self.limit {
            self.prune();
            self.limit = 2 * self.entries.len();
        }
        self.clock += 1;
        let (lock, used_at) = self.entries.entry(writer).or_default();
        *used_at = self.clock;
        Arc::clone(lock)
    }

    /// Forgets the idle writers that are still in their first epoch, and the least recent of the others.
    fn prune(&mut self) {
        let is_busy = |lock: &Arc<RwLock<u64>>| Arc::strong_count(lock) > 1;
        self.entries.retain(|_, (lock, _)| is_busy(lock) || lock.try_read().is_ok_and(|number| *number > 0));
        let mut times: Vec<_> = self.entries.values().map(|(_, used_at)| *used_at).collect();
        if let Some(excess) = times.len().checked_sub(MAX_WRITERS) {
            let oldest_kept = *times.select_nth_unstable(excess).1;
            self.entries.retain(|_, (lock, used_at)| is_busy(lock) || *used_at >= oldest_kept);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    fn is_admitted(epochs: &Epochs, writer: usize, number: u64) -> bool {
        epochs.admit(Epoch { writer: writer as u128, number }).now_or_never().unwrap().is_ok()
    }

    #[test]
    fn higher_epoch_waits_for_admitted_writes() {
        let epochs = Epochs::default();
        let old = epochs.admit(Epoch { writer: 1, number: 0 }).now_or_never().unwrap().unwrap();
        assert!((2..100).all(|writer| is_admitted(&epochs, writer, 0)));
        let mut new = pin!(epochs.admit(Epoch { writer: 1, number: 1 }));
        assert!(new.as_mut().now_or_never().is_none());
        drop(old);
        drop(new.now_or_never().unwrap().unwrap());
        assert!(!is_admitted(&epochs, 1, 0));
    }

    #[test]
    fn only_the_least_recent_writers_are_forgotten() {
        let epochs = Epochs::default();
        let count = 3 * MAX_WRITERS;
        assert!((0..count).all(|writer| is_admitted(&epochs, writer, 1)));
        assert!(epochs.0.lock().entries.len() <= 2 * MAX_WRITERS + 1);
        assert!(!is_admitted(&epochs, count - MAX_WRITERS, 0));
    }
}
