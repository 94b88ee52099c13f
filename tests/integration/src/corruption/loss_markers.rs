//! Readers are told of the records that a repair has removed, however often their segment is rewritten.

use std::ops::Bound;

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{CompactOptions, Error, Log, Options, Reader, Record, SeqId};
use testkit::{manual_options, open, read_stream};

use super::support::{assert_clean, frames, image, repair, segments, stream, write, zero_range};

const KEPT: u64 = 0;
/// Each round of compaction deletes one stream, which has a record in every segment.
const ROUNDS: u64 = 3;
const SEGMENTS: usize = 4;
/// A segment has a record of the kept stream at its start, in its middle and at its end.
const KEPT_PER_SEGMENT: usize = 3;

fn options() -> Options {
    manual_options().compact_in_background(None)
}

/// Returns a repaired log that lacks the kept stream's records at the indexes `lost`, and the original records.
fn repaired_log(lost: &[usize]) -> (MemoryStorage, Vec<Record>) {
    let storage = MemoryStorage::new();
    let log = open(&options(), &storage);
    for _ in 0..SEGMENTS {
        log.stream(stream(KEPT)).append([[1; 18_000]]).unwrap();
        log.stream(stream(KEPT)).append([[2; 18_000]]).unwrap();
        for round in 1..=ROUNDS {
            log.stream(stream(round)).append([[3; 100]]).unwrap();
        }
        log.stream(stream(KEPT)).append([[4; 18_000]]).unwrap();
    }
    let records = read_stream(&log, stream(KEPT));
    log.close().unwrap();
    assert_eq!(segments(&storage).len(), SEGMENTS);

    let storage = storage.copy().unwrap();
    for frame in frames(&storage) {
        if lost.iter().any(|index| frame.seq_ids.contains(&records[*index].seq_id.0)) {
            zero_range(&storage, &frame.file, frame.start..frame.end);
        }
    }
    _ = repair(&storage).unwrap();
    (storage, records)
}

/// Returns the SeqId of the reader's first record of the kept stream, or `None` if a loss precedes it.
fn first_kept(mut reader: Reader, context: &str) -> Option<SeqId> {
    match reader.find(|item| !item.as_ref().is_ok_and(|record| record.stream != stream(KEPT))) {
        Some(Ok(record)) => Some(record.seq_id),
        Some(Err(Error::Gone { .. })) => None,
        other => panic!("{context}: {other:?}"),
    }
}

/// Resumes after each record that remains, and expects either the next one or its loss.
fn assert_losses(log: &Log, records: &[Record], lost: &[usize], context: &str) {
    for index in (1..records.len()).filter(|index| !lost.contains(&(index - 1))) {
        let context = format!("{context}, lost {lost:?}, resuming at record {index}");
        let range = (Bound::Excluded(records[index - 1].seq_id), Bound::Unbounded);
        let expected = (!lost.contains(&index)).then_some(records[index].seq_id);
        for reader in [log.stream(stream(KEPT)).read(range).unwrap(), log.read(range).unwrap().skip_purged()]
        {
            assert_eq!(first_kept(reader, &context), expected, "{context}");
        }
    }
}

fn losses() -> impl Iterator<Item = Vec<usize>> {
    let single = (1..SEGMENTS * KEPT_PER_SEGMENT).map(|index| vec![index]);
    let across_a_boundary = vec![KEPT_PER_SEGMENT - 1, KEPT_PER_SEGMENT];
    let whole_segment = (KEPT_PER_SEGMENT..2 * KEPT_PER_SEGMENT).collect();
    single.chain([across_a_boundary, whole_segment])
}

#[test]
fn losses_survive_repeated_compactions_and_merges() {
    for lost in losses() {
        // The segment size decides whether a round merges no segments, pairs of them, or all.
        for sizes in [[64, 64, 64], [64, 128, 1_024], [1_024, 1_024, 1_024]] {
            let (storage, records) = repaired_log(&lost);
            for (round, kib) in (1..=ROUNDS).zip(sizes) {
                let context = format!("round {round} of {sizes:?}");
                let log = open(&options().segment_bytes(kib << 10), &storage);
                assert_losses(&log, &records, &lost, &context);
                log.stream(stream(round)).delete().unwrap();
                assert!(log.compact(&CompactOptions::new()).unwrap().rewritten > 0, "{context}");
                assert_losses(&log, &records, &lost, &context);
                log.close().unwrap();
                assert_clean(&storage, &context);
            }
            _ = repair(&storage).unwrap();
            assert_losses(&open(&options(), &storage), &records, &lost, "after another repair");
        }
    }
}

/// The merged file then extends beyond its segment, so it has loss markers at that segment's end and after it.
#[test]
fn losses_survive_the_compaction_of_an_interrupted_merge() {
    for lost in losses() {
        let (storage, records) = repaired_log(&lost);
        // A repair gives the lost end of a segment a file of its own, which this joins to the segment again.
        let log = open(&options(), &storage);
        log.stream(stream(1)).delete().unwrap();
        log.compact(&CompactOptions::new()).unwrap();
        log.close().unwrap();

        let log = open(&options().segment_bytes(1 << 20), &storage);
        log.stream(stream(2)).delete().unwrap();
        let before = image(&storage);
        assert!(log.compact(&CompactOptions::new()).unwrap().merged > 0);
        let crashed = storage.copy().unwrap();
        let remaining = crashed.list().unwrap();
        for (name, bytes) in before.iter().filter(|(name, _)| name.ends_with(".segment")) {
            if remaining.iter().all(|entry| entry.name != *name) {
                write(&crashed, name, bytes);
            }
        }

        let log = open(&options(), &crashed);
        assert!(log.stats().segments > SEGMENTS, "the sources of the merge should be in use");
        assert_losses(&log, &records, &lost, "after the crash");
        log.compact(&CompactOptions::new()).unwrap();
        assert_losses(&log, &records, &lost, "after the next compaction");
    }
}
