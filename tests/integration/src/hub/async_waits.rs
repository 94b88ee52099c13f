//! Tests of `wait_for_async`.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use stratalog::ingest::{Ingest, IngestOptions, OperationRecord};
use stratalog::storage::MemoryStorage;
use stratalog::{Error, PermanentError, SeqId, Start, SubscribeOptions};
use testkit::store::{BAD_DOCUMENT, MemoryStore};
use testkit::wrapped::Gate;
use testkit::{TIMEOUT, stream};

use super::memory_log;

const SHORT: Duration = Duration::from_millis(30);

fn append(ingest: &Ingest, name: &str) -> SeqId {
    ingest.submit_embedding(name, &OperationRecord::upsert("a")).unwrap()
}

#[tokio::test]
async fn each_handle_waits_until_the_record_is_consumed() {
    let ingest = Ingest::ephemeral().unwrap();
    let gate = Gate::default();
    gate.close();
    let options = |name| SubscribeOptions::from(Start::cursor(name)).delivery(stratalog::Delivery::Threaded);
    let [first, second, third] = [(); 3].map(|()| gate.clone());
    let one = ingest.collection("acme").subscribe(options("one"), move |_| {
        first.pass();
        Ok(())
    });
    let all = ingest.subscribe_all(options("all"), move |_, _| {
        second.pass();
        Ok(())
    });
    let store = MemoryStore::new(true);
    let seq_id = append(&ingest, "acme");
    let acme = ingest.collection("acme");
    let id = acme.id();
    store.set_hook(move |_, _, collection| {
        if collection == id {
            third.pass();
        }
        Ok(())
    });
    let (one, all, feed) = (one.unwrap(), all.unwrap(), ingest.feed(Arc::clone(&store), "feed").unwrap());
    let cursor = acme.cursor("all");
    let wait = |timeout: Duration| {
        join_all([
            one.wait_for_async(seq_id, timeout).boxed(),
            ingest.wait_for_async(one.id(), seq_id, timeout).boxed(),
            cursor.wait_for_async(seq_id, timeout).boxed(),
            all.wait_for_async("acme", seq_id, timeout).boxed(),
            feed.wait_for_async("acme", seq_id, timeout).boxed(),
        ])
    };

    let mut patient = pin!(wait(TIMEOUT));
    assert!(patient.as_mut().now_or_never().is_none());
    let early = wait(SHORT).await;
    gate.open();
    assert!(early.iter().all(|result| matches!(result, Err(Error::TimedOut { .. }))), "{early:?}");
    patient.await.into_iter().for_each(Result::unwrap);
    assert_eq!(store.ids("acme"), "a");
    assert_eq!(cursor.backlog().unwrap(), 0);
}

#[tokio::test]
async fn wait_ends_a_linger() {
    let log = memory_log();
    let options = SubscribeOptions::new().linger(Duration::from_hours(1));
    let subscription = log.stream(stream(1)).subscribe(options, |_| Ok(())).unwrap();
    let seq_id = log.stream(stream(1)).append(["a"]).unwrap().first_seq_id;
    subscription.wait_for_async(seq_id, TIMEOUT).await.unwrap();
    assert_eq!(subscription.status().delivered, 1);
}

#[tokio::test]
async fn callback_of_a_later_batch_does_not_hold_up_the_wait() {
    let log = memory_log();
    let seq_id = log.stream(stream(1)).append(["first", "second"]).unwrap().first_seq_id;
    let (release, released) = mpsc::channel::<()>();
    let options = SubscribeOptions::from(Start::cursor("c")).max_batch_records(1);
    let subscription = log.stream(stream(1)).subscribe(options, move |records| {
        if records[0].payload == "second" {
            _ = released.recv();
        }
        Ok(())
    });
    let result = subscription.as_ref().unwrap().wait_for_async(seq_id, TIMEOUT).await;
    let cursor = log.stream(stream(1)).cursor("c").get();
    drop(release);
    result.unwrap();
    assert_eq!(cursor.unwrap().seq_id, seq_id);
}

#[tokio::test]
async fn failing_consumer_ends_a_wait_with_or_without_a_timeout() {
    let log = memory_log();
    let seq_id = log.stream(stream(1)).append(["a"]).unwrap().first_seq_id;
    let options = SubscribeOptions::from(SeqId(0)).max_backoff(Duration::from_millis(10));
    let subscription = log.stream(stream(1)).subscribe(options, |_| Err("the sink is down".into())).unwrap();
    for timeout in [None, Some(SHORT)] {
        let result = subscription.wait_for_async(seq_id, timeout).await;
        let Err(Error::SubscriptionFailing { attempts: 10.., last_error, .. }) = result else {
            panic!("{result:?}");
        };
        assert!(last_error.contains("the sink is down"), "{last_error}");
    }
}

#[tokio::test]
async fn wait_that_cannot_succeed_fails_without_a_timeout() {
    let ingest = Ingest::ephemeral().unwrap();
    let feed = ingest.feed(MemoryStore::new(true), "feed").unwrap();
    let bad = ingest.submit_embedding("acme", &OperationRecord::upsert("a").document(BAD_DOCUMENT)).unwrap();
    assert!(matches!(feed.wait_for_async("acme", bad, None).await, Err(Error::Invalid(_))));

    let acme = ingest.collection("acme");
    let stopped = acme.subscribe(SeqId(0), |_| Err(PermanentError::stop("no").into())).unwrap();
    for seq_id in [bad, SeqId(u64::MAX)] {
        assert!(matches!(stopped.wait_for_async(seq_id, None).await, Err(Error::Invalid(_))));
    }

    let all = ingest.subscribe_all(Start::cursor("all"), |_, _| Ok(())).unwrap();
    let cursor = acme.cursor("absent");
    let (result, closed) = tokio::join!(cursor.wait_for_async(bad, None), async {
        tokio::time::sleep(SHORT).await;
        ingest.close_async().await
    });
    closed.unwrap();
    assert!(matches!(result, Err(Error::Closed)), "{result:?}");
    assert!(matches!(all.wait_for_async("acme", bad, None).await, Err(Error::Closed)));
}

#[test]
fn cancelled_wait_does_not_keep_the_log_open() {
    let storage = MemoryStorage::new();
    for _ in 0..100 {
        let ingest = IngestOptions::new().open_storage(Arc::new(storage.clone())).unwrap();
        let cursor = ingest.collection("acme").cursor("absent");
        assert!(cursor.wait_for_async(append(&ingest, "acme"), None).now_or_never().is_none());
    }
}

#[test]
fn wait_in_a_callback_is_refused() {
    let ingest = Ingest::ephemeral().unwrap();
    let is_refused = Arc::new(AtomicBool::new(false));
    let (handle, flag) = (ingest.clone(), Arc::clone(&is_refused));
    let subscription =
        ingest.collection("acme").subscribe(SubscribeOptions::new().id("own"), move |entries| {
            let result = handle.wait_for_async(&"own".into(), entries[0].seq_id, None).now_or_never();
            flag.store(matches!(result, Some(Err(Error::Invalid(_)))), Ordering::SeqCst);
            Ok(())
        });
    subscription.unwrap().wait_for(append(&ingest, "acme"), TIMEOUT).unwrap();
    assert!(is_refused.load(Ordering::SeqCst));
}
