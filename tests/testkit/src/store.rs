//! A store in memory for the tests of feeds.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use stratalog::ingest::{Changes, LogRecord, Row, Store, StoreResult, StoredCollection};
use stratalog::{PermanentError, StreamId, StreamName};

/// The document of a record that the store rejects.
pub const BAD_DOCUMENT: &str = "bad";

/// The content of a store.
pub type Tables = BTreeMap<StreamId, Table>;

/// The rows and the position of one collection.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Table {
    pub rows: BTreeMap<String, Row>,
    pub position: Option<String>,
}

/// A point in the work of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    Positions,
    Open,
    Position,
    Read,
    Write,
    /// The rows of a write or an erasure have changed, but the position has not.
    Midway,
    Erase,
    Commit,
    /// The collection is closed, but the feed has yet to learn that.
    Closed,
}

type Hook = Arc<dyn Fn(&MemoryStore, Point, StreamId) -> StoreResult + Send + Sync>;

/// A store that calls a hook at each [`Point`]. It rejects a [`BAD_DOCUMENT`], and any ID with a colon.
#[derive(Default)]
pub struct MemoryStore {
    tables: Arc<Mutex<Tables>>,
    has_transactions: bool,
    /// The number of restores, each of which aborts the running transactions.
    restores: Arc<AtomicU64>,
    hook: Mutex<Option<Hook>>,
}

impl MemoryStore {
    /// Creates an empty store. Without transactions, each change takes effect at once.
    pub fn new(has_transactions: bool) -> Arc<Self> {
        Arc::new(MemoryStore { has_transactions, ..MemoryStore::default() })
    }

    /// Returns another process's connection to this store, which has a hook of its own.
    pub fn connect(&self) -> Arc<Self> {
        let (tables, restores) = (Arc::clone(&self.tables), Arc::clone(&self.restores));
        Arc::new(MemoryStore {
            tables,
            restores,
            has_transactions: self.has_transactions,
            hook: Mutex::default(),
        })
    }

    /// Sets the hook, whose error fails the call. It receives the collection, or [`StreamId::ALL`].
    pub fn set_hook(
        &self,
        hook: impl Fn(&MemoryStore, Point, StreamId) -> StoreResult + Send + Sync + 'static,
    ) {
        *self.hook.lock() = Some(Arc::new(hook));
    }

    pub fn back_up(&self) -> Tables {
        self.tables.lock().clone()
    }

    /// Returns the content without the label, which each feed writes anew.
    pub fn collections(&self) -> Tables {
        self.back_up().into_iter().filter(|(id, _)| *id != StreamId::ALL).collect()
    }

    pub fn restore(&self, backup: &Tables) {
        let mut tables = self.tables.lock();
        tables.clone_from(backup);
        self.restores.fetch_add(1, Ordering::SeqCst);
    }

    pub fn table(&self, collection: impl Into<StreamName>) -> Table {
        self.tables.lock().get(&collection.into().id()).cloned().unwrap_or_default()
    }

    /// Returns the concatenated IDs of a collection's rows.
    pub fn ids(&self, collection: impl Into<StreamName>) -> String {
        self.table(collection).rows.into_keys().collect()
    }

    fn reach(&self, point: Point, id: StreamId) -> StoreResult {
        let hook = self.hook.lock().clone();
        hook.map_or(Ok(()), |hook| hook(self, point, id))
    }
}

impl Store for MemoryStore {
    fn check(&self, LogRecord { record, .. }: &LogRecord) -> StoreResult {
        if record.document() == Some(BAD_DOCUMENT) || record.id().contains(':') {
            return Err(PermanentError::new("unacceptable").into());
        }
        Ok(())
    }

    fn positions(&self) -> StoreResult<HashMap<StreamId, String>> {
        self.reach(Point::Positions, StreamId::ALL)?;
        Ok(self.tables.lock().iter().filter_map(|(id, table)| Some((*id, table.position.clone()?))).collect())
    }

    fn open(&self, id: StreamId, work: impl FnOnce(&mut dyn StoredCollection) -> StoreResult) -> StoreResult {
        self.reach(Point::Open, id)?;
        let restores = self.restores.load(Ordering::SeqCst);
        let before = self.table(id);
        let transaction = self.has_transactions.then(|| before.clone());
        let mut open = OpenTable { store: self, id, transaction, is_erased: false };
        work(&mut open)?;
        self.reach(Point::Commit, id)?;
        if let Some(table) = open.transaction.filter(|table| *table != before) {
            let mut tables = self.tables.lock();
            if self.restores.load(Ordering::SeqCst) != restores || *tables.entry(id).or_default() != before {
                return Err("the transaction was aborted".into());
            }
            tables.insert(id, table);
        }
        self.reach(Point::Closed, id)
    }
}

struct OpenTable<'a> {
    store: &'a MemoryStore,
    id: StreamId,
    transaction: Option<Table>,
    is_erased: bool,
}

impl OpenTable<'_> {
    fn access<T>(&mut self, point: Point, access: impl FnOnce(&mut Table) -> T) -> StoreResult<T> {
        if self.is_erased {
            return Err("the collection's index has been dropped".into());
        }
        self.store.reach(point, self.id)?;
        Ok(match &mut self.transaction {
            Some(table) => access(table),
            None => access(self.store.tables.lock().entry(self.id).or_default()),
        })
    }
}

impl StoredCollection for OpenTable<'_> {
    fn position(&mut self) -> StoreResult<Option<String>> {
        self.access(Point::Position, |table| table.position.clone())
    }

    fn read(&mut self, ids: &[&str]) -> StoreResult<Vec<Row>> {
        self.access(Point::Read, |table| ids.iter().filter_map(|id| table.rows.get(*id).cloned()).collect())
    }

    fn write(&mut self, changes: Changes, position: &str) -> StoreResult {
        self.access(Point::Write, |table| {
            table.rows.retain(|id, _| !changes.deletes.contains(id));
            table.rows.extend(changes.upserts.into_iter().map(|row| (row.id.clone(), row)));
        })?;
        self.access(Point::Midway, |table| table.position = Some(position.to_owned()))
    }

    fn erase(&mut self) -> StoreResult {
        self.access(Point::Erase, |table| table.rows.clear())?;
        self.access(Point::Midway, |table| table.position = None)?;
        self.is_erased = true;
        Ok(())
    }
}
