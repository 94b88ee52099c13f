//! How much of a segment is still wanted: a record counts until every stream that has it is purged beyond it.

use super::{Frame, OpenSegment, Segment, SegmentIndex, View, Wanted, names};
use crate::error::Result;
use crate::format::control::Point;
use crate::format::index::Run;
use crate::format::{DATA_START, Invalid};
use crate::storage::named;
use crate::sync::atomic::Ordering;

/// What is live in a segment.
#[derive(Debug, Default)]
pub(crate) struct SegmentUsage {
    /// Bytes of frames with at least one live record.
    pub(crate) live_bytes: u64,
    /// Bytes of all other frames.
    pub(crate) dead_bytes: u64,
    pub(crate) live_streams: u64,
    /// The first stream that has something here: a fork, where the stream itself has nothing left.
    pub(crate) holder: Option<[u8; 16]>,
    /// Some of its records are dead.
    pub(crate) any_dead: bool,
    /// Of the live bytes, those of streams that are purged up to a place in here. Their next purges free them.
    pub(crate) passing_bytes: u64,
    /// Bytes of what the log wrote about itself, at least. They count as live after a live batch.
    pub(crate) control_bytes: u64,
}

/// What was found of a segment's streams so far.
#[derive(Debug, Default)]
pub(super) struct Live {
    /// The file whose index it was found by.
    salt: u32,
    /// Streams, in the order of the index, that are known to have nothing left in here.
    dead_runs: usize,
    /// The next one, its first log_offset and its last record in here.
    holder: Option<LastFrame>,
}

/// What a stream has in a segment: from a log_offset up to the record at the end of a frame.
#[derive(Debug)]
struct LastFrame {
    stream: [u8; 16],
    first_log_offset: u64,
    position: u64,
    last: Point,
}

impl LastFrame {
    fn new(stream: [u8; 16], first_log_offset: u64, position: u64) -> Self {
        LastFrame { stream, first_log_offset, position, last: Point::default() }
    }

    fn is_wanted(&self, wanted: &impl Fn(&[u8; 16]) -> Wanted) -> bool {
        wanted(&self.stream).any(self.first_log_offset, self.last)
    }
}

/// A control record has a frame of its own, and most have a name.
const CONTROL_FRAME: u64 = 112;

/// Streams looked at without asking the index again.
const PIECE: usize = 64;

/// The last record of a stream's frame. The last there can be where it is damaged, or another frame than the index
/// says.
fn last_record(frame: Result<Frame, Invalid>, stream: &[u8; 16]) -> Point {
    let own = frame.ok().filter(|frame| frame.header.is_batch_of(stream));
    own.map_or(Point::MAX, |frame| Point::last_of(&frame.header))
}

impl Segment {
    /// From now on the file may be gone.
    pub(crate) fn set_freed(&self) {
        self.freed.store(true, Ordering::Release);
    }

    pub(crate) fn is_freed(&self) -> bool {
        self.freed.load(Ordering::Acquire)
    }

    /// Closes its file, if it was one of `capacity` bytes and nobody reads it. The index goes first: it must
    /// not outlive its segment.
    pub(crate) fn let_go_if_full(&mut self, capacity: u64) -> bool {
        let full = self.slot.look().is_none_or(|open| open.size() == capacity);
        if full && self.remove_index().is_ok() {
            self.let_go();
            return true;
        }
        false
    }

    fn remove_index(&self) -> Result<()> {
        named::remove(self.context.storage.as_ref(), &names::index(self.base))
    }

    /// Removes segment and index. A reader that stands in the segment keeps its bytes; nobody can write the
    /// index any more. What is gone already is gone.
    pub(crate) fn remove_files(&self) -> Result<()> {
        self.set_freed();
        let _nobody_writes_the_index = self.files.lock();
        self.remove_index()?;
        named::remove(self.context.storage.as_ref(), &self.name)?;
        self.let_go();
        Ok(())
    }

    /// Another segment has its place. Readers that stand in its file read on in it.
    pub(crate) fn set_replaced(&self) {
        *self.files.lock() = true;
        self.let_go();
    }

    /// Writes the index of a sealed segment to its file.
    pub(crate) fn store_index(&self) -> Result<()> {
        let replaced = self.files.lock();
        if self.is_freed() || *replaced {
            return Ok(());
        }
        match self.look()?.store_index() {
            // Readers rebuild a missing index, so a full volume must not fail a close or a compaction.
            Err(error) if error.is_out_of_space() => Ok(()),
            stored => stored,
        }
    }

