//! A storage wrapper whose hooks can observe, block or fail any call.
#![allow(missing_debug_implementations)]

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use stratalog::Result;
use stratalog::storage::{Access, DirectoryEntry, Mapping, MemoryStorage, Storage, StorageFile, StorageLock};

/// Callbacks that run around storage calls. The operations are `list`, `create`, `open`, `rename`, `reuse`, `remove`,
/// `sync directory`, `write`, `set_len`, `sync`, `flush_range START..END`, `start_writeback` and `map`.
pub trait Hooks: Send + Sync {
    /// Runs before the call. An error fails the call without performing it, except that half of a write is
    /// applied if [`tears_writes`](Self::tears_writes) is set.
    fn before(&self, _operation: &str, _file: &str) -> io::Result<()> {
        Ok(())
    }
    /// Runs after the call, with `!` appended to `operation` if it failed. An error fails the call but does
    /// not undo it.
    fn after(&self, _operation: &str, _file: &str) -> io::Result<()> {
        Ok(())
    }
    /// Performs a call that returns nothing. An override can skip the call or change its result.
    fn perform(&self, _operation: &str, call: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        call()
    }
    /// Runs after a successful write to a range of positions in `file`.
    fn wrote(&self, _file: &str, _range: Range<u64>) {}
    fn read(&self, _bytes: usize) -> io::Result<()> {
        Ok(())
    }
    /// Returns the position of a block of 4 KiB in `file` that cannot be read.
    fn bad_block(&self, _file: &str) -> Option<u64> {
        None
    }
    fn after_list(&self, _entries: &mut [DirectoryEntry]) {}
    fn before_create(&self, _len: u64) -> io::Result<()> {
        Ok(())
    }
    fn before_takeover_check(&self) -> io::Result<()> {
        Ok(())
    }
    fn tears_writes(&self) -> bool {
        false
    }
    fn unix_micros(&self) -> Option<i64> {
        None
    }
    fn uptime_micros(&self) -> Option<i64> {
        None
    }
    /// Returns whether to report the size of the volume, which makes a log reserve space.
    fn reports_space(&self) -> bool {
        false
    }
    /// Returns whether to skip the directory lock, so that a new writer can replace an abandoned one.
    fn lockless(&self) -> bool {
        false
    }
}

pub struct WrappedStorage<H, S: ?Sized = dyn Storage> {
    pub inner: Arc<S>,
    pub hooks: Arc<H>,
}

impl<H: Hooks + 'static, S: Storage + ?Sized> WrappedStorage<H, S> {
    pub fn new(inner: Arc<S>, hooks: H) -> Self {
        WrappedStorage { inner, hooks: Arc::new(hooks) }
    }

    fn run<T>(&self, operation: &str, name: &str, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        run(self.hooks.as_ref(), operation, name, call)
    }

    fn perform(&self, operation: &str, name: &str, call: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        self.run(operation, name, || self.hooks.perform(operation, call))
    }

    fn file(&self, name: &str, file: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        Arc::new(WrappedFile { hooks: Arc::clone(&self.hooks), name: name.into(), file })
    }
}

fn run<T>(
    hooks: &dyn Hooks,
    operation: &str,
    name: &str,
    call: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    hooks.before(operation, name)?;
    let result = call();
    hooks.after(&format!("{operation}{}", if result.is_err() { "!" } else { "" }), name)?;
    result
}

impl<H, S: ?Sized> Clone for WrappedStorage<H, S> {
    fn clone(&self) -> Self {
        WrappedStorage { inner: Arc::clone(&self.inner), hooks: Arc::clone(&self.hooks) }
    }
}

impl<H, S: ?Sized> std::ops::Deref for WrappedStorage<H, S> {
    type Target = H;
    fn deref(&self) -> &H {
        &self.hooks
    }
}

impl<H, S: ?Sized> std::fmt::Debug for WrappedStorage<H, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WrappedStorage")
    }
}

#[derive(Debug)]
struct NoLock;

impl StorageLock for NoLock {}

