//! Which thread waits for which subscription to run no longer.

use std::collections::HashMap;

use crate::sync::thread::ThreadId;

#[derive(Debug, Default)]
pub(super) struct WaitGraph {
    awaited: HashMap<ThreadId, u64>,
}

impl WaitGraph {
    /// `thread` is about to wait until `key` no longer runs. False if that would never be: the thread
    /// that runs it waits, through others maybe, for a subscription that `thread` runs.
    pub(super) fn begin(
        &mut self,
        thread: ThreadId,
        key: u64,
        runner: impl Fn(u64) -> Option<ThreadId>,
    ) -> bool {
        let mut awaited = key;
        while let Some(runner) = runner(awaited) {
            if runner == thread {
                return false;
            }
            match self.awaited.get(&runner) {
                Some(next) => awaited = *next,
                None => break,
            }
        }
        self.awaited.insert(thread, key);
        true
    }

    pub(super) fn end(&mut self, thread: ThreadId) {
        self.awaited.remove(&thread);
    }
}
