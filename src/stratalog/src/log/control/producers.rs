//! Forgetting producers.

use crate::error::Result;
use crate::format::control::ProducerEntry;
use crate::ids::{ProducerId, SeqId};
use crate::log::maintenance::checkpoint::Checkpointer;
use crate::log::write::group_commit::Appender;

/// Implements [`Admin::forget_producers_by`](crate::Admin::forget_producers_by).
pub(crate) fn forget(
    appender: &Appender,
    checkpointer: &Checkpointer,
    committed: u64,
    upto: &dyn Fn(ProducerId) -> SeqId,
) -> Result<u64> {
    appender.check_running()?;
    let keep = |last: &ProducerEntry| last.first_seq > upto(last.id.producer).0.min(committed);
    let removed = {
        let _checkpoint_guard = checkpointer.lock();
        // The table may be large, so filter it outside the write lock. Only a checkpoint could replace
        // it.
        let table = appender.lock().sequencer.producers.table().clone();
        let table = table.filtered(keep);
        let producers = &mut appender.lock().sequencer.producers;
        let old_count = producers.count();
        producers.forget(keep, table);
        old_count - producers.count()
    };
    if removed > 0 {
        checkpointer.write(false)?;
    }
    Ok(removed)
}
