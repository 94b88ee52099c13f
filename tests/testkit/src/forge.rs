//! Builds files with valid checksums but invalid contents, by parsing, editing and re-encoding real ones. The
//! offsets follow the on-disk format specification.

const VERSION: usize = 8;
const CHECKSUM: usize = 12;
const SALT: usize = 56;
const DATA_START: usize = 4096;
const FRAME_HEADER: usize = 64;

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().unwrap())
}

pub fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().unwrap())
}

pub fn put(bytes: &mut [u8], offset: usize, value: u64) {
    bytes[offset..offset + 8].copy_from_slice(&value.to_le_bytes());
}

/// Recomputes the checksum of a checkpoint, an index or a 128-byte segment header, if it has room for one.
pub fn update_checksum(bytes: &mut [u8]) {
    if bytes.len() < CHECKSUM + 4 {
        return;
    }
    // The initial value depends on the format version.
    let mut checksum = crc32fast::Hasher::new_with_initial(u32_at(bytes, VERSION).wrapping_sub(1));
    checksum.update(&bytes[CHECKSUM + 4..]);
    bytes[CHECKSUM..CHECKSUM + 4].copy_from_slice(&checksum.finalize().to_le_bytes());
}

/// A control record, as stored in a checkpoint or a frame.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Control {
    pub kind: u8,
    pub count: u32,
    pub seq: u64,
    pub log_offset: u64,
    pub stream: [u8; 16],
    pub name: Vec<u8>,
    /// An attribute's value, which is resized to `count` bytes when it is encoded.
    pub value: Vec<u8>,
}

pub const PURGE: u8 = 4;
pub const FREED: u8 = 6;
pub const PRODUCED: u8 = 7;
const SET: u8 = 9;

impl Control {
    pub fn freed(first: u64, end: u64) -> Control {
        Control { kind: FREED, seq: first, log_offset: end, ..Control::default() }
    }

    fn encode_into(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.kind, 0]);
        out.extend_from_slice(&(self.name.len() as u16).to_le_bytes());
        out.extend_from_slice(&self.count.to_le_bytes());
        out.extend_from_slice(&self.seq.to_le_bytes());
        out.extend_from_slice(&self.log_offset.to_le_bytes());
        out.extend_from_slice(&self.stream);
        out.extend_from_slice(&self.name);
        out.resize(out.len().next_multiple_of(8), 0);
        if self.kind == SET {
            let end = out.len() + self.count as usize;
            out.extend(self.value.iter().take(self.count as usize));
            out.resize(end.next_multiple_of(8), 0);
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stream {
    pub id: [u8; 16],
    pub next_log_offset: u64,
    pub first_seq: u64,
    pub last_seq: u64,
}

/// A parsed checkpoint file.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    pub header: [u8; 112],
    pub bases: Vec<u64>,
    pub streams: Vec<Stream>,
    tombstones: Vec<Stream>,
    pub controls: Vec<Control>,
}

impl Checkpoint {
    pub fn parse(bytes: &[u8]) -> Checkpoint {
        let (header, mut rest) = bytes.split_first_chunk::<112>().unwrap();
        let mut take = |len: usize| rest.split_off(..len).unwrap();
        let bases = (0..u64_at(header, 80)).map(|_| u64_at(take(8), 0)).collect();
        let stream = |entry: &[u8]| Stream {
            id: entry[..16].try_into().unwrap(),
            next_log_offset: u64_at(entry, 16),
            first_seq: u64_at(entry, 24),
            last_seq: u64_at(entry, 32),
        };
        let streams = (0..u64_at(header, 88)).map(|_| stream(take(40))).collect();
        let tombstones = (0..u64_at(header, 104)).map(|_| stream(take(40))).collect();
        let mut controls = Vec::new();
        while !rest.is_empty() {
            let fixed = rest.split_off(..40).unwrap();
            let name_bytes = usize::from(u16::from_le_bytes([fixed[2], fixed[3]]));
            let name = rest.split_off(..name_bytes.next_multiple_of(8)).unwrap();
            let value_bytes = if fixed[0] == SET { u32_at(fixed, 4) as usize } else { 0 };
            let value = rest.split_off(..value_bytes.next_multiple_of(8)).unwrap();
            controls.push(Control {
                kind: fixed[0],
                count: u32_at(fixed, 4),
                seq: u64_at(fixed, 8),
                log_offset: u64_at(fixed, 16),
                stream: fixed[24..40].try_into().unwrap(),
                name: name[..name_bytes].to_vec(),
                value: value[..value_bytes].to_vec(),
            });
        }
        Checkpoint { header: *header, bases, streams, tombstones, controls }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut out = self.header.to_vec();
        for base in &self.bases {
            out.extend_from_slice(&base.to_le_bytes());
        }
        for stream in self.streams.iter().chain(&self.tombstones) {
            out.extend_from_slice(&stream.id);
            for number in [stream.next_log_offset, stream.first_seq, stream.last_seq] {
                out.extend_from_slice(&number.to_le_bytes());
            }
        }
        let before = out.len();
        // Producer entries come last.
        for is_producer in [false, true] {
            let controls = self.controls.iter().filter(|control| (control.kind == PRODUCED) == is_producer);
            controls.for_each(|control| control.encode_into(&mut out));
        }
        let counts = [self.bases.len(), self.streams.len(), out.len() - before];
        for (k, count) in counts.into_iter().enumerate() {
            put(&mut out, 80 + 8 * k, count as u64);
        }
        update_checksum(&mut out);
        out
    }
}

