//! Alters individual fields of a log's files and recomputes their checksums.
//!
//! ```text
//! forgery = action u8 | file u8 | item u16 | field u8 | value kind u8 | value u16
//! ```

use stratalog::SeqId;
use stratalog::internal::InspectItem;
use stratalog::storage::MemoryStorage;

use crate::forge::{self, Checkpoint, Control, Index, Run, Stream};

/// Action flag: apply the forgery to every file of the same type, such as both checkpoints.
const ALL_FILES: u8 = 0x80;
const HEADER_BYTES: usize = 128;
const CONTROL_FRAME: u8 = 3;
const FORK_RECORD: u8 = 8;

/// Returns a replacement for `original`: a small, nearby or extreme value.
fn mutate(original: u64, kind: u8, value: u16) -> u64 {
    let small = u64::from(value);
    match kind % 8 {
        0 => small,
        1 => original.wrapping_add(small % 64),
        2 => original.wrapping_sub(small % 64),
        3 => original.wrapping_add(small * 8),
        4 => (1 << 62) + small,
        5 => (1 << 32) + small,
        6 => (1 << 40) + small,
        _ => u64::MAX - small,
    }
}

fn mutate_at(bytes: &mut [u8], position: usize, kind: u8, value: u16) {
    if bytes.len() >= position + 8 {
        let original = forge::u64_at(bytes, position);
        forge::put(bytes, position, mutate(original, kind, value));
    }
}

fn stream(value: u16) -> [u8; 16] {
    u128::from(value % 6).to_be_bytes()
}

/// Applies one forgery. Returns whether it targeted a segment or invented a fork, and so may have changed
/// the records.
pub fn apply(storage: &MemoryStorage, forgery: [u8; 8]) -> bool {
    let [action, file, low, high, field, kind, value_low, value_high] = forgery;
    let item = u16::from_le_bytes([low, high]);
    let value = u16::from_le_bytes([value_low, value_high]);
    let mut names = crate::file_names(storage);
    names.retain(|name| {
        name.ends_with(".segment") || name.ends_with(".index") || name.starts_with("checkpoint-")
    });
    let Some(name) = names.get(usize::from(file).checked_rem(names.len()).unwrap_or(0)) else { return false };
    let file_type = |name: &str| {
        name.rsplit('.').next().map(|file_type| file_type.trim_end_matches(['0', '1']).to_owned())
    };
    let targets = names
        .iter()
        .filter(|other| *other == name || (action & ALL_FILES != 0 && file_type(other) == file_type(name)));
    let mut invented_fork = false;
    for name in targets {
        let mut bytes = crate::read_file(storage, name);
        if name.ends_with(".segment") {
            forge_segment(&mut bytes, action & !ALL_FILES, item, field, kind, value);
        } else if name.ends_with(".index") {
            bytes = forge_index(&bytes, action & !ALL_FILES, item, field, kind, value);
        } else {
            let original_forks = forks(&bytes);
            bytes = forge_checkpoint(&bytes, action & !ALL_FILES, item, field, kind, value);
            invented_fork |= forks(&bytes).iter().any(|fork| !original_forks.contains(fork));
        }
        crate::write_file(storage, name, &bytes);
    }
    invented_fork || name.ends_with(".segment")
}

/// Returns the stream, the source and the last inherited log offset of each fork in a checkpoint.
fn forks(checkpoint: &[u8]) -> Vec<([u8; 16], Vec<u8>, u64)> {
    let controls = Checkpoint::parse(checkpoint).controls.into_iter();
    let forks = controls.filter(|control| control.kind == FORK_RECORD);
    forks.map(|fork| (fork.stream, fork.name, fork.log_offset)).collect()
}

/// Returns the number of frames whose SeqIds include `seq_id`.
pub fn frames_claiming(storage: &MemoryStorage, seq_id: SeqId) -> usize {
    let segments = crate::files(storage).into_iter().filter(|(name, _)| name.ends_with(".segment"));
    let claims = |item: &InspectItem| {
        let InspectItem::Frame(frame) = item else { return false };
        seq_id.0.checked_sub(frame.header.first_seq).is_some_and(|index| index < frame.header.count.into())
    };
    segments.flat_map(|(name, _)| crate::inspect(storage, &name)).filter(claims).count()
}

fn nth<T>(items: &mut [T], item: u16) -> Option<&mut T> {
    let i = usize::from(item).checked_rem(items.len())?;
    items.get_mut(i)
}

fn remove<T>(items: &mut Vec<T>, item: u16) {
    if let Some(i) = usize::from(item).checked_rem(items.len()) {
        items.remove(i);
    }
}

