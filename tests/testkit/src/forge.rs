//! Files with right checksums and contents that no log writes: each is taken apart, changed, and put together
//! again. See `docs/format.md` for what stands where.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

const VERSION: usize = 8;
const CHECKSUM: usize = 12;
const SALT: usize = 56;
const DATA_START: usize = 4096;
const FRAME_HEADER: usize = 64;

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap())
}

pub fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap())
}

pub fn put(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

/// Makes the checksum of a checkpoint, an index or a segment's header (128 bytes) right.
pub fn seal(bytes: &mut [u8]) {
    // Each version begins it with another value.
    let mut checksum = crc32fast::Hasher::new_with_initial(u32_at(bytes, VERSION).wrapping_sub(1));
    checksum.update(&bytes[CHECKSUM + 4..]);
    bytes[CHECKSUM..CHECKSUM + 4].copy_from_slice(&checksum.finalize().to_le_bytes());
}

/// A control record as it stands in a checkpoint or a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Control {
    pub what: u8,
    pub count: u32,
    pub seq: u64,
    pub log_offset: u64,
    pub stream: [u8; 16],
    pub name: Vec<u8>,
}

pub const ADVANCE: u8 = 1;
pub const PURGE: u8 = 4;
pub const FREED: u8 = 6;
pub const PRODUCED: u8 = 7;

impl Control {
    pub fn freed(first: u64, end: u64) -> Control {
        Control { what: FREED, count: 0, seq: first, log_offset: end, stream: [0; 16], name: Vec::new() }
    }

    fn encode_into(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.what, 0]);
        out.extend_from_slice(&(self.name.len() as u16).to_le_bytes());
        out.extend_from_slice(&self.count.to_le_bytes());
        out.extend_from_slice(&self.seq.to_le_bytes());
        out.extend_from_slice(&self.log_offset.to_le_bytes());
        out.extend_from_slice(&self.stream);
        out.extend_from_slice(&self.name);
        out.resize(out.len().next_multiple_of(8), 0);
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stream {
    pub id: [u8; 16],
    pub next_log_offset: u64,
    pub first_seq: u64,
    pub last_seq: u64,
}

/// A checkpoint, taken apart.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    pub head: [u8; 128],
    pub bases: Vec<u64>,
    pub streams: Vec<Stream>,
    pub controls: Vec<Control>,
}

impl Checkpoint {
    pub fn parse(bytes: &[u8]) -> Checkpoint {
        let (head, mut rest) = bytes.split_first_chunk::<128>().unwrap();
        let mut take = |len: usize| rest.split_off(..len).unwrap();
        let bases = (0..u64_at(head, 80)).map(|_| u64_at(take(8), 0)).collect();
        let stream = |entry: &[u8]| Stream {
            id: entry[..16].try_into().unwrap(),
            next_log_offset: u64_at(entry, 16),
            first_seq: u64_at(entry, 24),
            last_seq: u64_at(entry, 32),
        };
        let streams = (0..u64_at(head, 88)).map(|_| stream(take(40))).collect();
        let mut controls = Vec::new();
        while !rest.is_empty() {
            let fixed = rest.split_off(..40).unwrap();
            let name_bytes = usize::from(u16::from_le_bytes([fixed[2], fixed[3]]));
            let name = rest.split_off(..name_bytes.next_multiple_of(8)).unwrap();
            controls.push(Control {
                what: fixed[0],
                count: u32_at(fixed, 4),
                seq: u64_at(fixed, 8),
                log_offset: u64_at(fixed, 16),
                stream: fixed[24..40].try_into().unwrap(),
                name: name[..name_bytes].to_vec(),
            });
        }
        Checkpoint { head: *head, bases, streams, controls }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut out = self.head.to_vec();
        for base in &self.bases {
            out.extend_from_slice(&base.to_le_bytes());
        }
        for stream in &self.streams {
            out.extend_from_slice(&stream.id);
            for number in [stream.next_log_offset, stream.first_seq, stream.last_seq] {
                out.extend_from_slice(&number.to_le_bytes());
            }
        }
        let before = out.len();
        // Those of producers come last.
        for of_producers in [false, true] {
            let controls = self.controls.iter().filter(|control| (control.what == PRODUCED) == of_producers);
            controls.for_each(|control| control.encode_into(&mut out));
        }
        let counts = [self.bases.len(), self.streams.len(), out.len() - before];
        for (k, count) in counts.into_iter().enumerate() {
            put(&mut out, 80 + 8 * k, count as u64);
        }
        seal(&mut out);
        out
    }
}

