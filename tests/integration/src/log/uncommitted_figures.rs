//! Figures of a stream count what is committed, and nothing that is on its way.

use std::sync::Arc;

use stratalog::storage::MemoryStorage;
use stratalog::{Batch, LogOffset, Maintenance, Options};
use testkit::stream;

#[test]
fn a_batch_on_its_way_is_not_counted() {
    let options = Options::new().maintenance(Maintenance::Caller);
    let log = options.open_storage(Arc::new(MemoryStorage::new())).unwrap();
    let last = |n| log.stream(stream(n)).unwrap().map(|known| known.last_log_offset);
    log.append(stream(1), &Batch::one(b"committed")).unwrap();
    // Nobody commits them before the wait.
    let on_their_way: Vec<_> =
        [1, 2, 1].map(|n| log.submit(stream(n), &Batch::one(b"on its way")).unwrap()).into();
    assert_eq!((last(1), last(2)), (Some(LogOffset(1)), None));
    let all: Vec<_> =
        log.streams().unwrap().iter().map(|known| (known.stream, known.last_log_offset)).collect();
    assert_eq!(all, [(stream(1), LogOffset(1))]);
    assert_eq!((log.backlog(stream(1), "reader"), log.backlogs("reader", 1).unwrap().len()), (1, 1));
    for one in on_their_way {
        one.wait().unwrap();
    }
    assert_eq!((last(1), last(2)), (Some(LogOffset(3)), Some(LogOffset(1))));
    assert_eq!((log.backlog(stream(1), "reader"), log.backlogs("reader", 1).unwrap().len()), (3, 2));
}
