//! Over a log whose caller runs its maintenance, every call of the contract comes back.

use std::time::Duration;

use stratalog::ingest::{Condition, Error, Ingest, IngestOptions, OperationRecord, SubmitOptions};
use stratalog::{LogOffset, Maintenance, Options, StreamId};

const COLLECTION: StreamId = StreamId::from_u128(7);

/// A call that would never return fails the test and not the run.
fn returns<T: Send + 'static>(call: impl FnOnce(Ingest) -> T + Send + 'static) -> T {
    let (tell, told) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let directory = tempfile::tempdir().unwrap();
        let options = IngestOptions::new().log(Options::new().maintenance(Maintenance::Caller));
        tell.send(call(options.open(directory.path()).unwrap()))
    });
    told.recv_timeout(Duration::from_secs(60)).expect("the call waits for a thread that is not there")
}

fn record(id: &str) -> [OperationRecord; 1] {
    [OperationRecord::upsert(id).embedding(vec![1.0; 4])]
}

#[test]
fn a_batch_that_is_waited_for_is_committed() {
    let seq_ids = returns(|ingest| {
        let pending = ingest.submit_async(COLLECTION, &record("a"), &SubmitOptions::new()).unwrap();
        pending.wait()
    });
    assert_eq!(seq_ids.unwrap().count, 1);
}

#[test]
fn a_condition_on_ids_sees_a_batch_that_is_staged() {
    let (free, taken) = returns(|ingest| {
        let none = |id: &str| {
            let ids = vec![id.to_owned()];
            SubmitOptions::new().condition(Condition::NoneWritten { ids, since: LogOffset(0) })
        };
        let _staged = ingest.submit_async(COLLECTION, &record("a"), &SubmitOptions::new()).unwrap();
        let free = ingest.submit_with(COLLECTION, &record("b"), &none("b"));
        let _staged = ingest.submit_async(COLLECTION, &record("c"), &SubmitOptions::new()).unwrap();
        (free, ingest.submit_with(COLLECTION, &record("c"), &none("c")))
    });
    assert_eq!(free.unwrap().count, 1);
    assert!(matches!(taken, Err(Error::IdConflict { .. })), "{taken:?}");
}
