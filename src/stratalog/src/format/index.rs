//! The index of one sealed segment: a file of its own, derived from the segment and disposable.
//!
//! ```text
//!   0  magic "STRATIDX"       40  end SeqId      u64     64  streams        u32
//!   8  version      u32       48  data end       u64     68  frames         u32
//!  12  checksum     u32       56  salt           u32     72  zeros up to 96
//!  16  log id       16 bytes  60  places         u32
//!  32  base SeqId   u64
//!  96  places  x ( SeqId - base u32 | position / 8 u32 )             one about every 4 KiB
//!      streams x ( stream 16 | first log_offset u64 | first frame u32 | frames u32 )    sorted
//!      frames  x ( log_offset - first u32 | position / 8 u32 )       in order within a stream
//! ```
//!
//! The checksum covers everything after it. The salt ties the index to one use of its file.

use bytes::Bytes;

use super::field::Field;
use super::{
    ALIGNMENT, FORMAT_VERSION, HeaderError, INDEX_MAGIC, Invalid, LogIdBytes, check_head, new_head, seal,
};
use crate::ids::LogId;

const HEADER: usize = 96;

type Base = Field<u64, { LogIdBytes::END }>;
type End = Field<u64, { Base::END }>;
type DataEnd = Field<u64, { End::END }>;
type Salt = Field<u32, { DataEnd::END }>;
type Places = Field<u32, { Salt::END }>;
type Streams = Field<u32, { Places::END }>;
type Frames = Field<u32, { Streams::END }>;

type PlaceDelta = Field<u32, 0>;
type PlaceSlot = Field<u32, { PlaceDelta::END }>;
const PLACE: usize = PlaceSlot::END;

type RunStream = Field<[u8; 16], 0>;
type RunLogOffset = Field<u64, { RunStream::END }>;
type RunFirstFrame = Field<u32, { RunLogOffset::END }>;
type RunFrames = Field<u32, { RunFirstFrame::END }>;
const STREAM: usize = RunFrames::END;

/// Where a frame begins: its first number less the segment's (or run's) first, and its position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) delta: u32,
    /// Position divided by the alignment: 32 GiB fit.
    pub(crate) slot: u32,
}

impl Place {
    pub(crate) fn new(delta: u64, position: u64) -> Place {
        Place { delta: delta as u32, slot: (position / ALIGNMENT) as u32 }
    }

    pub(crate) fn position(self) -> u64 {
        u64::from(self.slot) * ALIGNMENT
    }

    fn put(self, out: &mut Vec<u8>) {
        let mut entry = [0; PLACE];
        PlaceDelta::set(&mut entry, self.delta);
        PlaceSlot::set(&mut entry, self.slot);
        out.extend_from_slice(&entry);
    }

    fn read(entry: &[u8; PLACE]) -> Place {
        Place { delta: PlaceDelta::get(entry), slot: PlaceSlot::get(entry) }
    }

    /// Place `k` of a stored list.
    fn nth(list: &[u8], k: usize) -> Option<Place> {
        list.get(k * PLACE..)?.first_chunk().map(Place::read)
    }
}

/// One stream's frames in one segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) stream: [u8; 16],
    pub(crate) first_log_offset: u64,
    pub(crate) frames: Vec<Place>,
}

/// What ties an index to its segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) log_id: LogId,
    pub(crate) base: u64,
    pub(crate) end: u64,
    pub(crate) data_end: u64,
    pub(crate) salt: u32,
}

pub(crate) fn encode(identity: &Identity, places: &[Place], runs: &[Run]) -> Vec<u8> {
    let frames: usize = runs.iter().map(|run| run.frames.len()).sum();
    let mut head = new_head::<HEADER>(INDEX_MAGIC, identity.log_id);
    Base::set(&mut head, identity.base);
    End::set(&mut head, identity.end);
    DataEnd::set(&mut head, identity.data_end);
    Salt::set(&mut head, identity.salt);
    Places::set(&mut head, places.len() as u32);
    Streams::set(&mut head, runs.len() as u32);
    Frames::set(&mut head, frames as u32);

    let mut out = Vec::with_capacity(HEADER + places.len() * PLACE + runs.len() * STREAM + frames * PLACE);
    out.extend_from_slice(&head);
    for place in places {
        place.put(&mut out);
    }
    let mut first_frame = 0u32;
    for run in runs {
        let mut entry = [0; STREAM];
        RunStream::set(&mut entry, run.stream);
        RunLogOffset::set(&mut entry, run.first_log_offset);
        RunFirstFrame::set(&mut entry, first_frame);
        RunFrames::set(&mut entry, run.frames.len() as u32);
        out.extend_from_slice(&entry);
        first_frame += run.frames.len() as u32;
    }
    for place in runs.iter().flat_map(|run| &run.frames) {
        place.put(&mut out);
    }
    seal(&mut out);
    out
}

/// An index as it stands in its file, checked once and read in place.
#[derive(Debug, Clone)]
pub(crate) struct Index {
    pub(crate) identity: Identity,
    places: Bytes,
    streams: Bytes,
    frames: Bytes,
}