/// The index entries of one stream. Each holds a relative log offset and a file position divided by 8.
#[derive(Debug, Clone)]
pub struct Run {
    pub stream: [u8; 16],
    pub first_log_offset: u64,
    pub frames: Vec<(u64, u32)>,
}

/// A parsed index file.
#[derive(Debug, Clone)]
pub struct Index {
    pub header: [u8; 96],
    pub positions: Vec<(u64, u32)>,
    pub runs: Vec<Run>,
}

impl Index {
    pub fn parse(bytes: &[u8]) -> Index {
        let (header, mut rest) = bytes.split_first_chunk::<96>().unwrap();
        let pair = |bytes: &[u8]| (u64_at(bytes, 0), u32_at(bytes, 8));
        let positions = (0..u32_at(header, 60)).map(|_| pair(rest.split_off(..12).unwrap())).collect();
        let entries: Vec<&[u8]> = (0..u32_at(header, 64)).map(|_| rest.split_off(..32).unwrap()).collect();
        let runs = entries.into_iter().map(|entry| Run {
            stream: entry[..16].try_into().unwrap(),
            first_log_offset: u64_at(entry, 16),
            frames: (0..u32_at(entry, 28)).map(|_| pair(rest.split_off(..12).unwrap())).collect(),
        });
        let runs = runs.collect();
        Index { header: *header, positions, runs }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut out = self.header.to_vec();
        let pair = |out: &mut Vec<u8>, (a, b): (u64, u32)| {
            out.extend_from_slice(&a.to_le_bytes());
            out.extend_from_slice(&b.to_le_bytes());
        };
        self.positions.iter().for_each(|position| pair(&mut out, *position));
        let mut first = 0;
        for run in &self.runs {
            out.extend_from_slice(&run.stream);
            out.extend_from_slice(&run.first_log_offset.to_le_bytes());
            out.extend([first, run.frames.len() as u32].into_iter().flat_map(u32::to_le_bytes));
            first += run.frames.len() as u32;
        }
        self.runs.iter().flat_map(|run| &run.frames).for_each(|frame| pair(&mut out, *frame));
        for (offset, count) in [(60, self.positions.len()), (64, self.runs.len()), (68, first as usize)] {
            out[offset..offset + 4].copy_from_slice(&(count as u32).to_le_bytes());
        }
        update_checksum(&mut out);
        out
    }
}

/// Returns the length of the frame at the start of `bytes`, or `None` if its header is implausible.
fn frame_bytes(bytes: &[u8]) -> Option<usize> {
    let header = bytes.get(..FRAME_HEADER)?;
    let len = body(header, 0) + u32_at(header, 12) as usize;
    ((1..=4).contains(&header[4]) && len <= bytes.len()).then_some(len)
}

/// Returns the byte offset of each frame in a segment.
pub fn frames(segment: &[u8]) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut offset = DATA_START;
    while let Some(len) = segment.get(offset..).and_then(frame_bytes) {
        offsets.push(offset);
        offset += len;
    }
    offsets
}

/// Returns the kind of the frame at `offset`.
pub fn kind(segment: &[u8], offset: usize) -> u8 {
    segment[offset + 4]
}

/// Returns the byte offset of the first record in the frame at `offset`.
pub fn body(segment: &[u8], offset: usize) -> usize {
    let header = &segment[offset..];
    offset + FRAME_HEADER + 8 * u32_at(header, 8) as usize + 40 * usize::from(header[5] >> 1 & 1)
}

/// Recomputes the checksums of a segment, up to the first implausible frame.
pub fn update_segment_checksums(segment: &mut [u8]) {
    update_checksum(segment.get_mut(..128).unwrap_or_default());
    frames(segment).into_iter().for_each(|offset| update_frame_checksums(segment, offset));
}

/// Recomputes all checksums of the frame at `offset`. Does nothing if its header is implausible.
pub fn update_frame_checksums(segment: &mut [u8], offset: usize) {
    let salt = u32_at(segment, SALT);
    seal_frame(&mut segment[offset..], salt, offset as u64);
}

/// Like [`update_frame_checksums`], for the frame at the start of `bytes`.
pub fn seal_frame(bytes: &mut [u8], salt: u32, position: u64) {
    let Some(len) = frame_bytes(bytes) else { return };
    let frame = &mut bytes[..len];
    let header = body(frame, 0);
    let count = u32_at(frame, 8) as usize;
    let (header, mut rest) = frame.split_at_mut(header);
    for entry in header[FRAME_HEADER..].as_chunks_mut::<8>().0.iter_mut().take(count) {
        let len = (u32_at(entry, 0) as usize).next_multiple_of(8).min(rest.len());
        let (record, after) = std::mem::take(&mut rest).split_at_mut(len);
        entry[4..].copy_from_slice(&crc32fast::hash(record).to_le_bytes());
        rest = after;
    }
    let mut checksum = crc32fast::Hasher::new_with_initial(salt ^ (position / 8) as u32);
    checksum.update(&header[4..]);
    header[..4].copy_from_slice(&checksum.finalize().to_le_bytes());
}
