//! The index file of a sealed segment. It can always be rebuilt from the segment.
//!
//! ```text
//!   0  magic "STRATIDX"       40  end SeqId      u64     64  streams        u32
//!   8  version      u32       48  data end       u64     68  frames         u32
//!  12  checksum     u32       56  salt           u32     72  zeros up to 96
//!  16  log id       16 bytes  60  entries        u32
//!  32  base SeqId   u64
//!  96  entries x ( SeqId - base u64 | position / 8 u32 )             sparse
//!      streams x ( stream 16 | first log_offset u64 | first frame u32 | frames u32 )    sorted
//!      frames  x ( log_offset - first u64 | position / 8 u32 )       in order within a stream
//! ```
//!
//! The checksum covers all bytes after it. The salt detects a stale index after the segment is rewritten.

use bytes::Bytes;

use super::field::Field;
use super::{
    ALIGNMENT, FormatError, HeaderError, HeaderLogId, INDEX_MAGIC, check_header, new_header, update_checksum,
};
use crate::ids::{LogId, StreamId};

pub(crate) const HEADER_BYTES: usize = 96;

type Base = Field<u64, { HeaderLogId::END }>;
type End = Field<u64, { Base::END }>;
type DataEnd = Field<u64, { End::END }>;
type Salt = Field<u32, { DataEnd::END }>;
type EntryCount = Field<u32, { Salt::END }>;
type Streams = Field<u32, { EntryCount::END }>;
type Frames = Field<u32, { Streams::END }>;

type EntryDelta = Field<u64, 0>;
type EntrySlot = Field<u32, { EntryDelta::END }>;
const ENTRY_BYTES: usize = EntrySlot::END;

/// An encoded [`IndexEntry`].
pub(crate) type RawEntry = [u8; ENTRY_BYTES];

type RunStream = Field<StreamId, 0>;
type RunLogOffset = Field<u64, { RunStream::END }>;
type RunFirstFrame = Field<u32, { RunLogOffset::END }>;
type RunFrames = Field<u32, { RunFirstFrame::END }>;
const RUN_BYTES: usize = RunFrames::END;

/// Maps a SeqId or log offset to the position of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    /// The frame's first SeqId relative to the segment, or its first log offset relative to the run.
    pub(crate) delta: u64,
    /// The file position divided by the alignment, which addresses up to 32 GiB.
    pub(crate) slot: u32,
}

impl IndexEntry {
    pub(crate) fn new(delta: u64, position: u64) -> IndexEntry {
        IndexEntry { delta, slot: (position / ALIGNMENT) as u32 }
    }

    pub(crate) fn position(self) -> u64 {
        u64::from(self.slot) * ALIGNMENT
    }

    pub(crate) fn encode(self) -> RawEntry {
        let mut raw = [0; ENTRY_BYTES];
        EntryDelta::set(&mut raw, self.delta);
        EntrySlot::set(&mut raw, self.slot);
        raw
    }

    fn read(raw: &RawEntry) -> IndexEntry {
        IndexEntry { delta: EntryDelta::get(raw), slot: EntrySlot::get(raw) }
    }
}

/// The number of interpolation steps before falling back to binary search.
const MAX_INTERPOLATION_STEPS: u32 = 6;

/// A list of encoded entries in ascending order.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Entries<'a>(pub(crate) &'a [RawEntry]);

impl Entries<'_> {
    pub(crate) fn len(self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(self, i: usize) -> Option<IndexEntry> {
        self.0.get(i).map(IndexEntry::read)
    }

    pub(crate) fn last(self) -> Option<IndexEntry> {
        self.0.last().map(IndexEntry::read)
    }

    /// Returns the entries starting at index `first`.
    pub(crate) fn iter_from(self, first: usize) -> impl Iterator<Item = IndexEntry> + Clone {
        self.0.get(first..).unwrap_or_default().iter().map(IndexEntry::read)
    }

    /// Returns the number of leading entries that satisfy `predicate`.
    pub(crate) fn partition_point(self, predicate: impl Fn(IndexEntry) -> bool) -> usize {
        self.0.partition_point(|raw| predicate(IndexEntry::read(raw)))
    }

    /// Returns the last entry at or before `delta`, and its successor.
    ///
    /// Frames tend to be similar in size, so interpolation search needs far fewer probes than binary search,
    /// and each probe is a likely cache miss.
    #[inline]
    pub(crate) fn search(self, delta: u64) -> Option<(IndexEntry, Option<IndexEntry>)> {
        let mut low = self.get(0).filter(|first| first.delta <= delta)?;
        let mut high = self.last()?;
        if high.delta <= delta {
            return Some((high, None));
        }
        // Invariant: `low.delta <= delta < high.delta`, where `low` is at index `first` and `high` at `end`.
        let mut first = 0;
        let mut end = self.len() - 1;
        let mut steps = 0;
        while end - first > 1 {
            let middle = if steps < MAX_INTERPOLATION_STEPS {
                let distance = delta - low.delta;
                let span = high.delta - low.delta;
                first + (distance.saturating_mul((end - first) as u64) / span) as usize
            } else {
                first + (end - first) / 2
            };
            steps += 1;
            let middle = middle.clamp(first + 1, end - 1);
            let entry = self.get(middle)?;
            if entry.delta <= delta {
                first = middle;
                low = entry;
            } else {
                end = middle;
                high = entry;
            }
        }
        Some((low, Some(high)))
    }

    /// Returns `true` if both the deltas and the positions are strictly ascending.
    fn is_ascending(self) -> bool {
        self.iter_from(0).is_sorted_by(|a, b| a.delta < b.delta && a.slot < b.slot)
    }
}

