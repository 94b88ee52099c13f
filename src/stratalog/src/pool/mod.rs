//! The threads that run the background work of every log and hub in the process.
//!
//! A job may block for as long as it likes, because the pool starts another thread for the next job. Threads
//! exit when they are idle, except for the *timekeeper*, which waits for the next deadline. It hands over at
//! most one job per millisecond, and a thread that finishes a job takes the next one that is due. Many short
//! jobs with the same deadline therefore share a few threads.
//!
//! If the process cannot start a thread, the timekeeper runs the job itself, and the next thread to become
//! free takes its place. Jobs are then late, but never dropped.

#[cfg(feature = "async")]
mod unblock;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::storage::{self, ForkGuard};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::thread::{self, Builder, JoinHandle, ThreadId};
use crate::sync::{Condvar, Instant, Mutex, MutexGuard};

#[cfg(feature = "async")]
pub(crate) use unblock::unblock;

const THREAD_NAME: &str = "stratalog";

/// How long a thread waits for a job before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum interval at which the timekeeper hands jobs to other threads.
const HANDOFF_INTERVAL: Duration = Duration::from_millis(1);

/// A handle to the pool. Dropping the last one ends its threads.
#[derive(Clone)]
pub(crate) struct Pool(Arc<Owner>);

struct Owner {
    threads: Arc<Threads>,
    process: ForkGuard,
    #[cfg(feature = "async")]
    calls: Mutex<unblock::Calls>,
}

impl Pool {
    /// Returns the pool of this process. Fails if there is none and its first thread cannot be started.
    #[cfg(not(shuttle))]
    pub(crate) fn shared() -> Result<Pool> {
        static SHARED: Mutex<Weak<Owner>> = Mutex::new(Weak::new());
        // A lock that was held during a fork is never released in the child.
        match SHARED.try_lock_for(Duration::from_millis(100)) {
            Some(mut shared) => Pool::upgrade_or_start(&mut shared),
            None => Pool::upgrade_or_start(&mut Weak::new()),
        }
    }

    /// Returns the pool of this execution, all of whose threads share one thread of the operating system.
    #[cfg(shuttle)]
    pub(crate) fn shared() -> Result<Pool> {
        std::thread_local!(static SHARED: std::cell::RefCell<Weak<Owner>> = Default::default());
        let mut shared = SHARED.with_borrow(Weak::clone);
        Pool::upgrade_or_start(&mut shared).inspect(|_| SHARED.set(shared))
    }

    fn upgrade_or_start(shared: &mut Weak<Owner>) -> Result<Pool> {
        if let Some(owner) = shared.upgrade().filter(|owner| owner.process.is_same_process()) {
            return Ok(Pool(owner));
        }
        let threads = Arc::new(Threads::default());
        let started = threads.start_timekeeper(&mut threads.state.lock());
        started.map_err(|e| Error::io("start thread", THREAD_NAME, e))?;
        let owner = Arc::new(Owner {
            threads,
            process: ForkGuard::new(),
            #[cfg(feature = "async")]
            calls: Mutex::default(),
        });
        *shared = Arc::downgrade(&owner);
        Ok(Pool(owner))
    }

    /// Runs `job` on another thread. Returns `false` if it has to wait, because no thread can be started.
    pub(crate) fn spawn(&self, job: impl FnOnce() + Send + 'static) -> bool {
        self.0.threads.run_now(self.job(job)).is_none()
    }

    /// Runs `job` on another thread, or on this one if no thread can be started. In the queue, it could be
    /// stuck behind a callback that waits for it.
    pub(crate) fn spawn_or_run(&self, job: impl FnOnce() + Send + 'static) {
        let mut state = self.0.threads.state.lock();
        let Ok(thread) = self.0.threads.claim_thread(&mut state) else {
            drop(state);
            return job();
        };
        state.assigned.insert(thread, self.job(job));
    }

    /// Returns a job that keeps the pool alive while it runs.
    fn job(&self, run: impl FnOnce() + Send + 'static) -> Job {
        let pool = self.clone();
        Job::Once(Box::new(move || {
            run();
            drop(pool);
        }))
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if self.process.is_same_process() {
            self.threads.close();
        } else {
            // The threads do not exist in a forked child.
            std::mem::forget(Arc::clone(&self.threads));
        }
    }
}

