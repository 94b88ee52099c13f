//! Repairs the writes that a process makes after it has lost the lease, as when it was paused.
//!
//! Such a write can undo newer ones in a store without transactions, and the successor's next write hides that. The process
//! therefore reports it on the [board](crate::ingest::board), and the holder moves the store's position back to before it.

use super::rule::Standing;
use super::store::StoreResult;
use super::writer::Writer;
use crate::hub::{Interrupt, LeaseState};
use crate::ingest::board::LateWrite;
use crate::ingest::lease::{Lease, Term};
use crate::ingest::notes::Note;
use crate::sync::{Instant, thread};
use crate::{LogOffset, StreamName};

const LEASE_LOST: &str = "this process has lost the lease, so the one that has it delivers the batch";

impl Writer {
    /// Runs `work`, and reports its write if that may have come late. Before it writes, `work` must set its argument to the log
    /// offset after which the write could undo records.
    pub(super) fn under_lease<T>(
        &self,
        collection: &StreamName,
        work: impl FnOnce(&mut Option<LogOffset>) -> StoreResult<T>,
    ) -> StoreResult<T> {
        let mut at_risk = None;
        let Some(lease) = self.lease.get() else { return work(&mut at_risk) };
        let term = lease.term().ok_or(LEASE_LOST)?;
        // A write that has failed may have taken effect too.
        let result = work(&mut at_risk);
        match at_risk {
            Some(after) if !self.has_kept(lease, term) => {
                self.report_late_write(collection, after);
                Err(LEASE_LOST.into())
            }
            _ => result,
        }
    }

    /// Returns whether no other process can have had the lease since `term` began. If it has expired, the next renewal tells.
    fn has_kept(&self, lease: &Lease, term: Term) -> bool {
        let mut deadline = None;
        while lease.state_of(term) == LeaseState::Expired && deadline.is_none_or(|end| Instant::now() < end) {
            if self.interrupt.is_raised() {
                deadline.get_or_insert(Instant::now() + self.interrupt.grace());
            }
            thread::sleep(Interrupt::POLL_INTERVAL / 10);
        }
        lease.state_of(term) == LeaseState::Valid
    }

    /// Puts a late write on the board, and keeps trying until the feed ends.
    fn report_late_write(&self, collection: &StreamName, after: LogOffset) {
        let number = self.ingest.any_log().random();
        while let Err(error) =
            self.board().and_then(|board| board.add_late_write(collection.id(), after, number))
        {
            self.reports.late_write_unreported(collection, &error);
            if self.interrupt.is_raised() {
                return;
            }
            thread::sleep(10 * Interrupt::POLL_INTERVAL);
        }
    }

    /// Moves the store's position back to before a late write, so that the next comparison has the records delivered again.
    ///
    /// It then aborts the block. A store with transactions has rejected the write if that was late, and now ignores the report
    /// in the same way. A false alarm thus neither changes such a store, nor stops it if the records have been purged.
    pub(super) fn undo_late_write(&self, write: &LateWrite) -> StoreResult {
        let collection = write.collection.into();
        let mut moved = None;
        self.under_lease(&collection, |at_risk| {
            self.store.open_and_abort(&collection, |stored| {
                let (standing, extent) = self.look_up(write.collection, stored.position()?.as_deref())?;
                // An earlier repair may have moved the position back while this write was paused, which has then undone that.
                let note = Note::repair(self.ingest.backend()?, &self.cursor, write.collection);
                let after = match note.get()?[..] {
                    [earlier, last] if write.after <= last => write.after.min(earlier),
                    _ => write.after,
                };
                note.set(&[after, extent.last.offset])?;
                if let Standing::Known(position) | Standing::Deleted(position) | Standing::Lost(position) =
                    standing.after_late_write(after, &extent)
                {
                    *at_risk = Some(position.needs_after());
                    stored.write_position(&position.to_string())?;
                    moved = Some(extent);
                }
                Ok(())
            })
        })?;
        moved.inspect(|extent| self.reports.late_write(extent));
        Ok(self.board()?.remove_late_write(write)?)
    }
}
