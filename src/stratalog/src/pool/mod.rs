//! The threads that run the background work of every log and hub in the process.
//!
//! A job may block for as long as it likes, because the pool starts another thread for the next job. Threads
//! exit when they are idle, except for the *timekeeper*, which waits for the next deadline. It hands over at
//! most one job per millisecond, and a thread that finishes a job takes the next one that is due. Many short
//! jobs with the same deadline therefore share a few threads.
//!
//! A new thread inherits the priority and CPU affinity of its creator. Only the timekeeper therefore starts
//! threads, and callers share a pool only if they have the same settings.
//!
//! If the process cannot start a thread, a job that was to run at once fails. A [`Task`] that is due stays
//! queued, and [reports](Task::check) an error until it has run. The timekeeper itself never runs a job.

#[cfg(feature = "async")]
mod unblock;

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use crate::error::{Error, Result, START_THREAD};
use crate::storage::{self, ProcessGuard};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::thread::{self, Builder, JoinHandle, ThreadId};
use crate::sync::{Condvar, Instant, Mutex, MutexGuard};
use crate::telemetry;

#[cfg(feature = "async")]
pub(crate) use unblock::BlockingPool;

const THREAD_NAME: &str = "stratalog";
/// Callbacks may run an interpreter such as Python, which expects the usual stack size of a POSIX thread.
const STACK_BYTES: usize = 8 << 20;

/// How long a thread waits for a job before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum interval at which the timekeeper hands jobs to other threads.
const HANDOFF_INTERVAL: Duration = Duration::from_millis(1);

/// How long the timekeeper waits after it has failed to start a thread.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A handle to the pool. Dropping the last one ends its threads.
#[derive(Clone)]
pub(crate) struct Pool(Arc<Owner>);

struct Owner {
    threads: Arc<Threads>,
    process: ProcessGuard,
    #[cfg(feature = "async")]
    calls: Arc<Mutex<unblock::Calls>>,
}

impl Pool {
    /// Returns the pool whose threads are scheduled like the calling one. Fails if there is none and its first
    /// thread cannot be started.
    #[cfg(not(shuttle))]
    pub(crate) fn shared() -> Result<Pool> {
        static SHARED: Mutex<BTreeMap<u64, Weak<Owner>>> = Mutex::new(BTreeMap::new());
        // A lock that was held during a fork is never released in the child.
        for _ in 0..1_000 {
            if let Some(mut pools) = SHARED.try_lock() {
                pools.retain(|_, pool| pool.strong_count() > 0);
                return Pool::upgrade_or_start(pools.entry(storage::thread_settings()).or_default());
            }
            thread::sleep(Duration::from_micros(50));
        }
        Pool::upgrade_or_start(&mut Weak::new())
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
        threads.start_thread(&mut threads.state.lock(), Threads::keep_time)?;
        let owner = Arc::new(Owner {
            threads,
            process: ProcessGuard::new(),
            #[cfg(feature = "async")]
            calls: Arc::default(),
        });
        *shared = Arc::downgrade(&owner);
        Ok(Pool(owner))
    }

    /// Runs `job` on another thread, or fails if no thread can be started.
    pub(crate) fn spawn(&self, job: impl FnOnce() + Send + 'static) -> Result<()> {
        // The job keeps the pool alive while it runs.
        let pool = self.clone();
        let mut state = self.0.threads.state.lock();
        let thread = self.0.threads.claim_thread(&mut state)?;
        let run = move || {
            job();
            drop(pool);
        };
        state.assigned.insert(thread, Job::Once(Box::new(run)));
        Ok(())
    }
}

/// A pool that is preferred, but not kept alive.
#[derive(Default)]
pub(crate) struct WeakPool(Weak<Owner>);

impl WeakPool {
    pub(crate) fn or_shared(&self) -> Result<Pool> {
        self.0.upgrade().map_or_else(Pool::shared, |owner| Ok(Pool(owner)))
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
    /// This is only set while the lock is held.
    stopped: AtomicBool,
    /// Set while the task is due and no thread can be started for it.
    lacks_thread: AtomicBool,
}

#[derive(Default)]
struct TaskState {
    /// The task's pool and function, from when it is started until it has been joined.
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
        /// Set by [`Task::run_now`]. The next run then follows at once, and needs no other thread.
        keeps_thread: bool,
    },
}