/// Recurring work that has a thread only while it runs, and never runs twice at once.
///
/// Notifications are merged, and one that arrives during a run causes another run.
#[derive(Default)]
pub(crate) struct Task(Arc<TaskInner>);

/// Does a task's work, and returns the time until the next run, or `None` to wait for a notification.
type Work = Arc<dyn Fn() -> Option<Duration> + Send + Sync>;

#[derive(Default)]
struct TaskInner {
    state: Mutex<TaskState>,
    run_finished: Condvar,
    /// Set under the lock.
    stopped: AtomicBool,
}

#[derive(Default)]
struct TaskState {
    /// `None` until the task is started, and after it has been joined.
    work: Option<(Pool, Work)>,
    phase: Phase,
}

#[derive(Default, Clone, Copy)]
enum Phase {
    #[default]
    Idle,
    Queued(Key),
    /// A thread is about to run the task.
    Assigned,
    Running {
        thread: ThreadId,
        again: Option<Instant>,
        /// Set by [`Task::run_now`]. The next run must then not queue behind a job that may wait for it.
        keeps_thread: bool,
    },
}

impl Task {
    /// Sets the task's work, which first runs after a notification. Earlier notifications are ignored.
    pub(crate) fn start(&self, pool: &Pool, work: impl Fn() -> Option<Duration> + Send + Sync + 'static) {
        self.0.state.lock().work = Some((pool.clone(), Arc::new(work)));
    }

    /// Runs the task soon. The caller does not pay for starting a thread.
    pub(crate) fn notify(&self) {
        self.notify_at(Instant::now());
    }

    /// Runs the task no later than `deadline`.
    pub(crate) fn notify_at(&self, deadline: Instant) {
        self.0.schedule(&mut self.0.state.lock(), deadline);
    }

    /// Runs the task at once. Returns `false` if the caller must not wait for it, because the task is not
    /// active or no thread can be started.
    pub(crate) fn run_now(&self) -> bool {
        let TaskState { work, phase } = &mut *self.0.state.lock();
        let Some((pool, _)) = work.as_ref().filter(|_| !self.is_stopped()) else { return false };
        match phase {
            Phase::Running { keeps_thread, .. } => *keeps_thread = true,
            Phase::Assigned => {}
            Phase::Idle | Phase::Queued(_) => {
                pool.0.threads.cancel(*phase);
                let job = Job::Task(Arc::clone(&self.0));
                *phase = pool.0.threads.run_now(job).map_or(Phase::Assigned, Phase::Queued);
            }
        }
        !matches!(phase, Phase::Queued(_))
    }

    /// Prevents further runs.
    pub(crate) fn stop(&self) {
        let state = self.0.state.lock();
        self.0.stopped.store(true, Ordering::SeqCst);
        state.work.iter().for_each(|(pool, _)| pool.0.threads.cancel(state.phase));
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.0.stopped.load(Ordering::SeqCst)
    }

    /// Stops the task, waits for a run on another thread to finish, and drops the work.
    pub(crate) fn join(&self) {
        self.stop();
        let mut state = self.0.state.lock();
        while matches!(state.phase, Phase::Running { thread, .. } if thread != thread::current().id()) {
            self.0.run_finished.wait(&mut state);
        }
        let work = state.work.take();
        drop(state);
        drop(work);
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").field("stopped", &self.is_stopped()).finish_non_exhaustive()
    }
}

impl TaskInner {
    fn schedule(self: &Arc<Self>, state: &mut TaskState, deadline: Instant) {
        let Some((pool, _)) = state.work.as_ref().filter(|_| !self.stopped.load(Ordering::SeqCst)) else {
            return;
        };
        match &mut state.phase {
            Phase::Running { again, .. } => *again = Some(again.map_or(deadline, |at| at.min(deadline))),
            Phase::Assigned => {}
            Phase::Queued((queued, _)) if *queued <= deadline => {}
            phase => {
                let threads = &pool.0.threads;
                threads.cancel(*phase);
                let job = Job::Task(Arc::clone(self));
                *phase = Phase::Queued(threads.enqueue(&mut threads.state.lock(), deadline, job));
            }
        }
    }

