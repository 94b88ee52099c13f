//! Combines the concurrent calls of subscriptions into lists, as group commit does with appends.
//!
//! Calls wait in a queue. The caller at its head becomes the *leader*, which sends the queued calls in one list and hands
//! out the answers. Calls that get no answer return to the head of the queue, so none can starve.

use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::Interrupt;
use super::lists::{MAX_LIST_LEN, answer_some};
use crate::log::cancellation::Cancellation;
use crate::log::deferred::check_not_in_waker;
use crate::sync::{Condvar, Instant, Mutex};
use crate::{Error, Result};

/// How long after the start of a list the next one may start without waiting for the response. On a slow network, that
/// wait would add up to a round trip to each call.
const PIPELINE_DELAY: Duration = Duration::from_millis(5);
const MAX_IN_FLIGHT: usize = 4;

type SendList<Q, A> = Box<dyn Fn(&[Q]) -> Result<Vec<A>> + Send + Sync>;

/// A queue of idempotent requests of type `Q`, whose answers have type `A`.
pub(super) struct Combiner<Q, A> {
    address: String,
    send: SendList<Q, A>,
    state: Mutex<State<Q, A>>,
}

struct State<Q, A> {
    queue: VecDeque<(u64, Q)>,
    callers: HashMap<u64, Caller<A>>,
    last_key: u64,
    in_flight: usize,
    last_start: Instant,
}

struct Caller<A> {
    wakeup: Arc<Condvar>,
    answer: Option<Result<A>>,
}

impl<Q, A> Combiner<Q, A> {
    /// Creates a queue for the server at `address`. `send` answers the first requests of a list.
    pub(super) fn new(address: &str, send: impl Fn(&[Q]) -> Result<Vec<A>> + Send + Sync + 'static) -> Self {
        let state = State {
            queue: VecDeque::new(),
            callers: HashMap::new(),
            last_key: 0,
            in_flight: 0,
            last_start: Instant::now(),
        };
        Combiner { address: address.to_owned(), send: Box::new(send), state: Mutex::new(state) }
    }

    /// Blocks until `request` is answered, its list fails or the thread's [`Interrupt`] ends the wait.
    pub(super) fn call(&self, request: Q) -> Result<A> {
        // A waker may be running on the thread that has to complete the lists in flight.
        check_not_in_waker()?;
        let interrupt = Interrupt::current();
        let raised = || interrupt.as_ref().filter(|interrupt| interrupt.is_raised());
        let mut deadline = None;
        let wakeup = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        let key = state.join(request, Arc::clone(&wakeup));
        let result = loop {
            if let Some(answer) = state.callers.get_mut(&key).and_then(|caller| caller.answer.take()) {
                break answer;
            }
            let now = Instant::now();
            let next_poll = now + Interrupt::POLL_INTERVAL;
            deadline = deadline.or_else(|| Some(next_poll + raised()?.grace()));
            if deadline.is_some_and(|deadline| deadline <= now) {
                state.queue.retain(|(other, _)| *other != key);
                state.wake_head();
                let reason = "the consumer has stopped waiting for a response".to_owned();
                break Err(Error::OutcomeUnknown { address: self.address.clone(), reason });
            }
            let start = state.time_to_lead(key).unwrap_or(next_poll);
            if start > now {
                wakeup.wait_until(&mut state, start);
                continue;
            }
            let (keys, requests) = state.start_list();
            drop(state);
            let answers = match self.send_list(&requests) {
                Ok(answers) => answers.into_iter().map(Ok).collect(),
                // The other callers may still want their answers.
                Err(error) if raised().is_some() => vec![Err(error)],
                Err(error) => keys.iter().map(|_| Err(error.clone())).collect(),
            };
            state = self.state.lock();
            state.finish_list(keys, requests, answers);
        };
        state.callers.remove(&key);
        result
    }

    fn send_list(&self, requests: &[Q]) -> Result<Vec<A>> {
        // The leader's own token must not cancel the requests of other threads.
        let send = || Cancellation::default().scope(|| answer_some(requests, &self.send));
        catch_unwind(AssertUnwindSafe(send)).unwrap_or_else(|_| Err(Error::Internal("the backend panicked")))
    }
}

