//! A minimal group commit, for the disk baseline and for engines that allow only one writer.

use anyhow::{Result, anyhow};
use parking_lot::{Condvar, Mutex, MutexGuard};

/// The records of several producers, concatenated.
#[derive(Debug, Default)]
pub struct Group {
    pub(crate) bytes: Vec<u8>,
    lengths: Vec<usize>,
}

impl Group {
    /// Returns the records in arrival order.
    pub fn records(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.bytes.as_slice();
        self.lengths.iter().map_while(move |len| rest.split_off(..*len))
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.lengths.clear();
    }
}

/// Shares one writer among many producers. The first waiting producer becomes the leader and commits
/// the records of all others.
pub struct GroupCommit<W> {
    state: Mutex<State>,
    /// Indexed by the parity of the group number, so that a commit does not wake the whole next group.
    committed: [Condvar; 2],
    writer: Mutex<W>,
    commit: fn(&mut W, &Group) -> Result<()>,
}

#[derive(Default)]
struct State {
    staged: Group,
    /// The previous group's buffers, kept to avoid allocating.
    spare: Group,
    started_groups: usize,
    finished_groups: usize,
    error: Option<anyhow::Error>,
}

impl<W> GroupCommit<W> {
    /// Wraps `writer`. The leader calls `commit` to make each group durable.
    pub fn new(writer: W, commit: fn(&mut W, &Group) -> Result<()>) -> Self {
        Self { state: Mutex::default(), committed: Default::default(), writer: Mutex::new(writer), commit }
    }

    /// Locks the writer for direct use.
    pub fn writer(&self) -> MutexGuard<'_, W> {
        self.writer.lock()
    }

    /// Blocks until `records` are committed.
    ///
    /// # Errors
    /// Fails if this commit or an earlier one failed.
    pub fn append(&self, records: &[&[u8]]) -> Result<()> {
        let mut state = self.state.lock();
        for record in records {
            state.staged.bytes.extend_from_slice(record);
            state.staged.lengths.push(record.len());
        }
        let number = state.started_groups;
        let this_group = &self.committed[number % 2];
        let next_group = &self.committed[(number + 1) % 2];
        loop {
            if let Some(error) = &state.error {
                next_group.notify_all();
                return Err(anyhow!("group commit failed: {error:#}"));
            }
            if state.finished_groups > number {
                return Ok(());
            }
            if state.started_groups > state.finished_groups {
                this_group.wait(&mut state);
                continue;
            }
            state.started_groups += 1;
            let mut group = std::mem::take(&mut state.spare);
            std::mem::swap(&mut group, &mut state.staged);
            state.error =
                MutexGuard::unlocked(&mut state, || (self.commit)(&mut self.writer(), &group)).err();
            group.clear();
            state.spare = group;
            state.finished_groups += 1;
            this_group.notify_all();
            next_group.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_appends_are_committed_exactly_once() {
        let group_commit = GroupCommit::new(Vec::new(), |committed, group| {
            std::thread::sleep(std::time::Duration::from_micros(50));
            committed.extend(group.records().map(<[u8]>::to_vec));
            Ok(())
        });
        std::thread::scope(|scope| {
            for thread in 0..8_u8 {
                let group_commit = &group_commit;
                scope.spawn(move || {
                    for n in 0..50 {
                        group_commit.append(&[&[thread], &[thread, n]]).unwrap();
                    }
                });
            }
        });
        let mut records = group_commit.writer();
        assert_eq!(records.len(), 800);
        records.sort();
        records.dedup();
        assert_eq!(records.len(), 8 + 400);
    }
}
