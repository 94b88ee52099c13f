//! A waker may do anything, on whatever thread it is called: use the backend, close it, or panic.

use std::future::Future as _;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;

use super::client::Client;
use super::ensure::{ensure, ensure_eq};
use super::samples::{collection, record};
use super::seen::longest;
use super::{Checked, Fallible};
use stratalog::SeqId;
use stratalog::ingest::SubmitOptions;
use stratalog::{CommitObserver, Delivery, StreamId, SubscribeOptions};

/// Tries to find a submit that has no outcome yet when it is asked.
const TRIES: usize = 10_000;

type Act = Box<dyn FnOnce() + Send>;

struct Acts(Mutex<Option<Act>>);

impl Wake for Acts {
    fn wake(self: Arc<Self>) {
        let act = self.0.lock().take();
        act.into_iter().for_each(|act| act());
    }
}

/// What `act` returns in a waker that the outcome of a submit to collection 1 calls.
fn when_woken<T: Send + 'static>(
    ingest: &Client,
    act: impl FnOnce(&Client) -> T + Send + 'static,
) -> Fallible<T> {
    let ((tell, told), of_waker) = (mpsc::channel(), ingest.clone());
    let act: Act = Box::new(move || drop(tell.send(act(&of_waker))));
    let waker = Waker::from(Arc::new(Acts(Mutex::new(Some(act)))));
    for _ in 0..TRIES {
        let mut submitted = ingest.submit_async(collection(1), &[record(0)], &SubmitOptions::new())?;
        if Pin::new(&mut submitted).poll(&mut Context::from_waker(&waker)).is_pending() {
            let returned = told.recv_timeout(longest());
            return returned.map_err(|error| format!("expected the waker to return, found: {error}").into());
        }
    }
    Err(format!("expected a submit without an outcome yet, found {TRIES} with one").into())
}

pub(super) fn a_waker_may_submit_and_wait_for_that(ingest: &Client) -> Checked {
    let last = when_woken(ingest, |ingest| ingest.submit_embedding(collection(1), &record(1)))??;
    ensure_eq!(ingest.newest(1)?, last, "the newest SeqId");
    Ok(())
}

pub(super) fn a_waker_may_unsubscribe_while_the_callback_submits(ingest: &Client) -> Checked {
    let (submitting, (tell, told), (wake, woken)) = (ingest.clone(), mpsc::channel(), mpsc::channel());
    let options = SubscribeOptions::new().delivery(Delivery::Threaded);
    let mut seen = ingest.calling(2, options, move |_| {
        tell.send(())?;
        woken.recv()?;
        (0..3).try_for_each(|n| submitting.submit_embedding(collection(1), &record(n)).map(drop))?;
        Ok(())
    })?;
    ingest.submit_embedding(collection(2), &record(0))?;
    told.recv_timeout(longest())?;
    let id = seen.id.clone();
    when_woken(ingest, move |ingest| {
        let _ = wake.send(());
        ingest.unsubscribe(&id)
    })??;
    ensure_eq!(seen.call()?.len(), 1, "records of the call that ran");
    Ok(())
}

pub(super) fn a_waker_may_close_the_backend(ingest: &Client) -> Checked {
    when_woken(ingest, |ingest| ingest.close())??;
    ensure!(ingest.status().is_err(), "expected a closed backend, found an open one");
    Ok(())
}

pub(super) fn a_waker_that_panics_holds_up_no_later_submit(ingest: &Client) -> Checked {
    let panicked = when_woken(ingest, |_| -> () { resume_unwind(Box::new("as the check wants")) });
    ensure!(panicked.is_err(), "expected a waker that panics, found one that returns");
    let next = ingest.submit_embedding(collection(1), &record(1))?;
    ensure!(next > SeqId(1), "expected a SeqId above 1, found {next}");
    Ok(())
}

/// Reports each commit, then panics.
struct PanickingObserver(mpsc::Sender<StreamId>);

impl CommitObserver for PanickingObserver {
    fn committed(&self, stream: StreamId) {
        let _ = self.0.send(stream);
        resume_unwind(Box::new("injected panic"));
    }

    fn log_advanced(&self) {}

    fn closed(&self) {
        resume_unwind(Box::new("injected panic"));
    }
}

pub(super) fn panicking_observer_affects_no_submit_or_other_observer(ingest: &Client) -> Checked {
    let (tx, rx) = mpsc::channel();
    let observers =
        [mpsc::channel().0, tx].map(|tx| Arc::new(PanickingObserver(tx)) as Arc<dyn CommitObserver>);
    observers.iter().try_for_each(|observer| ingest.observe(Arc::downgrade(observer)))?;
    for n in 1..=2 {
        let mut subscriber = ingest.seen(n, SubscribeOptions::new())?;
        ingest.submit(n, 0..3)?;
        subscriber.take(3)?;
        while rx.recv_timeout(longest())? != collection(n) {}
    }
    Ok(ingest.close()?)
}
