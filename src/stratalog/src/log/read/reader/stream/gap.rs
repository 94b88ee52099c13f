//! Explains why a stream reader has not found the records that it expected.

use std::ops::Range;
use std::sync::Arc;

use super::StreamPosition;
use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::frame::FrameHeader;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::metadata::Metadata;
use crate::log::read::reader::Reader;
use crate::log::read::source::RecordSource;

/// The signs that a stream reader may have passed lost records.
#[derive(Default)]
pub(super) struct Evidence {
    /// Corruption that it has skipped. The next valid frame shows whether that affects the range.
    pub(super) corruption: Option<Error>,
    /// Whether it has used an index that lacks corrupt frames, so it may have passed some unseen.
    pub(super) saw_unindexed: bool,
    /// Whether it has been in a rewritten segment since the last record.
    pub(super) saw_rewritten: bool,
}

impl Evidence {
    pub(super) fn suspects_corruption(&self) -> bool {
        self.corruption.is_some() || self.saw_unindexed
    }

    /// Returns whether a repair may have removed records with these SeqIds.
    pub(super) fn may_have_removed(&self, metadata: &Metadata, seq_ids: Range<u64>) -> bool {
        self.saw_rewritten || metadata.read().any_freed_in(seq_ids.start, seq_ids.end)
    }

    pub(super) fn may_have_lost(&self, metadata: &Metadata, seq_ids: Range<u64>) -> bool {
        self.suspects_corruption() || self.may_have_removed(metadata, seq_ids)
    }
}

/// A part of the log in which a stream reader has found none of its records.
pub(super) struct Gap {
    /// The SeqIds that the reader has passed.
    passed: Range<u64>,
    /// The log offset of the stream's last record before the end of the gap.
    last_log_offset: u64,
    /// The SeqId after that record, if the gap extends to the end of the log.
    stream_end: Option<u64>,
}

/// Describes how a [`Gap`] affects the reader's range.
pub(super) enum Cause {
    /// The gap has no record at or after the reader's position.
    NothingMissing,
    Purged,
    /// Records are lost, but all of them are after the end of the range.
    LostBeyondRange,
    /// Records in the range are corrupt or were removed.
    Lost,
}

impl Gap {
    /// Returns the gap between `next_seq` and the stream's next valid frame.
    pub(super) fn before_frame(next_seq: u64, frame: &FrameHeader) -> Self {
        Gap {
            passed: next_seq..frame.first_seq,
            last_log_offset: frame.first_log_offset - 1,
            stream_end: None,
        }
    }

    /// Returns the gap between `next_seq` and the last `visible` SeqId, for a stream that ends as in `state`.
    pub(super) fn at_tail(next_seq: u64, visible: u64, state: StreamState) -> Self {
        // The search cannot have found a record that was not visible yet.
        let (last_log_offset, end) = if visible < state.last_seq {
            (0, next_seq)
        } else {
            (state.next_log_offset - 1, state.last_seq + 1)
        };
        Gap { passed: next_seq..visible + 1, last_log_offset, stream_end: Some(end) }
    }

    /// Like [`at_tail`](Self::at_tail), if the gap may hold any number of the stream's records.
    pub(super) fn unbounded(next_seq: u64, visible: u64) -> Self {
        Gap { passed: next_seq..visible + 1, last_log_offset: u64::MAX, stream_end: None }
    }

    /// Decides what the gap means for a reader of `stream` whose range ends before `end_seq`.
    ///
    /// Fails only on an I/O error, after which the caller must examine the gap again.
    #[cold]
    pub(super) fn classify(
        &self,
        source: &Arc<RecordSource>,
        stream: &StreamPosition,
        end_seq: u64,
    ) -> Result<Cause> {
        let StreamPosition { id, next_log_offset, end_log_offset, offset_known, ref evidence, .. } = *stream;
        let is_purged = |log_offset| source.metadata.purge_point(id).log_offset >= log_offset;
        if offset_known {
            if is_purged(next_log_offset) {
                return Ok(Cause::Purged);
            }
            if next_log_offset > self.last_log_offset || next_log_offset >= end_log_offset {
                return Ok(Cause::NothingMissing);
            }
        } else {
            // Looking up the last record is slow, so a gap before a frame is examined only on suspicion.
            let is_suspect =
                self.stream_end.is_some() || evidence.may_have_lost(&source.metadata, self.passed.clone());
            // An inherited record is older than the fork, so a loss between the two cannot explain it.
            let part_end = source.metadata.part(id, self.last_log_offset).upto.seq.saturating_add(1);
            let unread = self.passed.start..self.stream_end.unwrap_or(self.passed.end).min(part_end);
            let is_missing = evidence.corruption.is_some()
                || is_suspect && is_lost(source, id, self.last_log_offset, unread)?;
            if !is_missing {
                return Ok(Cause::NothingMissing);
            }
            if is_purged(self.last_log_offset) {
                return Ok(Cause::Purged);
            }
        }
        Ok(if is_loss_beyond(source, id, self.passed.clone(), end_seq)? {
            Cause::LostBeyondRange
        } else {
            Cause::Lost
        })
    }
}

/// Returns whether the record at `log_offset` has been lost, and may have had one of the given SeqIds.
///
/// A reader that starts at a SeqId does not know which log offset to expect first, so this is its only way to
/// detect a gap.
fn is_lost(
    source: &Arc<RecordSource>,
    stream: StreamId,
    log_offset: u64,
    seq_ids: Range<u64>,
) -> Result<bool> {
    if seq_ids.is_empty() {
        return Ok(false);
    }
    let offset = LogOffset(log_offset);
    match Reader::for_stream(Arc::clone(source), stream, &(offset..=offset)).peek_position() {
        Err(Error::Gone { .. } | Error::Corrupt(_)) => {}
        Err(error @ Error::Io { .. }) => return Err(error),
        _ => return Ok(false),
    }
    may_hide_records(source, stream, seq_ids)
}

/// Returns whether the records that a stream reader has missed among `passed` all come at or after `end_seq`.
fn is_loss_beyond(
    source: &Arc<RecordSource>,
    stream: StreamId,
    passed: Range<u64>,
    end_seq: u64,
) -> Result<bool> {
    Ok(end_seq < passed.end
        && !may_hide_records(source, stream, passed.start..end_seq)?
        && may_hide_records(source, stream, end_seq..passed.end)?)
}

/// Returns whether `stream` may have had records with these SeqIds. This does not rely on its index entries.
fn may_hide_records(source: &Arc<RecordSource>, stream: StreamId, seq_ids: Range<u64>) -> Result<bool> {
    if !seq_ids.is_empty() && source.metadata.read().any_freed_in(seq_ids.start, seq_ids.end) {
        return Ok(true);
    }
    let reader = Reader::for_log(Arc::clone(source), &(SeqId(seq_ids.start)..SeqId(seq_ids.end)));
    for result in reader.skip_purged().with_forks() {
        match result {
            Ok(record) if record.stream != stream => {}
            Err(error @ Error::Io { .. }) => return Err(error),
            _ => return Ok(true),
        }
    }
    Ok(false)
}
