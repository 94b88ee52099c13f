//! What the leader shows may still be lost: it shows a commit that no longer waits for its standbys, and after a restart
//! all of them. So nothing is shown to a reader until a later commit has been waited for.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

/// Numbers the commits that readers wait for. All that wait at one time share one.
#[derive(Debug, Default)]
pub(crate) struct Barrier {
    begun: AtomicU64,
    /// The newest that has ended, and the timeline it was on.
    ended: Mutex<(u64, u32)>,
}

impl Barrier {
    /// Returns the timeline of a commit that was begun after this call: of `commit`, or one that another call made.
    pub(crate) async fn wait<E>(&self, commit: impl Future<Output = Result<u32, E>>) -> Result<u32, E> {
        let due = self.begun.load(Ordering::SeqCst) + 1;
        let mut ended = self.ended.lock().await;
        if ended.0 < due {
            let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
            *ended = (number, commit.await?);
        }
        Ok(ended.1)
    }
}