    /// Runs the task once. Returns `true` if this thread must run it again.
    fn run(self: &Arc<Self>) -> bool {
        let mut state = self.state.lock();
        // A job cannot be cancelled once it has left the queue, so there may be one too many.
        if self.stopped.load(Ordering::SeqCst) || matches!(state.phase, Phase::Idle | Phase::Running { .. }) {
            return false;
        }
        let Some((pool, work)) = state.work.clone() else { return false };
        pool.0.threads.cancel(state.phase);
        state.phase = Phase::Running { thread: thread::current().id(), again: None, keeps_thread: false };
        drop(state);
        let delay = catch_unwind(AssertUnwindSafe(move || work())).unwrap_or(None);
        drop(pool);

        let mut state = self.state.lock();
        let Phase::Running { again, keeps_thread, .. } = std::mem::take(&mut state.phase) else {
            return false;
        };
        let next = delay.and_then(|delay| Instant::now().checked_add(delay));
        if keeps_thread {
            state.phase = Phase::Assigned;
        } else if let Some(deadline) = again.into_iter().chain(next).min() {
            self.schedule(&mut state, deadline);
        }
        self.run_finished.notify_all();
        keeps_thread
    }
}

enum Job {
    KeepTime,
    Once(Box<dyn FnOnce() + Send>),
    Task(Arc<TaskInner>),
}

/// The deadline of a queued job, and a number that makes it unique.
type Key = (Instant, u64);

/// The state that the pool's threads share. Its lock is acquired after all others, including a task's.
#[derive(Default)]
struct Threads {
    state: Mutex<State>,
    /// Wakes the timekeeper.
    deadline_changed: Condvar,
}

#[derive(Default)]
struct State {
    queue: BTreeMap<Key, Job>,
    queued_jobs: u64,
    /// The threads that wait for a job. The last one is used first, so that surplus ones time out.
    idle: Vec<(ThreadId, Arc<Condvar>)>,
    /// The jobs that their threads have yet to pick up.
    assigned: HashMap<ThreadId, Job>,
    handles: Vec<JoinHandle<()>>,
    has_timekeeper: bool,
    /// When the timekeeper next wakes up, or `None` if it sleeps until it is notified.
    wakeup: Option<Instant>,
    closed: bool,
}

impl State {
    fn pop_due(&mut self) -> Option<Job> {
        self.queue.first_entry().filter(|entry| entry.key().0 <= Instant::now()).map(|entry| entry.remove())
    }
}

impl Threads {
    /// Gives `job` to a thread. If there is none, queues it and returns its key.
    fn run_now(self: &Arc<Self>, job: Job) -> Option<Key> {
        let mut state = self.state.lock();
        let Ok(thread) = self.claim_thread(&mut state) else {
            return Some(self.enqueue(&mut state, Instant::now(), job));
        };
        state.assigned.insert(thread, job);
        None
    }

    fn enqueue(self: &Arc<Self>, state: &mut State, deadline: Instant, job: Job) -> Key {
        state.queued_jobs += 1;
        let key = (deadline, state.queued_jobs);
        state.queue.insert(key, job);
        if !state.has_timekeeper {
            // After a failure, the next thread that finishes its job becomes the timekeeper.
            let _ = self.start_timekeeper(state);
        } else if state.wakeup.is_none_or(|wakeup| deadline < wakeup) {
            state.wakeup = Some(deadline);
            self.deadline_changed.notify_one();
        }
        key
    }

    fn cancel(&self, phase: Phase) {
        if let Phase::Queued(key) = phase {
            self.state.lock().queue.remove(&key);
        }
    }

    fn start_timekeeper(self: &Arc<Self>, state: &mut State) -> std::io::Result<()> {
        let thread = self.claim_thread(state)?;
        state.assigned.insert(thread, Job::KeepTime);
        state.has_timekeeper = true;
        Ok(())
    }

    /// Wakes or starts a thread. The caller must assign it a job before releasing the lock.
    fn claim_thread(self: &Arc<Self>, state: &mut State) -> std::io::Result<ThreadId> {
        if let Some((thread, woken)) = state.idle.pop() {
            woken.notify_one();
            return Ok(thread);
        }
        storage::check_thread_memory()?;
        let threads = Arc::clone(self);
        let handle = Builder::new().name(THREAD_NAME.to_owned()).spawn(move || threads.run_thread())?;
        let thread = handle.thread().id();
        state.handles.push(handle);
        Ok(thread)
    }

