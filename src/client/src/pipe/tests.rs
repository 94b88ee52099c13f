//! Which batches fail when a deadline is over, without a service.
#![allow(clippy::unwrap_used)]

use tokio::runtime::Builder;
use tonic::transport::Endpoint;

use super::*;
use crate::room::Room;

const HOUR: Duration = Duration::from_secs(3_600);

struct Waiting {
    pipe: Pipe,
    entrance: Entrance,
    room: Arc<Room>,
}

impl Waiting {
    fn new() -> Waiting {
        let threads = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let channel = threads.block_on(async { Endpoint::from_static("http://127.0.0.1:1").connect_lazy() });
        let calls = Calls::new(threads, channel, None, String::new(), HOUR);
        let (pipe, entrance) = Pipe::new(&Arc::new(calls), &Arc::new(Producers::new(1)));
        Waiting { pipe, entrance, room: Arc::default() }
    }

    fn submit(&self, producer: Numbered, deadline: Instant) -> Result<oneshot::Receiver<Told<Appended>>> {
        let place = Arc::new(self.room.take(0, true, &self.pipe.calls, deadline)?);
        let (tell, told) = oneshot::channel();
        let batch = Batch {
            request: SubmitRequest { producer: Some(producer.on_the_wire()), ..Default::default() },
            waiting: Some((tell, place)),
            producer,
            deadline,
            may_have_arrived: false,
            is_repeated: false,
        };
        self.entrance.submit(&self.pipe.calls, batch).map(|()| told)
    }

    /// How many batches wait once deadlines are over.
    fn left(&mut self) -> usize {
        self.pipe.expire(&OnceLock::from(false), None);
        self.pipe.unanswered.iter().filter(|batch| batch.waiting.is_some()).count()
    }
}

fn numbered(producer: u128, sequence: u64) -> Numbered {
    Numbered::Callers(ProducerId::from_u128(producer), sequence)
}

/// One that waited for room has an earlier deadline than those that took the room before it.
#[test]
fn a_batch_ends_with_its_deadline_though_those_before_it_have_more_time() {
    let (mut waiting, now) = (Waiting::new(), Instant::now());
    for deadline in [now + HOUR, now] {
        let own = Numbered::Own(waiting.pipe.producers.take());
        waiting.submit(own, deadline).unwrap();
    }
    assert_eq!((waiting.left(), waiting.pipe.next_deadline), (1, Some(now + HOUR)));
}

/// They never leave, though there is a connection.
#[test]
fn batches_that_fail_before_they_are_sent_are_not_sent() {
    let (mut waiting, now) = (Waiting::new(), Instant::now());
    let _told =
        [(1, now), (2, now + HOUR)].map(|(k, deadline)| waiting.submit(numbered(7, k), deadline).unwrap());
    let _of_another = waiting.submit(numbered(8, 9), now + HOUR).unwrap();
    let (send, mut sent) = mpsc::unbounded_channel();
    assert!(waiting.pipe.expire(&OnceLock::from(true), Some(&send)));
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
    let told = [1, 2].map(|sequence| waiting.submit(numbered(7, sequence), later).unwrap());
    assert_eq!(waiting.left(), 2);
    let refuse = |pipe: &mut Pipe| pipe.refuse_oldest(&Status::out_of_range("large"), &OnceLock::from(true));
    assert!(refuse(&mut waiting.pipe));
    assert_eq!(waiting.left(), 0);
    // The second was told already, which nobody has seen.
    assert!(refuse(&mut waiting.pipe));
    waiting.submit(numbered(7, 3), later).unwrap_err();
    for mut told in told {
        told.try_recv().unwrap().unwrap_err();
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