impl<H: Hooks + 'static, S: Storage + ?Sized> Storage for WrappedStorage<H, S> {
    fn name(&self) -> String {
        "wrapped".into()
    }
    fn lock(&self) -> Result<Box<dyn StorageLock>> {
        if self.hooks.lockless() { Ok(Box::new(NoLock)) } else { self.inner.lock() }
    }
    fn check_takeover(&self) -> io::Result<()> {
        self.hooks.before_takeover_check()?;
        self.inner.check_takeover()
    }
    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        let mut entries = self.run("list", "", || self.inner.list())?;
        self.hooks.after_list(&mut entries);
        Ok(entries)
    }
    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        let create = || self.hooks.before_create(len).and_then(|()| self.inner.create(name, len));
        self.run("create", name, create).map(|file| self.file(name, file))
    }
    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>> {
        self.run("open", name, || self.inner.open(name, access)).map(|file| self.file(name, file))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.perform("rename", from, &|| self.inner.rename(from, to))
    }
    fn reuse(&self, from: &str, to: &str) -> io::Result<Option<Arc<dyn StorageFile>>> {
        let file = self.run("reuse", from, || self.inner.reuse(from, to))?;
        Ok(file.map(|file| self.file(to, file)))
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.perform("remove", name, &|| self.inner.remove(name))
    }
    fn sync_directory(&self) -> io::Result<()> {
        self.perform("sync directory", "", &|| self.inner.sync_directory())
    }
    fn os_directory(&self) -> Option<&std::fs::File> {
        self.inner.os_directory()
    }
    fn space(&self) -> Option<stratalog::storage::Space> {
        self.hooks.reports_space().then(|| self.inner.space())?
    }
    fn unix_micros(&self) -> i64 {
        self.hooks.unix_micros().unwrap_or_else(|| self.inner.unix_micros())
    }
    fn uptime_micros(&self) -> i64 {
        self.hooks.uptime_micros().unwrap_or_else(|| self.inner.uptime_micros())
    }
    fn random(&self) -> u64 {
        self.inner.random()
    }
}

struct WrappedFile<H> {
    hooks: Arc<H>,
    name: String,
    file: Arc<dyn StorageFile>,
}

impl<H: Hooks> WrappedFile<H> {
    fn run<T>(&self, operation: &str, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        run(self.hooks.as_ref(), operation, &self.name, call)
    }

    fn perform(&self, operation: &str, call: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        self.run(operation, || self.hooks.perform(operation, call))
    }
}

impl<H> std::fmt::Debug for WrappedFile<H> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WrappedFile")
    }
}

impl<H: Hooks + 'static> StorageFile for WrappedFile<H> {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let bytes = self.file.read_at(buffer, position)?;
        self.hooks.read(bytes)?;
        let end = position + bytes as u64;
        if self.hooks.bad_block(&self.name).is_some_and(|block| block < end && position < block + 4096) {
            return Err(crate::faults::device_error());
        }
        Ok(bytes)
    }
    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let mut attempted = false;
        let result = self.run("write", || {
            attempted = true;
            self.hooks.perform("write", &|| self.file.write_at(bytes, position))
        });
        if !attempted && self.hooks.tears_writes() {
            self.file.write_at(&bytes[..bytes.len() / 2], position)?;
        }
        result.inspect(|()| self.hooks.wrote(&self.name, position..position + bytes.len() as u64))
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.perform("set_len", &|| self.file.set_len(len))
    }
    fn sync(&self) -> io::Result<()> {
        self.perform("sync", &|| self.file.sync())
    }
    fn flush_range(&self, start: u64, end: u64) -> io::Result<()> {
        self.perform(&format!("flush_range {start}..{end}"), &|| self.file.flush_range(start, end))
    }
    fn start_writeback(&self, start: u64, end: u64) -> io::Result<()> {
        self.perform("start_writeback", &|| self.file.start_writeback(start, end))
    }
    fn zeros_from(&self) -> Option<u64> {
        self.file.zeros_from()
    }
    fn needs_zero_fill(&self) -> bool {
        self.file.needs_zero_fill()
    }
    fn map(&self, len: u64) -> io::Result<Option<Mapping>> {
        self.run("map", || self.file.map(len))
    }
}