impl Task {
    /// Sets the task's work, which first runs after a notification. Earlier notifications are ignored.
    pub(crate) fn start(&self, pool: &Pool, work: impl Fn() -> Option<Duration> + Send + Sync + 'static) {
        self.0.state.lock().work = Some((pool.clone(), Arc::new(work)));
    }

    /// Returns the pool on which the task was started.
    pub(crate) fn pool(&self) -> WeakPool {
        WeakPool(
            self.0.state.lock().work.as_ref().map_or_else(Weak::new, |(pool, _)| Arc::downgrade(&pool.0)),
        )
    }

    /// Runs the task soon. The caller does not pay for starting a thread.
    pub(crate) fn notify(&self) {
        self.notify_at(Instant::now());
    }

    /// Runs the task no later than `deadline`.
    pub(crate) fn notify_at(&self, deadline: Instant) {
        self.0.schedule(&mut self.0.state.lock(), deadline);
    }

    /// Runs the task at once, or fails if no thread can be started. Does nothing unless the task is active.
    pub(crate) fn run_now(&self) -> Result<()> {
        let TaskState { work, phase } = &mut *self.0.state.lock();
        let Some((pool, _)) = work.as_ref().filter(|_| !self.is_stopped()) else { return Ok(()) };
        match phase {
            Phase::Running { keeps_thread, .. } => *keeps_thread = true,
            Phase::Assigned => {}
            Phase::Idle | Phase::Queued(_) => {
                pool.0.threads.assign(&mut pool.0.threads.state.lock(), &self.0)?;
                pool.0.threads.cancel(*phase);
                *phase = Phase::Assigned;
            }
        }
        Ok(())
    }

    /// Fails while the task is overdue because no thread can be started.
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        if self.0.lacks_thread.load(Ordering::Relaxed) && !self.is_stopped() {
            return Err(start_error(io::Error::other("background work is overdue for lack of threads")));
        }
        Ok(())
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