    /// True if no stream has anything left in here; `wanted` says what there is of a stream. A
    /// segment with damage in the way is never dead. Streams found dead stay dead, so each is looked at
    /// once.
    pub(crate) fn is_dead(&self, wanted: impl Fn(&[u8; 16]) -> Wanted) -> Result<bool> {
        let mut live = self.live.lock();
        if live.holder.as_ref().is_some_and(|held| held.is_wanted(&wanted)) {
            return Ok(false);
        }
        let open = self.look()?;
        if live.salt != open.salt() {
            *live = Live { salt: open.salt(), ..Live::default() };
        }
        loop {
            let runs = open.last_frames(live.dead_runs)?;
            if runs.is_empty() {
                return open
                    .with_index(|index| !matches!(index, SegmentIndex::Built(built) if built.damaged));
            }
            for mut run in runs {
                run.last = last_record(open.frame_at(&mut View::scattered(), run.position)?, &run.stream);
                if run.is_wanted(&wanted) {
                    live.holder = Some(run);
                    return Ok(false);
                }
                live.dead_runs += 1;
            }
        }
    }

    /// The SeqId of a stream's record, if it is in here and can be read.
    pub(crate) fn seq_of(&self, stream: &[u8; 16], log_offset: u64) -> Result<Option<u64>> {
        let open = self.look()?;
        let Some(position) = open.stream_frames(stream, log_offset, 0)?.front().copied() else {
            return Ok(None);
        };
        let frame = open.frame_at(&mut View::scattered(), position)?;
        Ok(frame.ok().filter(|frame| frame.header.is_batch_of(stream)).and_then(|frame| {
            let k = log_offset.checked_sub(frame.header.first_log_offset)?;
            (k < u64::from(frame.header.count)).then(|| frame.header.first_seq + k)
        }))
    }
}

impl OpenSegment {
    /// The last frame of each stream, from stream number `skip` on.
    fn last_frames(&self, skip: usize) -> Result<Vec<LastFrame>> {
        self.with_index(|index| match index {
            SegmentIndex::Unread => Vec::new(),
            SegmentIndex::Stored(index) => index
                .runs_from(skip)
                .take(PIECE)
                .filter_map(|(stream, run)| {
                    let last = run.frame(run.len().checked_sub(1)?)?;
                    Some(LastFrame::new(stream, run.first_log_offset, last.position()))
                })
                .collect(),
            SegmentIndex::Built(index) => index
                .sorted_runs()
                .into_iter()
                .skip(skip)
                .take(PIECE)
                .filter_map(|run| {
                    let last = run.frames.last()?;
                    Some(LastFrame::new(run.stream, run.first_log_offset, last.position()))
                })
                .collect(),
        })
    }

    /// Counts what is live. Costs a look at each frame's place in the index and at each stream's last
    /// frame.
    pub(crate) fn usage(&self, wanted: impl Fn(&[u8; 16]) -> Wanted) -> Result<SegmentUsage> {
        let mut places = Vec::new();
        let mut usage = SegmentUsage::default();
        // What is no record of a stream. In a compacted segment it may be left out as well.
        let mut controls = if self.header.compacted { 0 } else { self.end_seq() - self.base() };
        for run in self.all_runs()? {
            let of_run = wanted(&run.stream);
            let (mut live, mut last) = (false, 0);
            let is_passing = !of_run.any_of(run.first_log_offset, run.first_log_offset);
            for (k, place) in run.frames.iter().enumerate() {
                let first = run.first_log_offset.saturating_add(place.delta.into());
                // What is left of a frame is the end of it.
                usage.any_dead |= !of_run.any_of(first, first);
                let is_live = if let Some(next) = run.frames.get(k + 1) {
                    last = run.first_log_offset.saturating_add(next.delta.into()).saturating_sub(1);
                    of_run.any_of(first, last)
                } else {
                    let frame = self.frame_at(&mut View::scattered(), place.position())?;
                    let record = last_record(frame, &run.stream);
                    last = record.log_offset;
                    let records = last.saturating_add(1).saturating_sub(run.first_log_offset);
                    controls = controls.saturating_sub(records);
                    of_run.any(first, record)
                };
                places.push((place.position(), is_live, is_passing));
                live |= is_live;
            }
            usage.live_streams += u64::from(live);
            if live && usage.holder.is_none() {
                let fork = of_run.fork_with(run.first_log_offset, last);
                usage.holder = fork.filter(|_| last <= of_run.purged.log_offset).or(Some(run.stream));
            }
        }
        usage.control_bytes = controls * CONTROL_FRAME;
        places.sort_unstable();
        let end = self.data_end()?;
        usage.dead_bytes = places.first().map_or(end, |(first, ..)| *first).saturating_sub(DATA_START);
        for (k, (position, wanted, is_passing)) in places.iter().enumerate() {
            // What the log wrote about itself counts for the batch before it.
            let bytes = places.get(k + 1).map_or(end, |(next, ..)| *next).saturating_sub(*position);
            *(if *wanted { &mut usage.live_bytes } else { &mut usage.dead_bytes }) += bytes;
            usage.passing_bytes += if *wanted && *is_passing { bytes } else { 0 };
        }
        Ok(usage)
    }

    pub(super) fn all_runs(&self) -> Result<Vec<Run>> {
        self.with_index(|index| match index {
            SegmentIndex::Unread => Vec::new(),
            SegmentIndex::Stored(index) => index.runs().map(|(stream, run)| run.to_run(stream)).collect(),
            SegmentIndex::Built(index) => index.sorted_runs(),
        })
    }
}