/// Hooks that make each sync of a file longer by the given time.
pub struct SlowSyncs(pub Duration);

impl Hooks for SlowSyncs {
    fn before(&self, operation: &str, _: &str) -> io::Result<()> {
        if operation == "sync" {
            thread::sleep(self.0);
        }
        Ok(())
    }
}

/// A callback that receives the operation and the file name.
pub type Hook = Arc<dyn Fn(&str, &str) -> io::Result<()> + Send + Sync>;

pub fn no_hook() -> Hook {
    Arc::new(|_, _| Ok(()))
}

/// Hooks defined by a pair of closures.
pub struct ClosureHooks {
    before: Hook,
    after: Hook,
    lockless: bool,
}

pub type HookedStorage = WrappedStorage<ClosureHooks>;

impl HookedStorage {
    pub fn around(inner: Arc<dyn Storage>, before: Hook, after: Hook) -> HookedStorage {
        WrappedStorage::new(inner, ClosureHooks { before, after, lockless: false })
    }

    pub fn without_lock(inner: Arc<dyn Storage>) -> HookedStorage {
        WrappedStorage::new(inner, ClosureHooks { before: no_hook(), after: no_hook(), lockless: true })
    }
}

impl Hooks for ClosureHooks {
    fn before(&self, operation: &str, file: &str) -> io::Result<()> {
        run_on_thread(&self.before, operation, file)
    }
    fn after(&self, operation: &str, file: &str) -> io::Result<()> {
        run_on_thread(&self.after, operation, file)
    }
    fn lockless(&self) -> bool {
        self.lockless
    }
}

/// Runs `hook` on a new thread. Hooks simulate concurrent activity, so they must not appear to hold the locks
/// of the calling thread.
fn run_on_thread(hook: &Hook, operation: &str, file: &str) -> io::Result<()> {
    thread::scope(|scope| scope.spawn(|| hook(operation, file)).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// A barrier that blocks threads while it is closed. It starts open.
#[derive(Default, Clone)]
pub struct Gate {
    state: Arc<Mutex<GateState>>,
    opened: Arc<Condvar>,
}

#[derive(Default)]
struct GateState {
    closed: bool,
    waiters: u32,
}

impl Gate {
    pub fn close(&self) {
        self.state.lock().closed = true;
    }

    pub fn open(&self) {
        self.state.lock().closed = false;
        self.opened.notify_all();
    }

    /// Blocks until the gate is open.
    pub fn pass(&self) {
        let mut state = self.state.lock();
        state.waiters += 1;
        self.opened.wait_while(&mut state, |state| state.closed);
        state.waiters -= 1;
    }

    /// Wraps `storage` so that calls of `operation` block while the gate is closed.
    pub fn before(&self, operation: &'static str, storage: &MemoryStorage) -> Arc<HookedStorage> {
        let gate = self.clone();
        let before = move |current: &str, _: &str| {
            if current == operation {
                gate.pass();
            }
            Ok(())
        };
        Arc::new(HookedStorage::around(Arc::new(storage.clone()), Arc::new(before), no_hook()))
    }

    /// Waits until at least one thread is blocked at the gate.
    pub fn wait_until_blocked(&self) {
        crate::wait_until("a thread blocks at the gate", || self.state.lock().waiters > 0);
    }
}

/// Counts the bytes of positioned reads.
#[derive(Default)]
pub struct ReadCounter(AtomicUsize);

impl ReadCounter {
    /// Returns the number of bytes that all threads read during `call`.
    pub fn count(&self, call: impl FnOnce()) -> usize {
        let before = self.0.load(Ordering::SeqCst);
        call();
        self.0.load(Ordering::SeqCst) - before
    }
}

impl Hooks for ReadCounter {
    fn read(&self, bytes: usize) -> io::Result<()> {
        self.0.fetch_add(bytes, Ordering::SeqCst);
        Ok(())
    }
}
