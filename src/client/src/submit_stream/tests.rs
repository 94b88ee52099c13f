//! Which batches fail when a deadline is over, without a service.
#![allow(clippy::unwrap_used)]

use tokio::sync::Semaphore;

use super::*;
use crate::ClientOptions;

const HOUR: Duration = Duration::from_secs(3_600);

struct Waiting {
    stream: SubmitStream,
    handle: SubmitHandle,
}

impl Waiting {
    fn new() -> Waiting {
        let rpc = RpcClient::new("http://127.0.0.1:1", &ClientOptions::new()).unwrap();
        let (stream, handle) = SubmitStream::new(&Arc::new(rpc), &Arc::new(ProducerPool::new(1)));
        Waiting { stream, handle }
    }

    fn submit(&self, producer: BatchProducer, deadline: Instant) -> Result<oneshot::Receiver<BatchResult>> {
        let permit = Arc::new(Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap());
        let (tx, rx) = oneshot::channel();
        let batch = InFlightBatch {
            request: SubmitRequest { producer: Some(producer.to_proto()), ..Default::default() },
            waiter: Some((tx, permit)),
            producer,
            deadline,
            may_have_arrived: false,
            is_retry: false,
        };
        self.handle.submit(&self.stream.rpc, batch).map(|()| rx)
    }

    /// How many batches wait once deadlines are over.
    fn left(&mut self) -> usize {
        self.stream.expire(&OnceLock::from(false), None);
        self.stream.in_flight.iter().filter(|batch| batch.waiter.is_some()).count()
    }
}

fn numbered(producer: u128, sequence: u64) -> BatchProducer {
    BatchProducer::Explicit(ProducerId::from_u128(producer), sequence)
}

/// One that waited for room has an earlier deadline than those that took the room before it.
#[test]
fn a_batch_ends_with_its_deadline_though_those_before_it_have_more_time() {
    let (mut waiting, now) = (Waiting::new(), Instant::now());
    for deadline in [now + HOUR, now] {
        let own = BatchProducer::Pooled(waiting.stream.producers.take());
        waiting.submit(own, deadline).unwrap();
    }
    assert_eq!((waiting.left(), waiting.stream.next_deadline), (1, Some(now + HOUR)));
}

/// They never leave, though there is a connection.
#[test]
fn batches_that_fail_before_they_are_sent_are_not_sent() {
    let (mut waiting, now) = (Waiting::new(), Instant::now());
    let _told =
        [(1, now), (2, now + HOUR)].map(|(k, deadline)| waiting.submit(numbered(7, k), deadline).unwrap());
    let _of_another = waiting.submit(numbered(8, 9), now + HOUR).unwrap();
    let (send, mut sent) = mpsc::unbounded_channel();
    assert!(waiting.stream.expire(&OnceLock::from(true), Some(&send)));
    drop(send);
    let sequence = |sent: Outgoing| sent.request.producer.map(|producer| producer.sequence);
    assert_eq!((sent.try_recv().ok().and_then(sequence), sent.try_recv().is_err()), (Some(9), true));
}

/// Were one of them written, the one that failed would be too old to be submitted again.
#[test]
fn batches_fail_with_an_earlier_one_of_their_producer_until_that_was_seen() {
    let (mut waiting, now) = (Waiting::new(), Instant::now());
    let submit = |waiting: &Waiting, producer, sequence, deadline| {
        waiting.submit(numbered(producer, sequence), deadline)
    };
    let mut first = submit(&waiting, 7, 1, now).unwrap();
    let mut second = submit(&waiting, 7, 2, now + HOUR).unwrap();
    let _of_another = submit(&waiting, 8, 2, now + HOUR).unwrap();
    assert_eq!(waiting.left(), 1);
    submit(&waiting, 7, 3, now + HOUR).unwrap_err();
    assert!(matches!(&*first.try_recv().unwrap().unwrap_err(), Error::Unreachable { .. }));
    submit(&waiting, 7, 3, now + HOUR).unwrap_err();
    second.try_recv().unwrap().unwrap_err();
    for sequence in 1..=3 {
        submit(&waiting, 7, sequence, now + HOUR).unwrap();
    }
}

/// A service may take no batch of this size any more.
#[test]
fn batches_fail_with_an_earlier_one_that_is_refused_when_it_is_sent_again() {
    let (mut waiting, later) = (Waiting::new(), Instant::now() + HOUR);
    let rx = [1, 2].map(|sequence| waiting.submit(numbered(7, sequence), later).unwrap());
    assert_eq!(waiting.left(), 2);
    let refuse = |stream: &mut SubmitStream| {
        stream.reject_oldest(&Status::out_of_range("large"), &OnceLock::from(true))
    };
    assert!(refuse(&mut waiting.stream));
    assert_eq!(waiting.left(), 0);
    // The second was told already, which nobody has seen.
    assert!(refuse(&mut waiting.stream));
    waiting.submit(numbered(7, 3), later).unwrap_err();
    for mut rx in rx {
        rx.try_recv().unwrap().unwrap_err();
    }
    waiting.submit(numbered(7, 1), later).unwrap();
}

#[test]
fn a_batch_that_is_submitted_again_frees_those_after_it() {
    let (mut waiting, now) = (Waiting::new(), Instant::now());
    let _unseen = waiting.submit(numbered(7, 1), now).unwrap();
    assert_eq!(waiting.left(), 0);
    waiting.submit(numbered(7, 2), now + HOUR).unwrap_err();
    for sequence in 1..=2 {
        waiting.submit(numbered(7, sequence), now + HOUR).unwrap();
    }
}
