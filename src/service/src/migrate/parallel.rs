//! Works on many collections at once, so that their writes share commits.

use std::sync::mpsc;
use std::thread;

use parking_lot::Mutex;
use stratalog::Result;

use super::invalid;

/// Each thread spends most of its time waiting for a commit.
const THREADS: usize = 64;

/// Reports a number of records. It fails once any work has failed.
pub(super) type Report<'a> = &'a dyn Fn(u64) -> Result<()>;

/// Calls `work` for each of `items`, and returns the first error once the calls that are under way have ended.
/// `on_records` receives their reports on the calling thread.
pub(super) fn for_each<T: Sync>(
    items: &[T],
    work: impl Fn(&T, Report<'_>) -> Result<()> + Sync,
    mut on_records: impl FnMut(u64),
) -> Result<()> {
    let queue = Mutex::new(items.iter());
    let next = || queue.lock().next();
    let serve = |sender: mpsc::Sender<Result<Option<u64>>>| {
        let report = |records| sender.send(Ok(Some(records))).map_err(|_| invalid("the migration has ended"));
        while let Some(item) = next()
            && sender.send(work(item, &report).map(|()| None)).is_ok()
        {}
    };
    thread::scope(|scope| {
        let (sender, receiver) = mpsc::channel();
        for sender in std::iter::repeat_n(sender, THREADS.min(items.len())) {
            let spawned = thread::Builder::new().spawn_scoped(scope, move || serve(sender));
            spawned.map_err(|error| invalid(format!("cannot start a thread: {error}")))?;
        }
        receiver
            .into_iter()
            .try_for_each(|report| report.map(|records| records.into_iter().for_each(&mut on_records)))
    })
}
