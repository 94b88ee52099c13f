//! Stream, cursor and subscription handles: positions, names and lifetimes.

use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use stratalog::storage::MemoryStorage;
use stratalog::{
    Batch, Bytes, Delivery, Error, Log, LogOffset, Reader, SeqId, Start, Stream, StreamId, SubscribeOptions,
    Subscription, SubscriptionState,
};
use testkit::{TIMEOUT, buffered_options, open, sized};

/// Returns a stream with the records "1" to "4", whose SeqIds are 2, 4, 6 and 8.
fn interleaved() -> Stream {
    let log = open(&buffered_options(), &MemoryStorage::new());
    let [stream, other] = [1, 2].map(|n| log.stream(StreamId::from_u128(n)));
    for payload in ["1", "2", "3", "4"] {
        other.append(["other"]).unwrap();
        stream.append([payload]).unwrap();
    }
    stream
}

fn text(reader: stratalog::Result<Reader>) -> String {
    reader.unwrap().map(|record| String::from_utf8(record.unwrap().payload.into()).unwrap()).collect()
}

fn forward(stream: &Stream, options: impl Into<SubscribeOptions>) -> (Subscription, mpsc::Receiver<Bytes>) {
    let (tx, rx) = mpsc::channel();
    let subscription = stream.subscribe(options, move |records| {
        records.iter().try_for_each(|record| tx.send(record.payload.clone())).map_err(Into::into)
    });
    (subscription.unwrap(), rx)
}

#[test]
fn append_accepts_batches_and_iterators() {
    let stream = open(&buffered_options(), &MemoryStorage::new()).stream("s");
    let batch: Batch = ["a", "b"].into_iter().collect();
    stream.append(&batch).unwrap();
    stream.append(batch).unwrap();
    stream.append(vec![b"c".to_vec()]).unwrap();
    let appended = stream.append((1..3).map(|n| n.to_string())).unwrap();
    assert_eq!(appended.last_log_offset(), Some(LogOffset(7)));
    assert_eq!(text(stream.read(..)), "ababc12");
}

#[test]
fn reads_take_offsets_or_seq_ids() {
    let stream = interleaved();
    assert_eq!(text(stream.read_offsets(LogOffset(2)..LogOffset(4))), "23");
    assert_eq!(text(stream.read(SeqId(3)..=SeqId(6))), "23");
    let seq_ids = [0, 2, 5].map(|offset| stream.seq_id_at(LogOffset(offset)).unwrap());
    assert_eq!(seq_ids, [Some(SeqId(0)), Some(SeqId(4)), None]);
}

#[test]
fn cursor_reads_after_its_position_or_the_purge_point() {
    let stream = interleaved();
    let cursor = stream.cursor("c");
    assert_eq!(cursor.advance(SeqId(5)).unwrap().log_offset, LogOffset(2));
    assert_eq!(text(cursor.read()), "34");

    assert_eq!(stream.purge(SeqId(5)).unwrap().seq_id, SeqId(4));
    assert_eq!(stream.purge(SeqId(2)).unwrap().log_offset, LogOffset(2));
    for purged in [SeqId(0), SeqId(2)] {
        assert!(matches!(cursor.rollback(purged), Err(Error::Purged { .. })));
        assert!(matches!(stream.cursor("new").advance(purged), Err(Error::Purged { .. })));
    }
    assert_eq!(text(stream.cursor("new").read()), "34");
}

#[test]
fn subscription_starts_after_seq_id_or_at_oldest_record() {
    let stream = interleaved();
    stream.purge(SeqId(2)).unwrap();
    for (start, first) in [(Start::Oldest, "2"), (Start::After(SeqId(2)), "2"), (Start::After(SeqId(6)), "4")]
    {
        let (_subscription, rx) = forward(&stream, start);
        assert_eq!(rx.recv_timeout(TIMEOUT).unwrap(), first);
    }
    assert!(matches!(stream.pull(Start::After(SeqId(0))), Err(Error::Purged { .. })));
    assert!(matches!(stream.pull(Start::After(SeqId(10))), Err(Error::Diverged { .. })));
    let mut pull = stream.pull(Start::After(SeqId(8))).unwrap();
    stream.append(["5"]).unwrap();
    assert_eq!(pull.next_batch(None).unwrap()[0].payload, "5");
}

#[test]
fn name_is_stored_once_by_the_first_append() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path()).unwrap();
    assert_eq!(log.path(), Some(dir.path()));
    let orders = log.stream("orders");
    orders.append(Batch::new()).unwrap();
    assert_eq!((text(orders.read(..)), log.committed()), (String::new(), SeqId(0)));

    let first = orders.append(["a"]).unwrap().first_seq_id;
    assert_eq!(log.stream("orders").append(["b"]).unwrap().first_seq_id, first.next());
    assert_eq!(log.stream_names()[&orders.id()], "orders");

    // A handle that has already stored the name stores it again after a deletion.
    log.stream(orders.id()).delete().unwrap();
    assert!(log.stream_names().is_empty());
    orders.submit(["c"]).unwrap().wait().unwrap();
    orders.fork("copy", LogOffset(3)).unwrap();
    log.close().unwrap();

    let follower = Log::open_read_only(dir.path()).unwrap();
    assert_eq!(follower.stream_names().len(), 2);
    assert_eq!(text(follower.stream("orders").read(..)), "c");
    assert!(matches!(follower.stream("orders").cursor("c").read(), Err(Error::CursorNotFound { .. })));
}