/// A stream's frames in an index: log_offset less the first, and position / 8.
#[derive(Debug, Clone)]
pub struct Run {
    pub stream: [u8; 16],
    pub first_log_offset: u64,
    pub frames: Vec<(u32, u32)>,
}

/// An index, taken apart.
#[derive(Debug, Clone)]
pub struct Index {
    pub head: [u8; 96],
    pub places: Vec<(u32, u32)>,
    pub runs: Vec<Run>,
}

impl Index {
    pub fn parse(bytes: &[u8]) -> Index {
        let (head, mut rest) = bytes.split_first_chunk::<96>().unwrap();
        let pair = |bytes: &[u8]| (u32_at(bytes, 0), u32_at(bytes, 4));
        let places = (0..u32_at(head, 60)).map(|_| pair(rest.split_off(..8).unwrap())).collect();
        let entries: Vec<&[u8]> = (0..u32_at(head, 64)).map(|_| rest.split_off(..32).unwrap()).collect();
        let runs = entries.into_iter().map(|entry| Run {
            stream: entry[..16].try_into().unwrap(),
            first_log_offset: u64_at(entry, 16),
            frames: (0..u32_at(entry, 28)).map(|_| pair(rest.split_off(..8).unwrap())).collect(),
        });
        let runs = runs.collect();
        Index { head: *head, places, runs }
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut out = self.head.to_vec();
        let pair = |out: &mut Vec<u8>, (a, b): (u32, u32)| {
            out.extend_from_slice(&a.to_le_bytes());
            out.extend_from_slice(&b.to_le_bytes());
        };
        self.places.iter().for_each(|place| pair(&mut out, *place));
        let mut first = 0;
        for run in &self.runs {
            out.extend_from_slice(&run.stream);
            out.extend_from_slice(&run.first_log_offset.to_le_bytes());
            pair(&mut out, (first, run.frames.len() as u32));
            first += run.frames.len() as u32;
        }
        self.runs.iter().flat_map(|run| &run.frames).for_each(|frame| pair(&mut out, *frame));
        for (at, count) in [(60, self.places.len()), (64, self.runs.len()), (68, first as usize)] {
            out[at..at + 4].copy_from_slice(&(count as u32).to_le_bytes());
        }
        seal(&mut out);
        out
    }
}

/// Bytes of the frame that `bytes` begin with, by what its header says; `None` if it says nonsense.
fn frame_bytes(bytes: &[u8]) -> Option<usize> {
    let head = bytes.get(..FRAME_HEADER)?;
    let entries = u64::from(u32_at(head, 8)) + u64::from(head[5] >> 1 & 1);
    let len = usize::try_from(64 + entries * 8 + u64::from(u32_at(head, 12))).ok()?;
    ((1..=3).contains(&head[4]) && len <= bytes.len()).then_some(len)
}

/// Where the frames of a segment begin.
pub fn frames(segment: &[u8]) -> Vec<usize> {
    let mut found = Vec::new();
    let mut at = DATA_START;
    while let Some(len) = segment.get(at..).and_then(frame_bytes) {
        found.push(at);
        at += len;
    }
    found
}

/// The kind of the frame at `at`, and where its first record begins.
pub fn kind(segment: &[u8], at: usize) -> u8 {
    segment[at + 4]
}

pub fn body(segment: &[u8], at: usize) -> usize {
    let head = &segment[at..];
    at + FRAME_HEADER + 8 * (u32_at(head, 8) as usize + usize::from(head[5] >> 1 & 1))
}

/// Makes all checksums of the frame at `at` right, as far as it has the shape of one.
pub fn seal_frame(segment: &mut [u8], at: usize) {
    let salt = u32_at(segment, SALT);
    let Some(len) = segment.get(at..).and_then(frame_bytes) else { return };
    let frame = &mut segment[at..at + len];
    let head = body(frame, 0);
    let (head, mut rest) = frame.split_at_mut(head);
    for entry in head[FRAME_HEADER..].chunks_exact_mut(8) {
        let len = (u32_at(entry, 0) as usize).next_multiple_of(8).min(rest.len());
        let (record, after) = std::mem::take(&mut rest).split_at_mut(len);
        entry[4..].copy_from_slice(&crc32fast::hash(record).to_le_bytes());
        rest = after;
    }
    let mut checksum = crc32fast::Hasher::new_with_initial(salt ^ (at / 8) as u32);
    checksum.update(&head[4..]);
    head[..4].copy_from_slice(&checksum.finalize().to_le_bytes());
}