/// The size of the file according to its header.
pub(super) fn whole_bytes(head: &[u8]) -> Option<u64> {
    let (places, streams, frames) = (Places::find(head)?, Streams::find(head)?, Frames::find(head)?);
    let tables = (u64::from(places) + u64::from(frames)) * PLACE as u64 + u64::from(streams) * STREAM as u64;
    Some(HEADER as u64 + tables)
}

impl Index {
    pub(crate) fn decode(bytes: &Bytes) -> Result<Index, HeaderError> {
        let (head, body) = check_head::<HEADER>(bytes, INDEX_MAGIC, FORMAT_VERSION)?;
        let identity = Identity {
            log_id: LogIdBytes::get(head),
            base: Base::get(head),
            end: End::get(head),
            data_end: DataEnd::get(head),
            salt: Salt::get(head),
        };
        let (places, streams, frames) = (
            Places::get(head) as usize * PLACE,
            Streams::get(head) as usize * STREAM,
            Frames::get(head) as usize * PLACE,
        );
        if places + streams + frames != body.len() {
            let expected = format!("{} bytes of entries", places + streams + frames);
            return Err(Invalid::new(Places::AT as u64, expected, body.len().to_string()).into());
        }
        let read = Index {
            identity,
            places: bytes.slice(HEADER..HEADER + places),
            streams: bytes.slice(HEADER + places..HEADER + places + streams),
            frames: bytes.slice(HEADER + places + streams..),
        };
        read.check_order()?;
        Ok(read)
    }

    /// A checksum does not say that everything ascends. A search needs that; without it, a reader that asks
    /// for the frames after a position would get the same ones again and again.
    fn check_order(&self) -> Result<(), Invalid> {
        let wrong = |at: usize, expected: &str| Err(Invalid::new((HEADER + at) as u64, expected, "others"));
        if !ascend(&self.places) {
            return wrong(0, "ascending places");
        }
        let (mut last, mut frames) = (None, 0);
        for (k, entry) in self.stream_entries().iter().enumerate() {
            let at = self.places.len() + k * STREAM;
            let id = RunStream::get(entry);
            let run = self.run_of(entry).filter(|run| last < Some(id) && ascend(&run.frames));
            let Some(run) = run else { return wrong(at, "ascending streams and frames") };
            if RunFirstFrame::get(entry) != frames || run.len() == 0 {
                return wrong(at + RunFirstFrame::AT, "the number of the stream's first frame");
            }
            (last, frames) = (Some(id), frames + run.len() as u32);
        }
        if frames as usize * PLACE == self.frames.len() {
            Ok(())
        } else {
            wrong(0, "frames that belong to streams")
        }
    }

    /// The first and the last place.
    pub(crate) fn ends(&self) -> Option<(Place, Place)> {
        let (first, last) = (self.places.first_chunk::<PLACE>()?, self.places.last_chunk::<PLACE>()?);
        Some((Place::read(first), Place::read(last)))
    }

    /// The last place at or before `delta`, by SeqId, and the next one.
    pub(crate) fn place_at(&self, delta: u32) -> Option<(Place, Option<Place>)> {
        last_place(self.places.len() / PLACE, delta, |k| Place::nth(&self.places, k))
    }

    pub(crate) fn place_count(&self) -> usize {
        self.places.len() / PLACE
    }

    /// Place `k`, by SeqId.
    pub(crate) fn place(&self, k: usize) -> Option<Place> {
        Place::nth(&self.places, k)
    }

    /// First log_offset and frames of a stream.
    pub(crate) fn run(&self, stream: &[u8; 16]) -> Option<StoredRun> {
        let entries = self.stream_entries();
        let k = entries.partition_point(|entry| RunStream::get(entry) < *stream);
        self.run_of(entries.get(k).filter(|entry| RunStream::get(entry) == *stream)?)
    }

    /// All runs, sorted by stream.
    pub(crate) fn runs(&self) -> impl Iterator<Item = ([u8; 16], StoredRun)> + '_ {
        self.runs_from(0)
    }

    /// As [`runs`](Self::runs), without the first `skip` of them.
    pub(crate) fn runs_from(&self, skip: usize) -> impl Iterator<Item = ([u8; 16], StoredRun)> + '_ {
        let entries = self.stream_entries().iter().skip(skip);
        entries.filter_map(|entry| Some((RunStream::get(entry), self.run_of(entry)?)))
    }

    fn stream_entries(&self) -> &[[u8; STREAM]] {
        self.streams.as_chunks().0
    }

    fn run_of(&self, entry: &[u8; STREAM]) -> Option<StoredRun> {
        let start = (RunFirstFrame::get(entry) as usize).checked_mul(PLACE)?;
        let end = start.checked_add((RunFrames::get(entry) as usize).checked_mul(PLACE)?)?;
        let frames = (end <= self.frames.len()).then(|| self.frames.slice(start..end))?;
        Some(StoredRun { first_log_offset: RunLogOffset::get(entry), frames })
    }
}

