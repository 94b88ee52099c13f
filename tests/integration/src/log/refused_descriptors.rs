//! A descriptor or a map that the system refuses is asked for again, once something was given back.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use stratalog::storage::{MemoryStorage, Storage};
use stratalog::{Log, Maintenance, ReadMode, SeqId};
use testkit::wrapped::{HookedStorage, nothing};
use testkit::{all, all_of, batch, buffered, stream};

const TOO_MANY_OPEN_FILES: i32 = 24;
const NO_MEMORY: i32 = 12;

/// A log whose storage refuses the next calls of an operation: so many, or all.
struct Refusing {
    log: Log,
    refused: Arc<AtomicI64>,
}

fn refusing(operation: &'static str, error: i32, mode: ReadMode) -> Refusing {
    let refused = Arc::new(AtomicI64::new(0));
    let left = Arc::clone(&refused);
    let before = move |called: &str, file: &str| {
        let is_due = called == operation && file.ends_with(".segment") && left.load(Ordering::Relaxed) > 0;
        if is_due {
            left.fetch_sub(1, Ordering::Relaxed);
            return Err(io::Error::from_raw_os_error(error));
        }
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), nothing());
    let options = buffered().read_mode(mode).maintenance(Maintenance::Caller);
    let storage: Arc<dyn Storage> = Arc::new(storage);
    let log = options.open_storage(Arc::clone(&storage)).unwrap();
    for n in 0..20 {
        log.append(stream(1), &batch(n, 1, 40_000)).unwrap();
    }
    log.close().unwrap();
    // None of its segments is open.
    Refusing { log: options.open_storage(storage).unwrap(), refused }
}

#[test]
fn a_segment_gives_back_its_descriptor_for_another_one() {
    let Refusing { log, refused } = refusing("open", TOO_MANY_OPEN_FILES, ReadMode::Positioned);
    let last: Vec<_> = log.reader(SeqId(11)..).unwrap().collect();
    assert_eq!((last.len(), log.stats().open_segments), (10, 10));
    for n in 1..=10 {
        refused.store(1, Ordering::Relaxed);
        assert_eq!(log.record(SeqId(n)).unwrap().unwrap().seq_id, SeqId(n));
        assert_eq!((refused.load(Ordering::Relaxed), log.stats().open_segments), (0, 10));
    }

    // If that does not help, it is an error, and the log goes on after it.
    refused.store(i64::MAX, Ordering::Relaxed);
    assert!(log.record(SeqId(20)).is_err());
    refused.store(0, Ordering::Relaxed);
    assert_eq!(all(&log).len(), 20);
}

#[test]
fn what_cannot_be_mapped_is_read_by_position() {
    let Refusing { log, refused } = refusing("map", NO_MEMORY, ReadMode::Mapped);
    let records = all(&log);
    let before = log.stats().open_segments;
    assert!(before > 10);

    // Nothing can be mapped: segments that nobody reads close, and it does not help.
    refused.store(i64::MAX, Ordering::Relaxed);
    log.append(stream(1), &batch(20, 1, 40_000)).unwrap();
    assert!(log.stats().open_segments < 3, "the others gave back their maps");
    assert_eq!(all(&log)[..20], records);
    assert_eq!(all_of(&log, stream(1)).len(), 21);
    log.close().unwrap();
}
