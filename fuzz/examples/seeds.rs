//! Generates the seed corpus from real logs. Run `cargo run --example seeds` in `fuzz/`.

use std::path::Path;

use stratalog::ingest::{Envelope, Metadata, MetadataValue, OperationRecord, SparseVector, write_line};
use stratalog::internal::{InspectItem, SegmentHeader};
use stratalog::storage::MemoryStorage;
use stratalog::{LogOffset, SeqId};
use stratalog_fuzz::{directory, files, history, inspect, options};

/// Operations for `history::build`: three small batches, a checkpoint, a large batch, a crash and a batch.
const HISTORY: [u8; 14] = [0, 9, 1, 30, 0, 2, 5, 0, 4, 20, 7, 0, 2, 6];

/// Small batches, cursor updates and an idempotent append, then several segments of data and purges.
const CONSUMED: [u8; 46] = [
    0, 9, 1, 30, 8, 252, 15, 40, 15, 128, 10, 60, 4, 200, 4, 200, 4, 200, 5, 0, 4, 200, 4, 200, 2, 5, 8, 252,
    14, 0, 12, 1, 13, 128, 7, 0, 4, 200, 8, 252, 14, 0, 11, 2, 0, 7,
];
const CONSUMED_SMALL: [u8; 20] = [0, 9, 1, 30, 8, 252, 15, 40, 10, 60, 5, 0, 14, 0, 12, 1, 13, 130, 2, 6];

/// Two interleaved streams, a fork, a purge of each source, a compaction, and appends to the fork.
const FORKED: [u8; 24] =
    [0, 9, 1, 30, 0, 2, 1, 5, 16, 24, 13, 252, 13, 65, 4, 201, 4, 201, 17, 0, 2, 6, 2, 7];

/// Fills and frees segments until one is recycled, then appends small batches in front of its stale frames.
const RECYCLED: [u8; 38] = [
    4, 252, 4, 252, 4, 253, 4, 253, 4, 253, 13, 252, 5, 0, 5, 1, 5, 0, 5, 1, 4, 253, 5, 1, 4, 253, 5, 1, 4,
    253, 0, 9, 1, 30, 0, 2, 1, 5,
];

/// Three sessions, of which the second is freed, and a compaction that merges the others across it.
const MERGED: [u8; 22] = [0, 9, 1, 30, 6, 0, 1, 5, 6, 0, 0, 2, 6, 0, 12, 1, 17, 0, 0, 7, 5, 0];

