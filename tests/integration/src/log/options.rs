//! Tests that extreme option values are either rejected or produce a working log.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{Durability, Error, Log, Maintenance, Options};
use testkit::{batch, open, read_all, stream, with_timeout};

/// Appends, tails, reads, closes and reopens a log.
fn smoke_test(options: &Options) {
    let storage = MemoryStorage::new();
    let log = open(options, &storage);
    let mut reader = log.stream(stream(1)).read(..).unwrap();
    let waiter = thread::spawn(move || reader.wait_record(Some(Duration::MAX)).unwrap().unwrap());
    for n in 0..20 {
        log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
    }
    log.stream(stream(1)).submit(batch(20, 1, 20)).unwrap().wait().unwrap();
    assert_eq!(waiter.join().unwrap().seq_id.0, 1);
    assert_eq!(read_all(&log).len(), 21);
    log.checkpoint().unwrap();
    log.close().unwrap();
    drop(log);
    assert_eq!(read_all(&open(options, &storage)).len(), 21);
}

#[test]
fn extreme_durations() {
    let durations = [Duration::ZERO, Duration::from_nanos(1), Duration::from_millis(1), Duration::MAX];
    for maintenance in [Maintenance::Threads, Maintenance::Caller] {
        for duration in durations {
            let base = Options::new().maintenance(maintenance);
            let options = base.clone().durability(Durability::Buffered(Some(duration)));
            if duration > Duration::ZERO {
                with_timeout(move || smoke_test(&options));
            } else {
                let result = options.open_storage(Arc::new(MemoryStorage::new()));
                assert!(matches!(result, Err(Error::OutOfRange { .. })), "{result:?}");
            }
        }
    }
}

#[test]
fn extreme_sizes() {
    type Setter = fn(Options, u64) -> Options;
    let setters: [Setter; 6] = [
        Options::segment_bytes,
        Options::checkpoint_bytes,
        Options::max_record_bytes,
        Options::max_batch_bytes,
        |options, records| options.max_batch_records(records as usize),
        Options::queue_bytes,
    ];
    for set in setters {
        for value in [0, 1, 4 << 10, 64 << 10, 1 << 20, u64::MAX] {
            let options = set(Options::new(), value);
            let result: Result<Log, Error> = options.open_storage(Arc::new(MemoryStorage::new()));
            match result {
                Err(error) => assert!(matches!(error, Error::OutOfRange { .. }), "{error}"),
                // The limit may be too small for the test record.
                Ok(log) if value < 20 => match log.stream(stream(1)).append(batch(0, 1, 20)) {
                    Ok(_) => with_timeout(move || smoke_test(&options)),
                    Err(error) => assert!(matches!(error, Error::Limit { .. }), "{error}"),
                },
                Ok(_) => with_timeout(move || smoke_test(&options)),
            }
        }
    }
}