impl<Q, A> State<Q, A> {
    /// Queues a request, and returns the key of its caller.
    fn join(&mut self, request: Q, wakeup: Arc<Condvar>) -> u64 {
        self.last_key += 1;
        self.callers.insert(self.last_key, Caller { wakeup, answer: None });
        self.queue.push_back((self.last_key, request));
        self.last_key
    }

    /// Returns from when a caller may send a list, or `None` if it has to wait for a wakeup.
    fn time_to_lead(&self, key: u64) -> Option<Instant> {
        self.queue.front().filter(|(head, _)| *head == key)?;
        match self.in_flight {
            0 => Some(self.last_start),
            1..MAX_IN_FLIGHT => Some(self.last_start + PIPELINE_DELAY),
            _ => None,
        }
    }

    fn start_list(&mut self) -> (Vec<u64>, Vec<Q>) {
        self.in_flight += 1;
        self.last_start = Instant::now();
        let list = self.queue.drain(..self.queue.len().min(MAX_LIST_LEN)).unzip();
        self.wake_head();
        list
    }

    fn finish_list(&mut self, keys: Vec<u64>, requests: Vec<Q>, answers: Vec<Result<A>>) {
        self.in_flight -= 1;
        for (key, request) in keys.iter().zip(requests).skip(answers.len()).rev() {
            if self.callers.contains_key(key) {
                self.queue.push_front((*key, request));
            }
        }
        for (key, answer) in keys.iter().zip(answers) {
            if let Some(caller) = self.callers.get_mut(key) {
                caller.answer = Some(answer);
                caller.wakeup.notify_all();
            }
        }
        self.wake_head();
    }

    fn wake_head(&self) {
        if let Some(caller) = self.queue.front().and_then(|(key, _)| self.callers.get(key)) {
            caller.wakeup.notify_all();
        }
    }
}

#[cfg(not(shuttle))]
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    use super::*;

    /// Queues the requests 0 to 4 in order, and then lets them be sent. Request 0 is interrupted once `stop` is set.
    fn call_together(combiner: &Combiner<usize, usize>, stop: &Arc<AtomicBool>) -> [Option<usize>; 5] {
        combiner.state.lock().in_flight = MAX_IN_FLIGHT;
        thread::scope(|scope| {
            let callers = std::array::from_fn(|request| {
                let stop = Arc::clone(stop);
                let interrupt = Interrupt::when(move || request == 0 && stop.load(Ordering::SeqCst));
                let caller = scope.spawn(move || interrupt.scope(|| combiner.call(request)));
                while combiner.state.lock().queue.len() <= request {
                    thread::yield_now();
                }
                caller
            });
            combiner.state.lock().in_flight = 0;
            callers.map(|caller| caller.join().unwrap().ok())
        })
    }

    #[test]
    fn unanswered_requests_are_sent_again_in_order() {
        let (tx, rx) = std::sync::mpsc::channel();
        let combiner = Combiner::new("", move |list: &[usize]| {
            tx.send(list.to_vec()).unwrap();
            Ok(list.iter().take(2).map(|request| request + 10).collect())
        });
        assert_eq!(call_together(&combiner, &Arc::default()), [10, 11, 12, 13, 14].map(Some));
        assert_eq!(Vec::from_iter(rx.try_iter()), [vec![0, 1, 2, 3, 4], vec![2, 3, 4], vec![4]]);
    }

    #[test]
    fn failure_of_a_list_is_shared_unless_its_leader_was_interrupted() {
        for (is_interrupted, answered) in [(false, 0), (true, 4)] {
            let stop = Arc::new(AtomicBool::new(false));
            let flag = Arc::clone(&stop);
            let combiner = Combiner::new("", move |list: &[usize]| {
                flag.store(is_interrupted, Ordering::SeqCst);
                if list[0] == 0 { Err(Error::Cancelled) } else { Ok(list.to_vec()) }
            });
            assert_eq!(call_together(&combiner, &stop).iter().flatten().count(), answered);
        }
    }
}
