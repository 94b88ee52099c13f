//! A storage around another one. Its hooks see every call: they hold it up, make it fail, or change its answer.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, missing_debug_implementations)]

use std::io;
use std::sync::Arc;
use std::thread;

use parking_lot::{Condvar, Mutex};
use stratalog::Result;
use stratalog::storage::{Access, DirectoryEntry, Mapping, MemoryStorage, Storage, StorageFile, StorageLock};

/// What happens around the calls. Operations are `list`, `create`, `open`, `rename`, `remove`,
/// `sync directory`, `write`, `set_len`, `sync`, `write out START..END` and `map`.
pub trait Hooks: Send + Sync {
    /// Called first. An error fails the call, which then does nothing but leave half of a write if
    /// [`tears_writes`](Self::tears_writes).
    fn before(&self, _operation: &str, _file: &str) -> io::Result<()> {
        Ok(())
    }
    /// Called last, with a `!` at the end of the operation if it failed. An error fails the call, which has
    /// its effect all the same.
    fn after(&self, _operation: &str, _file: &str) -> io::Result<()> {
        Ok(())
    }
    fn read(&self, _bytes: usize) -> io::Result<()> {
        Ok(())
    }
    fn listed(&self, _entries: &mut [DirectoryEntry]) {}
    fn creating(&self, _len: u64) -> io::Result<()> {
        Ok(())
    }
    fn tears_writes(&self) -> bool {
        false
    }
    fn unix_micros(&self) -> Option<i64> {
        None
    }
    /// A second writer may come while the first one only looks alive: it stands for a killed one.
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

    fn run<T>(&self, operation: &str, name: &str, act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        run(self.hooks.as_ref(), operation, name, act)
    }

    fn file(&self, name: &str, file: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        Arc::new(WrappedFile { hooks: Arc::clone(&self.hooks), name: name.into(), file })
    }
}

fn run<T>(
    hooks: &dyn Hooks,
    operation: &str,
    name: &str,
    act: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    hooks.before(operation, name)?;
    let outcome = act();
    hooks.after(&format!("{operation}{}", if outcome.is_err() { "!" } else { "" }), name)?;
    outcome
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
    fn list(&self) -> io::Result<Vec<DirectoryEntry>> {
        let mut entries = self.run("list", "", || self.inner.list())?;
        self.hooks.listed(&mut entries);
        Ok(entries)
    }
    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn StorageFile>> {
        let create = || self.hooks.creating(len).and_then(|()| self.inner.create(name, len));
        self.run("create", name, create).map(|file| self.file(name, file))
    }
    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn StorageFile>> {
        self.run("open", name, || self.inner.open(name, access)).map(|file| self.file(name, file))
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.run("rename", from, || self.inner.rename(from, to))
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.run("remove", name, || self.inner.remove(name))
    }
    fn sync_directory(&self) -> io::Result<()> {
        self.run("sync directory", "", || self.inner.sync_directory())
    }
    fn unix_micros(&self) -> i64 {
        self.hooks.unix_micros().unwrap_or_else(|| self.inner.unix_micros())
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
    fn run<T>(&self, operation: &str, act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        run(self.hooks.as_ref(), operation, &self.name, act)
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
        Ok(bytes)
    }
    fn write_at(&self, bytes: &[u8], position: u64) -> io::Result<()> {
        let mut begun = false;
        let outcome = self.run("write", || {
            begun = true;
            self.file.write_at(bytes, position)
        });
        if !begun && self.hooks.tears_writes() {
            self.file.write_at(&bytes[..bytes.len() / 2], position)?;
        }
        outcome
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.run("set_len", || self.file.set_len(len))
    }
    fn sync(&self) -> io::Result<()> {
        self.run("sync", || self.file.sync())
    }
    fn flush_range(&self, start: u64, end: u64) -> io::Result<()> {
        self.run(&format!("write out {start}..{end}"), || self.file.flush_range(start, end))
    }
    fn needs_zero_fill(&self) -> bool {
        self.file.needs_zero_fill()
    }
    fn map(&self, len: u64) -> io::Result<Option<Mapping>> {
        self.run("map", || self.file.map(len))
    }
}

/// Called with the operation and the file.
pub type Hook = Arc<dyn Fn(&str, &str) -> io::Result<()> + Send + Sync>;

pub fn nothing() -> Hook {
    Arc::new(|_, _| Ok(()))
}

/// Two closures as hooks.
pub struct Around {
    before: Hook,
    after: Hook,
    lockless: bool,
}

pub type HookedStorage = WrappedStorage<Around>;

impl HookedStorage {
    pub fn around(inner: Arc<dyn Storage>, before: Hook, after: Hook) -> HookedStorage {
        WrappedStorage::new(inner, Around { before, after, lockless: false })
    }

    pub fn without_lock(inner: Arc<dyn Storage>) -> HookedStorage {
        WrappedStorage::new(inner, Around { before: nothing(), after: nothing(), lockless: true })
    }
}

impl Hooks for Around {
    fn before(&self, operation: &str, file: &str) -> io::Result<()> {
        elsewhere(&self.before, operation, file)
    }
    fn after(&self, operation: &str, file: &str) -> io::Result<()> {
        elsewhere(&self.after, operation, file)
    }
    fn lockless(&self) -> bool {
        self.lockless
    }
}

/// A hook does what another thread or process does meanwhile, so it runs on a thread of its own: it holds
/// none of the locks of the one that it interrupts.
fn elsewhere(hook: &Hook, operation: &str, file: &str) -> io::Result<()> {
    thread::scope(|scope| scope.spawn(|| hook(operation, file)).join())
        .unwrap_or_else(|panicked| std::panic::resume_unwind(panicked))
}

/// Holds up every thread that passes while it is shut.
#[derive(Default, Clone)]
pub struct Gate(Arc<(Mutex<(bool, u32)>, Condvar)>);

impl Gate {
    pub fn shut(&self) {
        self.0.0.lock().0 = true;
    }

    pub fn open(&self) {
        self.0.0.lock().0 = false;
        self.0.1.notify_all();
    }

    pub fn pass(&self) {
        let mut state = self.0.0.lock();
        state.1 += 1;
        while state.0 {
            self.0.1.wait(&mut state);
        }
        state.1 -= 1;
    }

    /// The same storage, with writes that wait while the gate is shut.
    pub fn before_writes(&self, storage: &MemoryStorage) -> Arc<HookedStorage> {
        let gate = self.clone();
        let before = move |operation: &str, _: &str| {
            if operation == "write" {
                gate.pass();
            }
            Ok(())
        };
        Arc::new(HookedStorage::around(Arc::new(storage.clone()), Arc::new(before), nothing()))
    }

    pub fn wait_for_one(&self) {
        super::until("a thread at the gate", || self.0.0.lock().1 > 0);
    }
}
