//! The client's tasks keep running as they move between its background thread and blocked callers.

use std::os::unix::net::UnixStream;
use std::sync::{Barrier, mpsc};
use std::thread;

use stratalog_runtime::Runtime;
use testkit::{TIMEOUT, wait_until};
use tokio::sync::oneshot;

/// Makes a call that a task answers, and returns whether that task ran on this thread.
fn call(runtime: &Runtime, start: impl FnOnce()) -> bool {
    let responder = runtime.call(|| {
        start();
        let (tx, rx) = oneshot::channel();
        runtime.spawn(async { tx.send(thread::current().id()).unwrap() });
        Ok(async { Ok(rx.await.unwrap()) })
    });
    responder.unwrap() == thread::current().id()
}

/// Makes calls until this thread runs the tasks.
fn take_over(runtime: &Runtime) {
    wait_until("a caller runs the tasks", || (0..100).any(|_| call(runtime, || ())));
}

#[test]
fn tasks_run_after_the_last_call() {
    let (runtime, (tx, rx)) = (Runtime::single_threaded("test").unwrap(), mpsc::channel());
    take_over(&runtime);
    runtime.spawn(async move { tx.send(()).unwrap() });
    rx.recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn caller_runs_no_tasks_during_another_activity_or_in_another_runtime() {
    let runtime = Runtime::single_threaded("test").unwrap();
    let activity = runtime.keep_active();
    assert!(!(0..100).any(|_| call(&runtime, || ())));
    drop(activity);
    take_over(&runtime);
    let outer = tokio::runtime::Builder::new_current_thread().build().unwrap();
    outer.block_on(async { call(&runtime, || ()) });
}

/// Otherwise a batch would be sent to a service that has already gone, and its outcome would be unknown.
#[test]
fn closed_connection_is_noticed_before_a_call_starts() {
    let runtime = Runtime::single_threaded("test").unwrap();
    wait_until("a caller runs the tasks twice in a row", || {
        let ((ours, theirs), (tx, rx)) = (UnixStream::pair().unwrap(), mpsc::channel());
        ours.set_nonblocking(true).unwrap();
        runtime.spawn(async move {
            tokio::net::UnixStream::from_std(ours).unwrap().readable().await.unwrap();
            let _ = tx.send(());
        });
        take_over(&runtime);
        theirs.shutdown(std::net::Shutdown::Both).unwrap();
        let mut was_noticed = false;
        let has_run_tasks = call(&runtime, || was_noticed = rx.try_recv().is_ok());
        assert!(was_noticed || !has_run_tasks);
        has_run_tasks
    });
}

#[test]
fn callers_can_overlap_and_block_before_sending() {
    let (runtime, barrier) = (Runtime::single_threaded("test").unwrap(), Barrier::new(3));
    thread::scope(|scope| {
        for thread in 0..3 {
            let (runtime, barrier) = (&runtime, &barrier);
            scope.spawn(move || {
                for round in 0..30 {
                    if round % 3 == thread {
                        take_over(runtime);
                    }
                    barrier.wait();
                    call(runtime, || ());
                    call(runtime, || runtime.run(async {}).unwrap());
                    barrier.wait();
                }
            });
        }
    });
}

/// The limit applies to a whole process, so the client runs in a process of its own.
#[cfg(target_os = "linux")]
#[test]
fn submits_and_watches_work_if_no_thread_can_start() {
    use rustix::process::{Resource, Rlimit, Uid, geteuid, setrlimit};
    use stratalog::PullOptions;
    use stratalog::ingest::OperationRecord;

    use crate::support::{Daemon, TestLog, connect};

    const ADDRESS_VAR: &str = "TEST_SERVICE_ADDRESS";
    let Ok(address) = std::env::var(ADDRESS_VAR) else {
        let log = TestLog::new();
        let (_daemon, address) = Daemon::spawn(&mut Daemon::command(&log));
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", thread::current().name().unwrap()]).env(ADDRESS_VAR, address.to_string());
        let output = child.output().unwrap();
        return assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    };
    testkit::with_timeout(move || {
        // The limit does not apply to root. The client's thread inherits the user.
        if geteuid().is_root() {
            rustix::thread::set_thread_uid(Uid::from_raw(65_534)).unwrap();
        }
        let collection = connect(address.parse().unwrap()).collection(testkit::stream(1));
        setrlimit(Resource::Nproc, Rlimit { current: Some(0), maximum: Some(0) }).unwrap();
        assert!(thread::Builder::new().spawn(|| ()).is_err());
        let mut pull = collection.pull(PullOptions::new()).unwrap();
        for _ in 0..10 {
            collection.submit(&[OperationRecord::delete("a")]).unwrap().wait().unwrap();
            assert_eq!(pull.next_batch(None).unwrap().len(), 1);
        }
    });
}

#[test]
fn closing_cancels_tasks_while_the_background_thread_stands_by() {
    let (runtime, (tx, rx)) = (Runtime::single_threaded("test").unwrap(), mpsc::channel::<()>());
    runtime.spawn(async move {
        let _tx = tx;
        std::future::pending().await
    });
    take_over(&runtime);
    call(&runtime, || ());
    runtime.close();
    assert_eq!(rx.recv_timeout(TIMEOUT), Err(mpsc::RecvTimeoutError::Disconnected));
}