/// The frames of one stream within one segment. `F` is the representation of their entries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Run<F = Vec<IndexEntry>> {
    pub(crate) stream: StreamId,
    pub(crate) first_log_offset: u64,
    pub(crate) frames: F,
}

impl<F> Run<F> {
    /// Returns the same run with another representation of its entries.
    pub(crate) fn with_frames<G>(&self, frames: G) -> Run<G> {
        Run { stream: self.stream, first_log_offset: self.first_log_offset, frames }
    }
}

/// The fields that must match between an index and its segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
pub struct Identity {
    pub log_id: LogId,
    pub base: u64,
    pub end: u64,
    pub data_end: u64,
    pub salt: u32,
}

/// Returns the salt of the segment for which an index was written, without validating the index.
pub(crate) fn salt(header: &[u8; HEADER_BYTES]) -> u32 {
    Salt::get(header)
}

pub(crate) fn encode(identity: &Identity, entries: Entries<'_>, runs: &[Run<Entries<'_>>]) -> Vec<u8> {
    let frames: usize = runs.iter().map(|run| run.frames.len()).sum();
    let mut header = new_header::<HEADER_BYTES>(INDEX_MAGIC, identity.log_id);
    Base::set(&mut header, identity.base);
    End::set(&mut header, identity.end);
    DataEnd::set(&mut header, identity.data_end);
    Salt::set(&mut header, identity.salt);
    EntryCount::set(&mut header, entries.len() as u32);
    Streams::set(&mut header, runs.len() as u32);
    Frames::set(&mut header, frames as u32);

    let mut out = Vec::with_capacity(
        HEADER_BYTES + entries.len() * ENTRY_BYTES + runs.len() * RUN_BYTES + frames * ENTRY_BYTES,
    );
    out.extend_from_slice(&header);
    out.extend_from_slice(entries.0.as_flattened());
    let mut first_frame = 0u32;
    for run in runs {
        let mut raw = [0; RUN_BYTES];
        RunStream::set(&mut raw, run.stream);
        RunLogOffset::set(&mut raw, run.first_log_offset);
        RunFirstFrame::set(&mut raw, first_frame);
        RunFrames::set(&mut raw, run.frames.len() as u32);
        out.extend_from_slice(&raw);
        first_frame += run.frames.len() as u32;
    }
    for run in runs {
        out.extend_from_slice(run.frames.0.as_flattened());
    }
    update_checksum(&mut out);
    out
}

/// A validated index file, searched without copying.
#[derive(Debug, Clone)]
pub(crate) struct Index {
    pub(crate) identity: Identity,
    entries: Bytes,
    streams: Bytes,
    frames: Bytes,
}

/// Returns the file size declared by the header.
pub(super) fn declared_file_size(header: &[u8]) -> Option<u64> {
    let entries = EntryCount::try_get(header)?;
    let streams = Streams::try_get(header)?;
    let frames = Frames::try_get(header)?;
    let tables =
        (u64::from(entries) + u64::from(frames)) * ENTRY_BYTES as u64 + u64::from(streams) * RUN_BYTES as u64;
    Some(HEADER_BYTES as u64 + tables)
}

impl Index {
    pub(crate) fn decode(bytes: &Bytes) -> Result<Index, HeaderError> {
        let (header, body) = check_header::<HEADER_BYTES>(bytes, INDEX_MAGIC)?;
        let identity = Identity {
            log_id: HeaderLogId::get(header),
            base: Base::get(header),
            end: End::get(header),
            data_end: DataEnd::get(header),
            salt: Salt::get(header),
        };
        let entries = EntryCount::get(header) as usize * ENTRY_BYTES;
        let streams = Streams::get(header) as usize * RUN_BYTES;
        let frames = Frames::get(header) as usize * ENTRY_BYTES;
        if entries + streams + frames != body.len() {
            let expected = format!("{} bytes of entries", entries + streams + frames);
            return Err(FormatError::new(EntryCount::AT as u64, expected, body.len().to_string()).into());
        }
        let index = Index {
            identity,
            entries: bytes.slice(HEADER_BYTES..HEADER_BYTES + entries),
            streams: bytes.slice(HEADER_BYTES + entries..HEADER_BYTES + entries + streams),
            frames: bytes.slice(HEADER_BYTES + entries + streams..),
        };
        index.check_order()?;
        Ok(index)
    }

