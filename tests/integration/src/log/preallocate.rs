//! The room of the next segment, and the zeros that commits write into it.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stratalog::storage::{DiskStorage, Storage};
use stratalog::{Durability, Options, Record, SeqId};
use testkit::wrapped::{HookedStorage, nothing};
use testkit::{batch, stream};

const LEN: u64 = (5 << 20) + 123;

#[test]
fn a_new_file_is_as_long_as_asked_for_has_its_blocks_and_is_zeros() {
    let directory = tempfile::tempdir().unwrap();
    let disk = DiskStorage::create(directory.path()).unwrap();
    for len in [0, 1, 464, 4_096, 4_097, LEN] {
        let file = disk.create("file", len).unwrap();
        let mut bytes = vec![1; len as usize];
        assert_eq!((file.size().unwrap(), file.read_at(&mut bytes, 0).unwrap() as u64), (len, len));
        assert!(bytes.iter().all(|byte| *byte == 0));
        file.sync().unwrap();
        let held = std::fs::metadata(directory.path().join("file")).unwrap().blocks() * 512;
        assert!(held >= len, "{held} of {len} bytes have blocks");
    }
}

#[test]
fn zeros_written_for_later_commits_never_hit_a_record_and_are_few() {
    let writes = Arc::new(AtomicU64::new(0));
    let count = {
        let writes = Arc::clone(&writes);
        move |operation: &str, _: &str| -> io::Result<()> {
            writes.fetch_add(u64::from(operation == "write"), Ordering::Relaxed);
            Ok(())
        }
    };
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(DiskStorage::create(directory.path()).unwrap());
    let storage = Arc::new(HookedStorage::around(disk, Arc::new(count), nothing()));
    let log =
        Options::new().durability(Durability::Sync).segment_bytes(1 << 20).open_storage(storage).unwrap();
    let mut appended = Vec::new();
    let mut next = 0;
    for n in 0..400 {
        // Now and then a batch that brings no zeros.
        let records = if n % 50 == 49 { 40 } else { 1 + n % 3 };
        let batch = batch(next, records, 4_000);
        log.append(stream(1), &batch).unwrap();
        appended.extend(batch.iter().map(<[u8]>::to_vec));
        next += records;
    }
    let read: Vec<Record> = log.reader(SeqId(1)..).unwrap().map(Result::unwrap).collect();
    assert!(read.iter().map(|record| &record.payload[..]).eq(appended.iter().map(Vec::as_slice)));
    assert!(writes.load(Ordering::Relaxed) < 400 + 150, "{writes:?} writes for 400 appends");
}

/// Batches that come faster than they are written stand in one group, over several segments.
#[test]
fn segments_grow_and_are_full_however_fast_batches_come() {
    let directory = tempfile::tempdir().unwrap();
    let log = Options::new().segment_bytes(16 << 20).open(directory.path()).unwrap();
    let batch = batch(0, 25, 4_000);
    let submitted: Vec<_> = (0..600).map(|_| log.submit(stream(1), &batch).unwrap()).collect();
    for append in submitted {
        append.wait().unwrap();
    }
    let entries = std::fs::read_dir(directory.path()).unwrap().map(Result::unwrap);
    let segments = entries.filter(|entry| entry.path().extension().is_some_and(|end| end == "segment"));
    let mut sizes: Vec<u64> = segments.map(|entry| entry.metadata().unwrap().len()).collect();
    sizes.sort();
    // 1, 4, and then 16 MiB.
    assert!(sizes.len() <= 7, "{sizes:?}");
    // The last one may be empty.
    assert!(sizes.iter().sum::<u64>() < (60 + 16 + 4) << 20, "{sizes:?}");
}
