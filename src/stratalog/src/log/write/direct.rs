//! The direct write, by which a blocking append commits its own batch if the log is idle and needs no sync.
//!
//! The thread becomes the leader, as in a [group commit](super::group_commit), but writes straight from the batch.

use std::mem;

use crate::batch::Batch;
use crate::error::Result;
use crate::format::frame::{self, FrameHeader};
use crate::ids::StreamId;
use crate::log::cancellation::Cancellation;
use crate::log::write::completion::Ticket;
use crate::log::write::group::CommitGroup;
use crate::log::write::group_commit::{Appender, Caller, PanicGuard, WriteGuard};
use crate::log::write::sequencer::{FrameStamp, UndoEntry};
use crate::log::write::staging::{WriteState, WriteTarget, append_result};
use crate::log::write::writer::{WriteFailure, WriteProgress};
use crate::log::write::{Append, Appended};
use crate::sync::OrderedMutexGuard;

impl Appender {
    /// Prepares a [direct write](Self::write_direct), or returns `None` if the batch must be enqueued.
    #[inline]
    pub(super) fn try_stage_direct(
        &self,
        state: &mut WriteState,
        append: &Append<'_>,
    ) -> Result<Option<FrameHeader>> {
        let is_ready = state.stopped.is_none() && !state.target.volume_full && state.is_idle();
        if !is_ready || append.batch.is_empty() || state.name_to_store(append).is_some() {
            return Ok(None);
        }
        Cancellation::check_current()?;
        state.check_conditions(append, self.options.max_producers)?;
        self.request_witness(state);
        state.stage_direct(append.stream.id(), append.batch, self.stamp())
    }

    /// Leads the commit of a single frame that needs no sync.
    ///
    /// This avoids the extra copy and the handoff of a group commit, which dominate the cost of a small append.
    #[inline]
    pub(super) fn write_direct<'a>(
        &'a self,
        mut state: WriteGuard<'a>,
        direct_write: Option<OrderedMutexGuard<'_, ()>>,
        header: &FrameHeader,
        body: &[u8],
    ) -> Result<Appended> {
        state.leader.begin();
        let mut active = state.target.active.take();
        let encoded = mem::take(&mut state.header_buffer);
        drop(state);

        let guard = PanicGuard { appender: self, group: None };
        let failure = self.writer.write_frame(&mut active, header, &encoded, body).err();
        mem::forget(guard);

        let mut state = self.lock();
        state.target.active = active;
        state.header_buffer = encoded;
        drop(direct_write);
        if failure.is_some() || state.stopped.is_some() || !state.group.is_empty() {
            return self.finish_direct(state, header, failure);
        }
        state.leader.end(0);
        state.sequencer.uncommitted.clear();
        self.group_finished.notify_all();
        drop(state);
        self.observers.committed([header.stream].into_iter());
        Ok(append_result(header))
    }

    /// Ends a direct write that failed or that other threads are waiting for.
    #[cold]
    fn finish_direct<'a>(
        &'a self,
        state: WriteGuard<'a>,
        header: &FrameHeader,
        failure: Option<WriteFailure>,
    ) -> Result<Appended> {
        let group = CommitGroup::default();
        let ticket = Ticket::new(&group.completion, header.first_seq);
        let next_seq = if failure.is_some() { header.first_seq } else { header.next_seq() };
        let state = self.finish(state, group, WriteProgress { next_seq, bytes: 0, sync_time: None, failure });
        if self.has_committer() {
            drop(self.delegate(state));
        } else {
            drop(self.drive(state, Caller::Opportunistic));
        }
        ticket.wait().map(|()| append_result(header))
    }
}

impl WriteState {
    /// Assigns SeqIds to a batch that bypasses the group, and encodes its header into `header_buffer`. Returns
    /// `None` unless the batch fits into the active segment and needs no sync first. The log must be idle.
    fn stage_direct(
        &mut self,
        stream: StreamId,
        batch: &Batch,
        stamp: FrameStamp,
    ) -> Result<Option<FrameHeader>> {
        let len = batch.frame_bytes() as u64;
        let WriteTarget { position: Some(tail), active: Some(active), .. } = &mut self.target else {
            return Ok(None);
        };
        if active.position != tail.position || tail.position + len > tail.capacity.min(active.checked_upto) {
            return Ok(None);
        }
        let previous = self.sequencer.streams.find(&stream);
        let header = self.sequencer.batch_header(stream, batch, previous, stamp)?;
        self.header_buffer.clear();
        let seed = frame::seed(tail.salt, tail.position);
        header.encode_into(batch.table().iter().copied(), None, seed, &mut self.header_buffer);
        tail.position += len;
        let undo = UndoEntry { first_seq: header.first_seq, stream, previous, producer: None };
        self.sequencer.uncommitted.push_back(undo);
        self.advance(previous, stream, &header);
        Ok(Some(header))
    }
}