#[test]
fn invalid_name_rejects_the_append() {
    let log = open(&buffered_options(), &MemoryStorage::new());
    assert!(matches!(log.stream("x".repeat(256)).append(["a"]), Err(Error::Limit { .. })));
    let error = io::Error::from(log.stream("").append(["a"]).unwrap_err());
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    assert!(matches!(error.downcast(), Ok(Error::OutOfRange { .. })));
    assert_eq!((log.committed(), log.path()), (SeqId(0), None));
}

#[test]
fn consumers_outlive_all_other_handles() {
    let dir = tempfile::tempdir().unwrap();
    let writer = Log::open(dir.path()).unwrap();
    let follow = || Log::open_read_only(dir.path()).unwrap().stream("s");
    let (_subscription, rx) = forward(&follow(), Start::Oldest);
    let mut pull = follow().pull(Start::Oldest).unwrap();
    writer.stream("s").append(["a"]).unwrap();
    writer.close().unwrap();
    assert_eq!(rx.recv_timeout(TIMEOUT).unwrap(), "a");
    assert_eq!(pull.next_batch(Some(TIMEOUT)).unwrap()[0].payload, "a");
}

#[test]
fn dropping_subscription_releases_log() {
    let dir = tempfile::tempdir().unwrap();
    let stream = Log::open(dir.path()).unwrap().stream("s");
    let captured = stream.clone();
    let subscription = stream.subscribe(Start::Now, move |_| Ok(captured.log().sync()?)).unwrap();
    subscription.wait_for(stream.append(["a"]).unwrap().first_seq_id, Some(TIMEOUT)).unwrap();
    drop(stream);
    assert!(matches!(Log::open(dir.path()), Err(Error::Locked { .. })));
    drop(subscription);
    Log::open(dir.path()).unwrap();
}

#[test]
fn closing_log_drops_callbacks() {
    for delivery in [Delivery::Threaded, Delivery::Inline] {
        let stream = interleaved();
        let (subscription, rx) =
            forward(&stream, SubscribeOptions::new().start(Start::Now).delivery(delivery));
        stream.log().close().unwrap();
        assert_eq!(rx.try_recv(), Err(mpsc::TryRecvError::Disconnected));
        assert_eq!(subscription.status().state, SubscriptionState::Closed);
    }
}

#[test]
fn closing_log_stores_the_cursor_of_a_running_callback() {
    let stream = interleaved();
    let mut idle = stream.pull(Start::Now).unwrap();
    let (tx, started) = mpsc::channel();
    let options = SubscribeOptions::new().start(Start::cursor("c"));
    let subscription = stream.subscribe(options, move |_| {
        tx.send(())?;
        // This returns once the log has begun to close.
        idle.next_batch(Some(TIMEOUT)).unwrap_err();
        Ok(())
    });
    started.recv_timeout(TIMEOUT).unwrap();
    stream.log().close().unwrap();
    assert_eq!(stream.cursor("c").backlog(), 0, "{:?}", subscription.unwrap().status());
}

#[test]
fn closing_log_wakes_pull_next_to_subscription() {
    // The subscription's timer thread races with the closing thread.
    for _ in 0..sized(50, 300) {
        let stream = open(&buffered_options(), &MemoryStorage::new()).stream("s");
        let _subscription = forward(&stream, Start::Now);
        let mut pull = stream.pull(Start::Now).unwrap();
        let waiting = thread::spawn(move || pull.next_batch(Some(TIMEOUT)));
        thread::sleep(Duration::from_millis(1));
        stream.log().close().unwrap();
        assert!(matches!(waiting.join().unwrap(), Err(Error::Closed)));
    }
}

#[test]
fn handle_is_independent_of_its_reused_id() {
    let stream = open(&buffered_options(), &MemoryStorage::new()).stream("s");
    let end = stream.append(["a"]).unwrap().first_seq_id;
    let inline = SubscribeOptions::new().start(Start::Now).id("id").delivery(Delivery::Inline);
    let (ended, _first) = forward(&stream, inline.clone().start(Start::Oldest).end(end));
    let (_successor, rx) = forward(&stream, inline);
    assert_eq!(ended.status().state, SubscriptionState::Ended);
    drop(ended);
    stream.append(["b"]).unwrap();
    assert_eq!(rx.try_recv().unwrap(), "b");
}