/// One stream's frames as they stand in the file.
#[derive(Debug, Clone)]
pub(crate) struct StoredRun {
    pub(crate) first_log_offset: u64,
    frames: Bytes,
}

impl StoredRun {
    pub(crate) fn len(&self) -> usize {
        self.frames.len() / PLACE
    }

    pub(crate) fn frame(&self, k: usize) -> Option<Place> {
        Place::nth(&self.frames, k)
    }

    /// Its places from number `first` on.
    pub(crate) fn places(&self, first: usize) -> impl Iterator<Item = Place> {
        self.frames.as_chunks().0.iter().skip(first).map(Place::read)
    }

    /// How many of its first places are such.
    pub(crate) fn partition_point(&self, first: impl Fn(Place) -> bool) -> usize {
        self.frames.as_chunks().0.partition_point(|entry| first(Place::read(entry)))
    }

    /// The same in memory.
    pub(crate) fn to_run(&self, stream: [u8; 16]) -> Run {
        Run { stream, first_log_offset: self.first_log_offset, frames: self.places(0).collect() }
    }

    /// Number of the last frame at or before `log_offset`.
    pub(crate) fn frame_holding(&self, log_offset: u64) -> Option<usize> {
        let delta = u32::try_from(log_offset.checked_sub(self.first_log_offset)?).unwrap_or(u32::MAX);
        self.partition_point(|place| place.delta <= delta).checked_sub(1)
    }
}

/// Guesses before places are halved.
const GUESSES: u32 = 6;

/// The last of `len` ascending places at or before `delta`, and the next one. The first guesses assume
/// frames of one size, which is nearly right. Each look at a place is a miss of the processor's cache, and
/// halving would take a dozen of them.
pub(crate) fn last_place(
    len: usize,
    delta: u32,
    at: impl Fn(usize) -> Option<Place>,
) -> Option<(Place, Option<Place>)> {
    let mut low = at(0).filter(|first| first.delta <= delta)?;
    let mut high = at(len.checked_sub(1)?)?;
    if high.delta <= delta {
        return Some((high, None));
    }
    // low <= delta < high, at `first` and `end`.
    let (mut first, mut end) = (0, len - 1);
    let mut guesses = 0;
    while end - first > 1 {
        let middle = if guesses < GUESSES {
            let (part, whole) = (u64::from(delta - low.delta), u64::from(high.delta - low.delta));
            first + (part * (end - first) as u64 / whole) as usize
        } else {
            first + (end - first) / 2
        };
        guesses += 1;
        let middle = middle.clamp(first + 1, end - 1);
        let place = at(middle)?;
        if place.delta <= delta {
            (first, low) = (middle, place);
        } else {
            (end, high) = (middle, place);
        }
    }
    Some((low, Some(high)))
}

/// Both numbers of each place are above those of the one before it.
fn ascend(places: &[u8]) -> bool {
    places.as_chunks().0.iter().map(Place::read).is_sorted_by(|a, b| a.delta < b.delta && a.slot < b.slot)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{check_every_flip_and_truncation, resealed};
    use super::*;

    fn sample() -> Vec<u8> {
        let identity = Identity { log_id: LogId([1; 16]), base: 100, end: 140, data_end: 9000, salt: 5 };
        let places = [Place::new(0, 4096), Place::new(20, 8192)];
        let runs = [
            Run {
                stream: [1; 16],
                first_log_offset: 7,
                frames: vec![Place::new(0, 4096), Place::new(5, 6000)],
            },
            Run { stream: [9; 16], first_log_offset: 1, frames: vec![Place::new(0, 8192)] },
        ];
        encode(&identity, &places, &runs)
    }

    #[test]
    fn frames_are_found_by_seqid_and_by_stream() {
        let index = Index::decode(&Bytes::from(sample())).unwrap();
        assert_eq!(index.place_at(19).unwrap().0.position(), 4096);
        assert_eq!(index.place_at(20).unwrap().0.position(), 8192);
        let run = index.run(&[1; 16]).unwrap();
        assert_eq!((run.len(), run.first_log_offset), (2, 7));
        assert_eq!(run.frame_holding(11), Some(0));
        assert_eq!(run.frame_holding(12), Some(1));
        assert_eq!(run.frame_holding(6), None);
        assert!(index.run(&[2; 16]).is_none());
        assert_eq!(index.runs().count(), 2);
    }

    #[test]
    fn what_does_not_ascend_is_refused_though_the_checksum_is_right() {
        // A place's SeqId and position, a stream's id, its first frame, its frames, and two of theirs.
        for (at, value) in
            [(96, 20), (108, 1), (112, u32::MAX), (136, 1), (140, 3), (140, 0), (176, 9), (180, 9000)]
        {
            let bad = resealed(sample(), at, &u32::to_le_bytes(value));
            assert!(Index::decode(&bad).is_err(), "{value} at {at}");
        }
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_found() {
        let is_valid = |bytes: &[u8]| Index::decode(&Bytes::copy_from_slice(bytes)).is_ok();
        check_every_flip_and_truncation(&sample(), is_valid);
    }
}