fn forge_checkpoint(bytes: &[u8], action: u8, item: u16, field: u8, kind: u8, value: u16) -> Vec<u8> {
    let mut forged = Checkpoint::parse(bytes);
    match action % 12 {
        0 => mutate_at(&mut forged.header, 32 + 8 * usize::from(item % 6), kind, value),
        1 => remove(&mut forged.bases, item),
        2 => {
            if let Some(base) = nth(&mut forged.bases, item) {
                *base = mutate(*base, kind, value);
            }
        }
        3 => forged.bases.push(mutate(forge::u64_at(&forged.header, 40), kind, value)),
        4 => remove(&mut forged.streams, item),
        5 => {
            if let Some(stream) = nth(&mut forged.streams, item) {
                let target = match field % 3 {
                    0 => &mut stream.next_log_offset,
                    1 => &mut stream.first_seq,
                    _ => &mut stream.last_seq,
                };
                *target = mutate(*target, kind, value);
            }
        }
        6 => {
            let seq = mutate(1, kind, value);
            forged.streams.push(Stream {
                id: stream(item),
                next_log_offset: mutate(2, field, value),
                first_seq: seq,
                last_seq: seq,
            });
            forged.streams.sort_by_key(|stream| stream.id);
        }
        7 => remove(&mut forged.controls, item),
        8 => {
            if let Some(control) = nth(&mut forged.controls, item) {
                match field % 5 {
                    0 => control.kind = kind % 8,
                    1 => control.seq = mutate(control.seq, kind, value),
                    2 => control.log_offset = mutate(control.log_offset, kind, value),
                    3 => control.stream = stream(value),
                    _ => control.count = u32::from(value),
                }
            }
        }
        9 => forged.controls.push(Control::freed(u64::from(item), mutate(u64::from(item), kind, value))),
        10 => forged.controls.push(Control {
            kind: field % 8,
            count: 0,
            seq: mutate(1, kind, value),
            log_offset: u64::from(item),
            stream: stream(item),
            name: if field & 8 == 0 { Vec::new() } else { b"forged".to_vec() },
            value: Vec::new(),
        }),
        _ => forged.header[72] ^= 1,
    }
    forged.bytes()
}

fn forge_index(bytes: &[u8], action: u8, item: u16, field: u8, kind: u8, value: u16) -> Vec<u8> {
    let mut forged = Index::parse(bytes);
    match action % 8 {
        0 => mutate_at(&mut forged.header, 32 + 8 * usize::from(item % 3), kind, value),
        1 => remove(&mut forged.positions, item),
        2 => {
            if let Some(entry) = nth(&mut forged.positions, item) {
                entry.0 = mutate(entry.0, kind, value);
            }
        }
        3 => {
            let Some(frames) = forged.runs.get(usize::from(value)).map(|run| run.frames.clone()) else {
                return bytes.to_vec();
            };
            if let Some(run) = nth(&mut forged.runs, item) {
                run.frames = frames;
            }
        }
        4 => remove(&mut forged.runs, item),
        5 => {
            if let Some(run) = nth(&mut forged.runs, item) {
                run.first_log_offset = mutate(run.first_log_offset, kind, value);
            }
        }
        6 => {
            if let Some(run) = nth(&mut forged.runs, item) {
                remove(&mut run.frames, value);
                if run.frames.is_empty() {
                    run.frames.push((0, 512));
                }
            }
        }
        _ => {
            let frames = forged.positions.iter().take(1 + usize::from(field % 4)).enumerate();
            let frames = frames.map(|(i, (_, slot))| (i as u64, *slot)).collect::<Vec<_>>();
            if !frames.is_empty() {
                let first_log_offset = mutate(1, kind, value);
                forged.runs.retain(|run| run.stream != stream(item));
                forged.runs.push(Run { stream: stream(item), first_log_offset, frames });
                forged.runs.sort_by_key(|run| run.stream);
            }
        }
    }
    forged.bytes()
}

fn forge_segment(bytes: &mut [u8], action: u8, item: u16, field: u8, kind: u8, value: u16) {
    if bytes.len() < HEADER_BYTES {
        return;
    }
    if action % 4 == 0 {
        let header = &mut bytes[..HEADER_BYTES];
        match field % 5 {
            0 => mutate_at(header, 32, kind, value),
            1 => mutate_at(header, 40, kind, value),
            2 => mutate_at(header, 64, kind, value),
            3 => header[60] ^= (value % 4) as u8,
            _ => mutate_at(header, 16, kind, value),
        }
        forge::update_checksum(header);
        return;
    }
    let frames = forge::frames(bytes);
    let pick = |predicate: &dyn Fn(&usize) -> bool| {
        let candidates: Vec<usize> = frames.iter().copied().filter(|position| predicate(position)).collect();
        usize::from(item).checked_rem(candidates.len()).map(|i| candidates[i])
    };
    if action % 4 == 1 {
        let Some(position) = pick(&|position| forge::kind(bytes, *position) == CONTROL_FRAME) else { return };
        let body = forge::body(bytes, position);
        // An earlier forgery may have marked a shorter frame as a control frame.
        if bytes.len() < body + 40 {
            return;
        }
        match field % 5 {
            0 => bytes[body] = kind % 9,
            1 => mutate_at(bytes, body + 8, kind, value),
            2 => mutate_at(bytes, body + 16, kind, value),
            3 => bytes[body + 39] = (value % 6) as u8,
            _ => bytes[body + 2] = value as u8,
        }
        return forge::update_frame_checksums(bytes, position);
    }
    let Some(position) = pick(&|_| true) else { return };
    match field % 7 {
        0 => bytes[position + 4] = kind % 5,
        1 => bytes[position + 5] ^= (value % 4) as u8,
        2 => mutate_at(bytes, position + 16, kind, value),
        3 => mutate_at(bytes, position + 24, kind, value),
        4 => bytes[position + 47] = (value % 6) as u8,
        5 => mutate_at(bytes, position + 48, kind, value),
        _ => mutate_at(bytes, position + 56, kind, value),
    }
    forge::update_frame_checksums(bytes, position);
}