fn main() -> std::io::Result<()> {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let write_seed = |target: &str, name: &str, bytes: &[u8]| {
        let directory = corpus.join(target);
        std::fs::create_dir_all(&directory)?;
        std::fs::write(directory.join(name), bytes)
    };
    let tagged = |kind: u8, bytes: &[u8]| [&[kind], bytes].concat();

    let small = &HISTORY[..8];
    let (closed, _) = history::build(&options(0), small, false);
    let crashed = |operations| history::build(&options(1), operations, true).0;
    for (name, bytes) in files(&closed) {
        let seed = match name.rsplit('.').next().unwrap_or_default() {
            "segment" => {
                write_seed("frame_decode", "segment_header", &tagged(1, &bytes[..128]))?;
                // The tag makes the target recompute the checksums for its own salt and position.
                write_seed("frame_decode", "frame", &tagged(0x80, &bytes[4096..]))?;
                continue;
            }
            "index" => ("index", tagged(3, &bytes)),
            "checkpoint-0" | "checkpoint-1" => ("checkpoint", tagged(2, &bytes)),
            _ => continue,
        };
        write_seed("frame_decode", seed.0, &seed.1)?;
    }

    for (name, record) in records() {
        let mut payload = Vec::new();
        record.encode_into(&mut payload).map_err(std::io::Error::other)?;
        write_seed("record_codec", name, &payload)?;
        let mut line = Vec::new();
        let envelope =
            Envelope::new().collection("papers").seq_id(SeqId(7)).log_offset(LogOffset(3)).unix_micros(-5);
        write_line(&mut line, envelope, &record)?;
        write_seed("json_lines", name, &line)?;
    }

    for (name, storage) in [("closed", closed), ("crashed", crashed(small))] {
        for (kind, mode) in [("unmodified", 0), ("checksummed", 1)] {
            let input = encode(&storage, mode);
            write_seed("open_directory", &format!("{name}_{kind}"), &tagged(0, &input))?;
        }
    }
    write_seed("open_directory", "recovered", &tagged(1, &recovered(small)))?;
    write_seed("open_directory", "repaired", &tagged(0, &repaired()))?;
    write_seed("open_directory", "segment_zero", &tagged(0, &segment_zero(small)))?;

    let mut controls = Vec::new();
    for (name, bytes) in files(&history::build(&options(0), &CONSUMED, false).0) {
        if name.starts_with("checkpoint") {
            write_seed("frame_decode", "checkpoint_with_controls", &tagged(2, &bytes))?;
            let start = bytes.len() - testkit::forge::u64_at(&bytes, 96) as usize;
            controls = bytes[start..].to_vec();
        }
    }
    write_seed("frame_decode", "controls", &tagged(4, &controls))?;
    for (name, crash) in [("consumed_closed", false), ("consumed_crashed", true)] {
        let storage = history::build(&options(0), &CONSUMED_SMALL, crash).0;
        let input = encode(&storage, 0);
        write_seed("open_directory", name, &tagged(0, &input))?;
    }

    for (target, name, flags, operations, mutations) in [
        ("corrupt_log", "consumed_crash", 4u8, &CONSUMED[..], &[][..]),
        ("corrupt_log", "consumed_flipped", 0, &CONSUMED, &[[0, 3, 64, 16, 0, 3]]),
        ("corrupt_log", "middle_header_flipped", 0, &[0, 9, 0, 9, 0, 9], &[[0, 0, 164, 16, 0, 3]]),
        ("check_log", "consumed_close", 0, &CONSUMED, &[]),
        ("check_log", "consumed_crash", 4, &CONSUMED, &[]),
        ("check_log", "consumed_flipped", 0, &CONSUMED, &[[0, 3, 64, 16, 0, 3]]),
        ("check_log", "consumed_zeros", 1, &CONSUMED, &[[2, 2, 0, 16, 200, 0]]),
        ("check_log", "segment_removed", 0, &CONSUMED, &[[5, 1, 0, 0, 0, 0]]),
        ("check_log", "checkpoint_removed", 4, &CONSUMED, &[[5, 254, 0, 0, 0, 0]]),
        ("check_log", "truncated", 5, &HISTORY, &[[1, 1, 0, 17, 0, 0]]),
    ] {
        let count = (operations.len() / 2) as u8;
        write_seed(target, name, &[&[flags, count][..], operations, &mutations.concat()].concat())?;
    }

    for (name, flags, operations, is_covered) in [
        ("forked", 0, &FORKED[..], (|segment| segment.compacted) as fn(&SegmentHeader) -> bool),
        ("merged", 0, &MERGED, |segment| segment.compacted),
        ("recycled", 16, &RECYCLED, |segment| segment.recycled),
    ] {
        let storage = history::build(&options(flags), operations, true).0;
        assert!(segments(&storage).iter().any(is_covered), "the {name} seed misses its purpose");
        let last = segments(&storage).len() as u8 - 1;
        for (damage, mutations) in [("intact", &[][..]), ("flipped", &[0, last, 40, 16, 0, 3])] {
            let seed = [&[flags | 4, (operations.len() / 2) as u8], operations, mutations].concat();
            for target in ["corrupt_log", "check_log"] {
                write_seed(target, &format!("{name}_{damage}"), &seed)?;
            }
        }
        write_seed("forged_log", name, &[&[flags, (operations.len() / 2) as u8], operations].concat())?;
    }

    let count = (HISTORY.len() / 2) as u8;
    for (name, flags, mutations) in [
        ("intact_crash", 4u8, &[][..]),
        ("intact_close", 0, &[]),
        ("flipped_bit", 4, &[[0, 0, 40, 16, 0, 3]]),
        ("truncated", 5, &[[1, 1, 0, 17, 0, 0]]),
        ("zeros", 2, &[[2, 0, 0, 16, 200, 0]]),
        ("moved_frame", 4, &[[4, 0, 0, 16, 255, 66]]),
        ("swapped_and_removed", 1, &[[6, 0, 0, 0, 0, 1], [5, 2, 0, 0, 0, 0]]),
    ] {
        let seed = [&[flags, count][..], &HISTORY, &mutations.concat()].concat();
        write_seed("corrupt_log", name, &seed)?;
    }
    Ok(())
}