    /// Returns whether the calling thread is running the task.
    pub(crate) fn is_running_here(&self) -> bool {
        matches!(self.0.state.lock().phase, Phase::Running { thread, .. } if thread == thread::current().id())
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
                *phase = Phase::Queued(threads.enqueue(deadline, Arc::clone(self)));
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
        self.lacks_thread.store(false, Ordering::Relaxed);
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
    /// Notified when `State::started` changes.
    thread_started: Condvar,
}

#[derive(Default)]
struct State {
    queue: BTreeMap<Key, Arc<TaskInner>>,
    queued_jobs: u64,
    /// The threads that wait for a job. The last one is used first, so that surplus ones time out.
    idle: Vec<(ThreadId, Arc<Condvar>)>,
    /// The jobs that their threads have yet to pick up.
    assigned: HashMap<ThreadId, Job>,
    /// The first one is the timekeeper's.
    handles: Vec<JoinHandle<()>>,
    /// The number of threads that callers have asked the timekeeper for, and its answers.
    requested: usize,
    started: Vec<Result<ThreadId>>,
    /// When the timekeeper next wakes up, or `None` if it sleeps until it is notified.
    wakeup: Option<Instant>,
    closed: bool,
}

impl State {
    fn first_due(&self) -> Option<(Key, Arc<TaskInner>)> {
        let (key, task) = self.queue.first_key_value().filter(|(key, _)| key.0 <= Instant::now())?;
        Some((*key, Arc::clone(task)))
    }
}

impl Threads {
    fn enqueue(&self, deadline: Instant, task: Arc<TaskInner>) -> Key {
        let mut state = self.state.lock();
        state.queued_jobs += 1;
        let key = (deadline, state.queued_jobs);
        state.queue.insert(key, task);
        if state.wakeup.is_none_or(|wakeup| deadline < wakeup) {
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

    fn assign(self: &Arc<Self>, state: &mut MutexGuard<'_, State>, task: &Arc<TaskInner>) -> Result<()> {
        let thread = self.claim_thread(state)?;
        state.assigned.insert(thread, Job::Task(Arc::clone(task)));
        Ok(())
    }

    /// Wakes or starts a thread. The caller must assign it a job before releasing the lock.
    fn claim_thread(self: &Arc<Self>, state: &mut MutexGuard<'_, State>) -> Result<ThreadId> {
        if let Some((thread, woken)) = state.idle.pop() {
            woken.notify_one();
            return Ok(thread);
        }
        if state.handles.first().is_some_and(|timekeeper| timekeeper.thread().id() == thread::current().id())
        {
            return self.start_thread(state, Threads::run_jobs);
        }
        state.requested += 1;
        self.deadline_changed.notify_one();
        loop {
            if let Some(started) = state.started.pop() {
                self.thread_started.notify_all();
                return started;
            }
            self.thread_started.wait(state);
        }
    }

    fn start_thread(self: &Arc<Self>, state: &mut State, main: fn(&Arc<Self>)) -> Result<ThreadId> {
        storage::check_thread_memory().map_err(start_error)?;
        let threads = Arc::clone(self);
        let builder = Builder::new().name(THREAD_NAME.to_owned()).stack_size(STACK_BYTES);
        let handle = builder.spawn(move || main(&threads)).map_err(start_error)?;
        let thread = handle.thread().id();
        state.handles.push(handle);
        Ok(thread)
    }

    fn run_jobs(self: &Arc<Self>) {
        let thread = thread::current().id();
        let woken = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        while !state.assigned.contains_key(&thread) {
            self.thread_started.wait(&mut state);
        }
        while let Some(job) = Threads::next_job(&mut state, thread, &woken) {
            MutexGuard::unlocked(&mut state, move || match job {
                Job::Task(task) => while task.run() {},
                // The panic hook has reported the error.
                Job::Once(run) => drop(catch_unwind(AssertUnwindSafe(run))),
            });
        }
        state.handles.retain(|handle| handle.thread().id() != thread);
    }

    /// Waits for a job. Returns `None` if the thread should exit.
    fn next_job(state: &mut MutexGuard<'_, State>, thread: ThreadId, woken: &Arc<Condvar>) -> Option<Job> {
        if let Some(job) = state.assigned.remove(&thread) {
            return Some(job);
        }
        if state.closed {
            return None;
        }
        if let Some((key, _)) = state.first_due() {
            return state.queue.remove(&key).map(Job::Task);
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

    /// Hands tasks to other threads when they are due, until the pool is closed.
    fn keep_time(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let mut next_handoff = Instant::now();
        while !state.closed {
            for _ in 0..std::mem::take(&mut state.requested) {
                let started = self.start_thread(&mut state, Threads::run_jobs);
                state.started.push(started);
                self.thread_started.notify_all();
            }
            if next_handoff <= Instant::now()
                && let Some((key, task)) = state.first_due()
            {
                if let Err(error) = self.assign(&mut state, &task) {
                    next_handoff = Instant::now() + RETRY_INTERVAL;
                    Threads::report_overdue(&mut state, &error);
                    continue;
                }
                state.queue.remove(&key);
                next_handoff = Instant::now() + HANDOFF_INTERVAL;
            }
            state.wakeup = state.queue.keys().next().map(|(deadline, _)| next_handoff.max(*deadline));
            match state.wakeup {
                Some(wakeup) => drop(self.deadline_changed.wait_until(&mut state, wakeup)),
                None => self.deadline_changed.wait(&mut state),
            }
        }
    }

    /// Marks the tasks that are due, and reports `error` unless all of them were already marked.
    #[cold]
    fn report_overdue(state: &mut MutexGuard<'_, State>, error: &Error) {
        let due = state.queue.range(..=(Instant::now(), u64::MAX));
        let marked = due.filter(|(_, task)| !task.lacks_thread.swap(true, Ordering::Relaxed)).count();
        if marked > 0 {
            MutexGuard::unlocked(state, || telemetry::report_background_error("thread pool", error));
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

fn start_error(error: io::Error) -> Error {
    Error::io(START_THREAD, THREAD_NAME, error)
}
