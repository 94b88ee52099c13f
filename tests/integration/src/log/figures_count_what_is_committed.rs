//! Figures, backlogs and lags count what is committed: a batch on its way may be taken back.

use std::sync::Arc;
use std::time::Duration;

use stratalog::storage::MemoryStorage;
use stratalog::{Hub, HubOptions, Log, Options, SeqId, SubscribeOptions};
use testkit::wrapped::{Gate, HookedStorage, nothing};
use testkit::{batch, stream};

/// A test that fails must not leave the log's threads at the gate.
struct Opened(Gate);

impl Drop for Opened {
    fn drop(&mut self) {
        self.0.open();
    }
}

fn last_offset(log: &Log, n: u128) -> Option<u64> {
    log.stream(stream(n)).unwrap().map(|figures| figures.last_log_offset.0)
}

#[test]
fn a_batch_whose_sync_is_under_way_and_those_after_it_are_not_counted() {
    let gate = Gate::default();
    let passing = gate.clone();
    let before = move |operation: &str, _file: &str| {
        if operation == "sync" {
            passing.pass();
        }
        Ok(())
    };
    let storage = HookedStorage::around(Arc::new(MemoryStorage::new()), Arc::new(before), nothing());
    let options = Options::new().idle_sync_delay(Duration::from_secs(3_600));
    let log = options.open_storage(Arc::new(storage)).unwrap();
    log.append(stream(1), &batch(0, 3, 20)).unwrap();
    log.advance_cursor(stream(1), "c", SeqId(1)).unwrap();
    let hub = Hub::new(log.clone(), HubOptions::new()).unwrap();
    // Its callback never takes anything, so its lag is all there is.
    let options = SubscribeOptions::new()
        .start(SeqId(0))
        .initial_backoff(Duration::from_secs(60))
        .max_backoff(Duration::from_secs(60));
    let id = hub.subscribe(stream(1), options, |_| Err("not now".into())).unwrap();

    let _opened = Opened(gate.clone());
    gate.shut();
    let mut pending = vec![log.submit(stream(1), &batch(1, 4, 20)).unwrap()];
    gate.wait_for_one();
    // After the group whose sync is held up: staged alone.
    for n in 2..40 {
        pending.push(log.submit(stream(1), &batch(n, 5, 20)).unwrap());
        pending.push(log.submit(stream(2), &batch(n, 1, 20)).unwrap());
    }
    assert_eq!((last_offset(&log, 1), last_offset(&log, 2)), (Some(3), None));
    let all: Vec<_> = log.streams().unwrap().iter().map(|figures| figures.last_log_offset.0).collect();
    assert_eq!(all, [3]);
    assert_eq!((log.backlog(stream(1), "c"), log.backlog(stream(2), "c")), (2, 0));
    let backlogs = log.backlogs("c", 1).unwrap();
    assert_eq!(backlogs.iter().map(|backlog| backlog.records).collect::<Vec<_>>(), [2]);
    assert_eq!(hub.status(&id).unwrap().lag_records, 3);

    gate.open();
    pending.into_iter().for_each(|pending| assert!(pending.wait().is_ok()));
    assert_eq!((last_offset(&log, 1), last_offset(&log, 2)), (Some(3 + 4 + 38 * 5), Some(38)));
    assert_eq!(log.backlog(stream(1), "c"), 2 + 4 + 38 * 5);
    assert_eq!(hub.status(&id).unwrap().lag_records, 3 + 4 + 38 * 5);
}