    fn run_thread(self: &Arc<Self>) {
        let (thread, woken) = (thread::current().id(), Arc::new(Condvar::new()));
        let mut state = self.state.lock();
        while let Some(job) = self.next_job(&mut state, thread, &woken) {
            match job {
                Job::KeepTime => self.keep_time(&mut state, thread),
                Job::Task(task) => MutexGuard::unlocked(&mut state, move || while task.run() {}),
                // The panic hook has reported the error.
                Job::Once(run) => {
                    MutexGuard::unlocked(&mut state, || drop(catch_unwind(AssertUnwindSafe(run))))
                }
            }
        }
        state.handles.retain(|handle| handle.thread().id() != thread);
    }

    /// Waits for a job. Returns `None` if the thread should exit.
    fn next_job(
        &self,
        state: &mut MutexGuard<'_, State>,
        thread: ThreadId,
        woken: &Arc<Condvar>,
    ) -> Option<Job> {
        if let Some(job) = state.assigned.remove(&thread) {
            return Some(job);
        }
        if state.closed {
            return None;
        }
        if !std::mem::replace(&mut state.has_timekeeper, true) {
            return Some(Job::KeepTime);
        }
        if let Some(job) = state.pop_due() {
            return Some(job);
        }
        state.idle.push((thread, Arc::clone(woken)));
        let deadline = Instant::now() + IDLE_TIMEOUT;
        while !state.assigned.contains_key(&thread) {
            if state.closed || Instant::now() >= deadline {
                state.idle.retain(|(other, _)| *other != thread);
                break;
            }
            woken.wait_until(state, deadline);
        }
        state.assigned.remove(&thread)
    }

    /// Hands jobs to other threads when they are due. Returns if this thread has to run one, or must exit.
    fn keep_time(self: &Arc<Self>, state: &mut MutexGuard<'_, State>, this_thread: ThreadId) {
        let mut next_handoff = Instant::now();
        while !state.closed {
            if next_handoff <= Instant::now()
                && let Some(job) = state.pop_due()
            {
                let thread = self.claim_thread(state).unwrap_or(this_thread);
                state.assigned.insert(thread, job);
                if thread == this_thread {
                    state.has_timekeeper = false;
                    return;
                }
                next_handoff = Instant::now() + HANDOFF_INTERVAL;
            }
            state.wakeup = state.queue.keys().next().map(|(deadline, _)| next_handoff.max(*deadline));
            match state.wakeup {
                Some(wakeup) => drop(self.deadline_changed.wait_until(state, wakeup)),
                None => self.deadline_changed.wait(state),
            }
        }
    }

    /// Ends the threads. None of them can be blocked, because a running job has a handle to the pool.
    fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        for (_, woken) in &state.idle {
            woken.notify_one();
        }
        self.deadline_changed.notify_one();
        let handles = std::mem::take(&mut state.handles);
        drop(state);
        for handle in handles.into_iter().filter(|handle| handle.thread().id() != thread::current().id()) {
            let _ = handle.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The other task stands for a callback that waits for the first, as it may for the committer.
    #[test]
    fn task_that_is_awaited_runs_again_before_queued_jobs() {
        // No thread is started while there seems to be a timekeeper, so this thread is the only one.
        let threads = Arc::new(Threads::default());
        threads.state.lock().has_timekeeper = true;
        let pool = Pool(Arc::new(Owner {
            threads: Arc::clone(&threads),
            process: ForkGuard::new(),
            #[cfg(feature = "async")]
            calls: Mutex::default(),
        }));
        let (awaited, other) = (Arc::new(Task::default()), Task::default());
        let runs = Arc::new(Mutex::new(Vec::new()));
        let (task, log) = (Arc::clone(&awaited), Arc::clone(&runs));
        awaited.start(&pool, move || {
            let is_first = log.lock().is_empty();
            log.lock().push(if is_first && task.run_now() { "promised" } else { "awaited" });
            None
        });
        let (closer, log) = (Arc::clone(&threads), Arc::clone(&runs));
        other.start(&pool, move || {
            log.lock().push("other");
            closer.close();
            None
        });
        awaited.notify();
        other.notify();
        threads.run_thread();
        assert_eq!(*runs.lock(), ["promised", "awaited", "other"]);
        awaited.join();
    }
}
