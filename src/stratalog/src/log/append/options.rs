//! Conditions of an append.

use crate::format::control::Note;
use crate::ids::{LogOffset, ProducerId, SeqId};

/// Conditions of an append, and the producer's own sequence number of the batch.
///
/// All of them are checked under the lock that assigns the numbers, so nothing comes in between.
///
/// ```
/// use stratalog::{AppendOptions, Batch, Log, LogOffset, ProducerId, StreamId};
/// # let dir = tempfile::tempdir()?;
/// # let log = Log::open(dir.path())?;
/// # let stream = StreamId::from_u128(1);
/// let once = AppendOptions::new().producer(ProducerId::from_u128(7), 1).first_log_offset(LogOffset(1));
/// let first = log.append_with(stream, &Batch::one(b"once"), &once)?;
/// // The acknowledgement was lost, so it is tried again: the same answer, and nothing is written.
/// assert_eq!(log.append_with(stream, &Batch::one(b"once"), &once)?, first);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppendOptions {
    pub(crate) first_seq_id: Option<SeqId>,
    pub(crate) first_log_offset: Option<LogOffset>,
    pub(crate) note: Option<Note>,
    pub(crate) last_sequence: Option<Option<u64>>,
    pub(crate) fail_if_full: bool,
}

impl AppendOptions {
    /// No conditions.
    #[must_use]
    pub fn new() -> Self {
        AppendOptions::default()
    }

    /// Appends only if the first record gets this SeqId: nothing was appended in between, by anybody.
    /// Otherwise [`Error::OutOfTurn`](crate::Error::OutOfTurn). The log's own control records take
    /// SeqIds at any moment. A producer that submits several batches in a row uses
    /// [`last_sequence`](AppendOptions::last_sequence) instead.
    #[must_use]
    pub fn first_seq_id(mut self, first: SeqId) -> Self {
        self.first_seq_id = Some(first);
        self
    }

    /// Appends only if the first record gets this log_offset: nobody else has appended to the
    /// stream. Otherwise [`Error::Conflict`](crate::Error::Conflict).
    #[must_use]
    pub fn first_log_offset(mut self, first: LogOffset) -> Self {
        self.first_log_offset = Some(first);
        self
    }

    /// Names the producer and its sequence number of this batch. Sequence numbers ascend; gaps are
    /// allowed.
    ///
    /// If the producer appended this sequence number last, the first result is returned and nothing
    /// is written; the other conditions are not checked. An earlier sequence number is refused with
    /// [`Error::OldSequence`](crate::Error::OldSequence). A producer with several batches in flight
    /// adds [`first_log_offset`](AppendOptions::first_log_offset), so that no batch is written without those
    /// before it.
    ///
    /// The log remembers this of each producer, also after a restart, and refuses a new one where
    /// [`Options::max_producers`](crate::Options::max_producers) are known:
    /// [`Error::TooManyProducers`](crate::Error::TooManyProducers). [`Log::forget_producers`](crate::Log::forget_producers)
    /// makes room.
    #[must_use]
    pub fn producer(mut self, producer: ProducerId, sequence: u64) -> Self {
        self.note = Some(Note { producer: *producer.as_bytes(), sequence });
        self
    }

    /// With [`producer`](AppendOptions::producer): appends only if the producer's newest batch has this
    /// sequence number, or if the log knows no batch of it (`None`). Otherwise
    /// [`Error::SequenceGap`](crate::Error::SequenceGap). A producer with several batches on their way
    /// names the sequence number of the one before. Then none is in the log without those before it,
    /// whichever stream they go to.
    #[must_use]
    pub fn last_sequence(mut self, last: Option<u64>) -> Self {
        self.last_sequence = Some(last);
        self
    }

    /// Fails with [`Error::QueueFull`](crate::Error::QueueFull) instead of waiting while
    /// [`Options::queue_bytes`](crate::Options::queue_bytes) of other batches are staged.
    #[must_use]
    pub fn fail_if_full(mut self) -> Self {
        self.fail_if_full = true;
        self
    }
}
