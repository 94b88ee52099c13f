//! Every time and size of the options at 0, 1 and the most: refused by name, or the log works.

use std::sync::mpsc;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{Durability, Error, Log, Maintenance, Options};
use testkit::{all, batch, open, stream};

/// Appends, waits at the tail, reads back, closes, opens again.
fn works(options: &Options) {
    let storage = MemoryStorage::new();
    let log = open(options, &storage);
    let mut reader = log.stream_reader(stream(1), ..).unwrap();
    let waiting = std::thread::spawn(move || reader.wait_record(Some(Duration::MAX)).unwrap().unwrap());
    for n in 0..20 {
        log.append(stream(1), &batch(n, 1, 20)).unwrap();
    }
    log.submit(stream(1), &batch(20, 1, 20)).unwrap().wait().unwrap();
    assert_eq!(waiting.join().unwrap().seq_id.0, 1);
    assert_eq!(all(&log).len(), 21);
    log.checkpoint().unwrap();
    log.close().unwrap();
    drop(log);
    assert_eq!(all(&open(options, &storage)).len(), 21);
}

/// Runs something that must not hang.
fn in_time(run: impl FnOnce() + Send + 'static) {
    let (tell, told) = mpsc::channel();
    let thread = std::thread::spawn(move || {
        run();
        let _ = tell.send(());
    });
    if let Err(mpsc::RecvTimeoutError::Timeout) = told.recv_timeout(Duration::from_secs(300)) {
        panic!("it hangs");
    }
    thread.join().unwrap();
}

#[test]
fn a_time_of_any_length_is_refused_or_works() {
    let times = [Duration::ZERO, Duration::from_nanos(1), Duration::from_millis(1), Duration::MAX];
    for maintenance in [Maintenance::Threads, Maintenance::Caller] {
        for time in times {
            let base = Options::new().maintenance(maintenance);
            for (options, good) in [
                (base.clone().durability(Durability::SyncEvery(time)), time > Duration::ZERO),
                (base.clone().idle_sync_delay(time), time >= Duration::from_millis(1)),
            ] {
                if good {
                    in_time(move || works(&options));
                } else {
                    let refused = options.open_storage(std::sync::Arc::new(MemoryStorage::new()));
                    assert!(matches!(refused, Err(Error::OutOfRange { .. })), "{refused:?}");
                }
            }
        }
    }
}

#[test]
fn a_size_of_any_value_is_refused_or_works() {
    type Set = fn(Options, u64) -> Options;
    let sizes: [Set; 6] = [
        Options::segment_bytes,
        Options::checkpoint_bytes,
        Options::max_record_bytes,
        Options::max_batch_bytes,
        Options::max_batch_records,
        Options::queue_bytes,
    ];
    for set in sizes {
        for value in [0, 1, 4 << 10, 64 << 10, 1 << 20, u64::MAX] {
            let options = set(Options::new(), value);
            let opened: Result<Log, Error> = options.open_storage(std::sync::Arc::new(MemoryStorage::new()));
            match opened {
                Err(error) => assert!(matches!(error, Error::OutOfRange { .. }), "{error}"),
                // A record of 1 byte, and no larger one: the limit is kept, by name.
                Ok(log) if value < 20 => match log.append(stream(1), &batch(0, 1, 20)) {
                    Ok(_) => in_time(move || works(&options)),
                    Err(error) => assert!(matches!(error, Error::Limit { .. }), "{error}"),
                },
                Ok(_) => in_time(move || works(&options)),
            }
        }
    }
}