    /// Checks that all tables are strictly ascending. Searches rely on this, and a reader paging through
    /// unsorted frames would loop forever.
    fn check_order(&self) -> Result<(), FormatError> {
        let fail = |offset: usize, expected: &str| {
            Err(FormatError::new((HEADER_BYTES + offset) as u64, expected, "inconsistent entries"))
        };
        if !self.entries().is_ascending() {
            return fail(0, "ascending index entries");
        }
        let mut last = None;
        let mut frames = 0;
        for (i, raw) in self.stream_entries().iter().enumerate() {
            let offset = self.entries.len() + i * RUN_BYTES;
            let id = RunStream::get(raw);
            let run = self.decode_run(raw).filter(|run| last < Some(id) && run.frames.is_ascending());
            let Some(run) = run else { return fail(offset, "ascending streams and frames") };
            if RunFirstFrame::get(raw) != frames || run.frames.len() == 0 {
                return fail(offset + RunFirstFrame::AT, "the index of the stream's first frame");
            }
            last = Some(id);
            frames += run.frames.len() as u32;
        }
        if frames as usize * ENTRY_BYTES == self.frames.len() {
            Ok(())
        } else {
            fail(0, "frames that belong to streams")
        }
    }

    /// Returns the SeqId index.
    pub(crate) fn entries(&self) -> Entries<'_> {
        Entries(self.entries.as_chunks().0)
    }

    /// Returns the frames of `stream`.
    pub(crate) fn run(&self, stream: &StreamId) -> Option<Run<Entries<'_>>> {
        let entries = self.stream_entries();
        let i = entries.partition_point(|raw| RunStream::get(raw) < *stream);
        self.decode_run(entries.get(i).filter(|raw| RunStream::get(raw) == *stream)?)
    }

    /// Returns the runs, sorted by stream, starting at index `first`.
    pub(crate) fn runs_from(&self, first: usize) -> impl Iterator<Item = Run<Entries<'_>>> {
        self.stream_entries().iter().skip(first).filter_map(|raw| self.decode_run(raw))
    }

    fn stream_entries(&self) -> &[[u8; RUN_BYTES]] {
        self.streams.as_chunks().0
    }

    fn decode_run(&self, raw: &[u8; RUN_BYTES]) -> Option<Run<Entries<'_>>> {
        let frames = self.frames.as_chunks().0.get(RunFirstFrame::get(raw) as usize..)?;
        let frames = Entries(frames.get(..RunFrames::get(raw) as usize)?);
        Some(Run { stream: RunStream::get(raw), first_log_offset: RunLogOffset::get(raw), frames })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_detects_corruption, patched};
    use super::*;

    fn sample() -> Vec<u8> {
        let identity = Identity { log_id: LogId([1; 16]), base: 100, end: 140, data_end: 9000, salt: 5 };
        let entry = |delta, position| IndexEntry::new(delta, position).encode();
        let first = [entry(0, 4096), entry(5, 6000)];
        let second = [entry(0, 8192)];
        let runs = [
            Run { stream: StreamId([1; 16]), first_log_offset: 7, frames: Entries(&first) },
            Run { stream: StreamId([9; 16]), first_log_offset: 1, frames: Entries(&second) },
        ];
        encode(&identity, Entries(&[entry(0, 4096), entry(20, 8192)]), &runs)
    }

    #[test]
    fn finds_frames_by_seq_id_and_stream() {
        let index = Index::decode(&Bytes::from(sample())).unwrap();
        assert_eq!(index.entries().search(19).unwrap().0.position(), 4096);
        assert_eq!(index.entries().search(20).unwrap().0.position(), 8192);
        let run = index.run(&StreamId([1; 16])).unwrap();
        assert_eq!((run.frames.len(), run.first_log_offset), (2, 7));
        assert_eq!([4, 5].map(|delta| run.frames.search(delta).unwrap().0.position()), [4096, 6000]);
        assert!(index.run(&StreamId([2; 16])).is_none());
        assert_eq!(index.runs_from(0).count(), 2);
    }

    #[test]
    fn rejects_unsorted_tables() {
        // Corrupts fields in each of the three tables.
        for (offset, value) in
            [(96, 20), (116, 1), (120, u32::MAX), (144, 1), (148, 3), (148, 0), (184, 9), (192, 9000)]
        {
            let corrupt = patched(sample(), offset, &u32::to_le_bytes(value));
            assert!(Index::decode(&corrupt).is_err(), "{value} at {offset}");
        }
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        let is_valid = |bytes: &[u8]| Index::decode(&Bytes::copy_from_slice(bytes)).is_ok();
        assert_detects_corruption(&sample(), is_valid);
    }
}
