//! Subscriptions as async streams, and async cursor updates.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FusedStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use stratalog::storage::MemoryStorage;
use stratalog::{BatchStream, Error, Log, Options, PullOptions, SeqId, Start};
use testkit::wrapped::Gate;
use testkit::{TIMEOUT, batch, fill, stream};

use super::{memory_log, seq_ids};

fn from_start(log: &Log, options: PullOptions) -> BatchStream {
    log.stream(stream(1)).pull(options.start(SeqId(0))).unwrap().into_stream()
}

async fn next(batches: &mut BatchStream) -> Result<Option<Vec<u64>>, Error> {
    let batch = tokio::time::timeout(TIMEOUT, batches.try_next()).await.unwrap();
    Ok(batch?.map(|records| seq_ids(&records)))
}

#[tokio::test]
async fn yields_stored_then_live_records_and_ends_with_its_range() {
    let log = memory_log();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();
    let mut batches =
        from_start(&log, PullOptions::new().start(Start::Now).max_batch_records(2).end(SeqId(5)));
    assert_eq!(next(&mut batches).await.unwrap().unwrap(), [1, 2]);
    assert_eq!(next(&mut batches).await.unwrap().unwrap(), [3]);
    assert!(tokio::time::timeout(Duration::from_millis(10), batches.next()).await.is_err());
    log.stream(stream(1)).append(batch(3, 1, 20)).unwrap();
    assert_eq!(next(&mut batches).await.unwrap().unwrap(), [4]);
    // The end of the range belongs to another stream.
    log.stream(stream(2)).append(batch(4, 1, 20)).unwrap();
    assert_eq!(next(&mut batches).await.unwrap(), None);
    assert!(batches.is_terminated());
    assert_eq!(batches.seq_id(), SeqId(4));
}

#[tokio::test]
async fn ends_after_an_error() {
    let log = memory_log();
    let last = fill(&log, stream(1), 10);
    let mut purged = from_start(&log, PullOptions::new().start(Start::Now));
    let mut closed = from_start(&log, PullOptions::new().start(Start::Now));
    assert_eq!(next(&mut closed).await.unwrap().unwrap().len(), 10);
    log.stream(stream(1)).purge(SeqId(last.0 - 1)).unwrap();
    assert!(matches!(next(&mut purged).await, Err(Error::Purged { .. })));
    assert_eq!(next(&mut purged).await.unwrap(), None);

    assert!(closed.next().now_or_never().is_none());
    log.close().unwrap();
    assert!(matches!(next(&mut closed).await, Err(Error::Closed)));
    assert_eq!(next(&mut closed).await.unwrap(), None);
}

#[tokio::test]
async fn cancelled_reads_lose_no_records() {
    let log = memory_log();
    let mut batches = from_start(&log, PullOptions::new().max_batch_records(1));
    let mut seen = Vec::new();
    for n in 0..200 {
        log.stream(stream(1)).append(batch(n, 1, 20)).unwrap();
        // This starts a read and usually abandons it.
        seen.extend(batches.next().now_or_never().flatten().into_iter().flat_map(|r| seq_ids(&r.unwrap())));
        assert_eq!(batches.seq_id().0, seen.len() as u64);
    }
    while seen.len() < 200 {
        seen.extend(next(&mut batches).await.unwrap().unwrap());
    }
    assert_eq!(seen, (1..=200).collect::<Vec<_>>());
}

#[tokio::test]
async fn cursor_update_does_not_block_and_survives_cancellation() {
    let gate = Gate::default();
    let storage = MemoryStorage::new();
    let log = Options::new().open_storage(gate.before("sync", &storage)).unwrap();
    log.stream(stream(1)).append(batch(0, 3, 20)).unwrap();

    gate.close();
    let cursor = log.stream(stream(1)).cursor("c");
    let mut advance = Box::pin(cursor.advance_async(SeqId(1)));
    assert!(advance.as_mut().now_or_never().is_none());
    gate.wait_until_blocked();
    drop(advance);
    gate.open();
    assert_eq!(log.stream(stream(1)).cursor("c").advance_async(SeqId(2)).await.unwrap().seq_id, SeqId(2));
    let backwards = log.stream(stream(1)).cursor("c").advance_async(SeqId(1)).await;
    assert!(matches!(backwards, Err(Error::CursorDirection { .. })));
    log.close().unwrap();

    let log = Options::new().open_storage(Arc::new(storage)).unwrap();
    let mut batches =
        log.stream(stream(1)).pull(PullOptions::new().start(Start::cursor("c"))).unwrap().into_stream();
    assert_eq!(next(&mut batches).await.unwrap().unwrap(), [3]);
}