fn segments(storage: &MemoryStorage) -> Vec<SegmentHeader> {
    let items = files(storage).into_iter().flat_map(|(name, _)| inspect(storage, &name));
    items.filter_map(|item| if let InspectItem::Segment(info) = item { Some(info) } else { None }).collect()
}

/// Returns a log that crashed again immediately after recovery.
fn recovered(operations: &[u8]) -> Vec<u8> {
    let operations = [operations, &[7, 0]].concat();
    let (storage, _) = history::build(&options(1), &operations, true);
    encode(&storage, 0)
}

/// Returns a segment from which a repair removed a record, without a checkpoint.
fn repaired() -> Vec<u8> {
    let storage = history::build(&options(0), &[0, 9, 1, 30, 0, 2, 1, 5, 0, 9, 1, 30], false).0;
    for (name, mut bytes) in files(&storage).into_iter().filter(|(name, _)| name.ends_with(".segment")) {
        bytes[4096 + 300] ^= 1;
        stratalog_fuzz::write_file(&storage, &name, &bytes);
    }
    let _ = testkit::repair(&storage);
    encode(&segments_only(&storage), 0)
}

/// Returns a log whose first segment is duplicated with base SeqId 0.
fn segment_zero(operations: &[u8]) -> Vec<u8> {
    let storage = segments_only(&history::build(&options(0), operations, false).0);
    if let Some((_, bytes)) = files(&storage).into_iter().next() {
        stratalog_fuzz::write_file(&storage, &format!("{:020}.segment", 0), &bytes);
    }
    encode(&storage, 0)
}

fn segments_only(storage: &MemoryStorage) -> MemoryStorage {
    copy_files(storage, |name| name.ends_with(".segment"))
}

/// Omits the files that `open_directory` cannot name, and those whose existence depends on timing.
fn encode(storage: &MemoryStorage, mode: u8) -> Vec<u8> {
    let include = |name: &str| name != "spare" && !name.ends_with(".tmp") && !name.starts_with("stratalog.");
    directory::encode(&copy_files(storage, include), mode).expect("every file should fit in a seed")
}

fn copy_files(storage: &MemoryStorage, include: impl Fn(&str) -> bool) -> MemoryStorage {
    let copy = MemoryStorage::new();
    for (name, bytes) in files(storage).into_iter().filter(|(name, _)| include(name)) {
        stratalog_fuzz::write_file(&copy, &name, &bytes);
    }
    copy
}

/// Returns one record that uses every field and value type, and several minimal records.
fn records() -> Vec<(&'static str, OperationRecord)> {
    let mut metadata = Metadata::new();
    metadata
        .set("null", MetadataValue::Null)
        .set("str", "é\0")
        .set("int", i64::MIN)
        .set("float", f64::NAN)
        .set("bool", true)
        .set("strs", vec!["x".to_owned(), String::new()])
        .set("ints", vec![1i64, -2])
        .set("floats", vec![0.5, -2.25])
        .set("bools", vec![false, true])
        .set("no ints", Vec::<i64>::new());
    if let Ok(sparse) = SparseVector::new(vec![0, 7, u32::MAX], vec![0.5, -0.0, 2.0]) {
        metadata.set("sparse", sparse);
    }
    if let Ok(sparse) = SparseVector::with_tokens(vec![3, 9], vec![1.0, 2.0], vec!["a".into(), "ß".into()]) {
        metadata.set("tokens", sparse);
    }
    let every_field = OperationRecord::upsert("id-1")
        .embedding([1.0f32, -2.5, f32::INFINITY])
        .document("text")
        .uri("file:///x")
        .metadata(metadata);
    vec![
        ("every_field", every_field),
        ("smallest", OperationRecord::delete("")),
        ("integers", OperationRecord::update("b").embedding(vec![i32::MIN, -1, i32::MAX])),
        (
            "empty_parts",
            OperationRecord::add("c").embedding(Vec::<f32>::new()).document("").metadata(Metadata::new()),
        ),
    ]
}
