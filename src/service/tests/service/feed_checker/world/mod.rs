//! Runs one history on a real feed and a real log, and checks the properties.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stratalog::ingest::{Collection, Feed, FeedOptions, Ingest, IngestOptions, OperationRecord, StoreResult};
use stratalog::storage::MemoryStorage;
use stratalog::{Error, LogOffset, StreamId, SubscriptionState};
use testkit::store::{BAD_DOCUMENT, MemoryStore, Point, Table, Tables};
use testkit::{TIMEOUT, small_options, wait_until};
use tokio::runtime::Runtime;

use super::history::{COLLECTIONS, Event, History, Interruption, Repetition};
use super::model::Model;
use crate::paused::Process;
use crate::support::{TestServer, connect};

mod rows;

type Models = [Model; COLLECTIONS.len()];
/// A collection, and the documents that its deletion has removed.
type Deletion = (usize, BTreeSet<String>);

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// How a history has ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    /// A property was violated after a store without transactions had been restored during a call.
    RestoredDuringCall,
    /// A property was violated after the log had lost records, and a store without transactions had half a write.
    LostHalfWritten,
    /// The log had lost a fork, and the feed erased its inherited rows for a deletion of a later collection with that name. The
    /// log is then in the same state as if the fork itself had been deleted.
    ErasedLostFork,
    Violated(String),
}

pub(super) fn run(history: &History) -> Outcome {
    let mut world = World::new(history);
    let result =
        history.events.iter().try_for_each(|event| world.apply(*event)).and_then(|()| world.check_end());
    world.stop_service();
    let watch = world.watch.lock();
    match result.err().or_else(|| watch.violation.clone()) {
        None if watch.has_erased_lost_fork => Outcome::ErasedLostFork,
        None => Outcome::Passed,
        Some(_) if !history.has_transactions && watch.was_restored_during_call => Outcome::RestoredDuringCall,
        Some(_) if !history.has_transactions && watch.was_half_written && watch.has_log_fault => {
            Outcome::LostHalfWritten
        }
        Some(violation) => Outcome::Violated(violation),
    }
}

/// What the store's hook shares with the events.
#[derive(Default)]
struct Watch {
    /// The model of the log that is open.
    models: Models,
    store_backup: Tables,
    /// The collection, the number of points that remain, and what then happens.
    interruption: Option<(StreamId, u32, Interruption)>,
    is_killed: bool,
    is_paused: bool,
    is_rebuilding: bool,
    /// The collection whose squash may have set a base that the model lacks so far.
    squashing: Option<StreamId>,
    was_restored: bool,
    was_rewound: bool,
    was_restored_during_call: bool,
    was_half_written: bool,
    has_erased_lost_fork: bool,
    has_log_fault: bool,
    /// The collection in which a process has been paused, if the store has no transactions.
    paused_in: Option<StreamId>,
    /// That collection, and those that the process's other threads were changing.
    overtaken: BTreeSet<StreamId>,
    /// The documents of each collection whose deletion the store has followed, in any history.
    erased: BTreeMap<StreamId, BTreeSet<String>>,
    violation: Option<String>,
}

impl Watch {
    fn reach(&mut self, store: &MemoryStore, point: Point, id: StreamId) -> StoreResult {
        match self.interruption {
            Some((target, 0, interruption)) if target == id => self.interrupt(store, point, interruption),
            Some((target, points, interruption)) if target == id => {
                self.interruption = Some((id, points - 1, interruption))
            }
            _ => {}
        }
        if self.is_killed {
            self.was_half_written |= point == Point::Midway;
            return Err("the feed has been killed".into());
        }
        if point == Point::Erase && !self.is_rebuilding {
            self.check_erasure(&store.table(id), id);
        }
        Ok(())
    }

    fn interrupt(&mut self, store: &MemoryStore, point: Point, interruption: Interruption) {
        self.interruption = None;
        match interruption {
            Interruption::Kill => self.is_killed = true,
            Interruption::BackUpStore => {
                self.was_half_written |= point == Point::Midway;
                self.store_backup = store.back_up();
            }
            Interruption::RestoreStore => {
                self.was_restored_during_call |= !matches!(point, Point::Open | Point::Closed);
                self.restore(store);
            }
        }
    }

    fn restore(&mut self, store: &MemoryStore) {
        self.was_restored = true;
        self.was_restored_during_call |= self.is_paused;
        self.erased.clear();
        store.restore(&self.store_backup);
    }

    /// No row may be erased without a deletion that has followed it, unless the log delivers it again.
    fn check_erasure(&mut self, table: &Table, id: StreamId) {
        let index = index_of(id);
        let (name, model) = (COLLECTIONS[index], &self.models[index]);
        let may_be_refilled = (model.base.is_some() || self.squashing == Some(id)) && !model.is_kept;
        // A position that was rewound beside another log can name a late write from before this log's deletion.
        let had_late_write = self.overtaken.contains(&id) || self.was_rewound && self.has_log_fault;
        for document in documents(table).values().filter(|document| !model.deleted.contains(*document)) {
            // A late write can mix deleted rows with those of their successor, which are then erased too, and delivered again.
            let is_delivered_again = model.documents.contains(document) && !model.is_kept;
            // The log may have lost the deletion.
            let may_have_deletion = model.last_deleted > 0 || self.has_log_fault;
            if (may_be_refilled || had_late_write && may_have_deletion) && is_delivered_again {
                continue;
            }
            let is_inherited = !document.starts_with(name);
            if is_inherited && self.has_log_fault && model.last_deleted > 0 {
                self.has_erased_lost_fork = true;
            } else {
                self.violation.get_or_insert(format!("record {document} was erased from {name}"));
            }
        }
    }
}

struct World<'a> {
    history: &'a History,
    feed: Option<Feed>,
    paused: Option<Process>,
    /// The service through which a process that is to be paused reaches the log.
    service: Option<TestServer>,
    ingest: Ingest,
    storage: MemoryStorage,
    store: Arc<MemoryStore>,
    watch: Arc<Mutex<Watch>>,
    log_backup: Option<(MemoryStorage, Models)>,
    displaced_log: Option<(MemoryStorage, Models)>,
    /// The collections that have been deleted since the log was last restored or replaced.
    deleted_since_restore: BTreeSet<StreamId>,
    next_document: u32,
    /// The documents that more than one record has.
    repeated: BTreeSet<String>,
}

impl<'a> World<'a> {
    fn new(history: &'a History) -> Self {
        let storage = MemoryStorage::with_system_clock();
        let store = MemoryStore::new(history.has_transactions);
        let watch = Arc::new(Mutex::new(Watch::default()));
        let shared = Arc::clone(&watch);
        store.set_hook(move |store, point, id| shared.lock().reach(store, point, id));
        World {
            history,
            feed: None,
            paused: None,
            service: None,
            ingest: open(&storage),
            storage,
            store,
            watch,
            log_backup: None,
            displaced_log: None,
            deleted_since_restore: BTreeSet::new(),
            next_document: 0,
            repeated: BTreeSet::new(),
        }
    }

    fn collection(&self, index: usize) -> Collection {
        self.ingest.collection(COLLECTIONS[index])
    }

    fn apply(&mut self, event: Event) -> Result<(), String> {
        // The paused process has a connection to this log.
        if matches!(event, Event::RestoreLog | Event::ReplaceLog | Event::ReturnLog) && self.paused.is_some()
        {
            self.apply(Event::Resume(false))?;
        }
        let deleted = self.perform(event)?;
        self.settle()?;
        self.check_deletions(deleted)?;
        // A collection without records has lost more than its newest ones.
        self.note_keeps(|model| self.history.keeps_lost_records && model.last_offset > model.last_deleted)
    }

    /// Makes an event happen, without waiting for the feed.
    fn perform(&mut self, event: Event) -> Result<Option<Deletion>, String> {
        let mut deleted = None;
        match event {
            Event::Squash(index, meanwhile) => deleted = self.squash(index, meanwhile)?,
            Event::Replace(index, changed, unchanged) => self.replace(index, changed, unchanged)?,
            Event::Upsert(index, id) => self.upsert(index, id),
            Event::Repeat(index, id, repetition) => self.repeat(index, id, repetition),
            Event::Rewind(index, records) => self.rewind(index, records),
            Event::Pause(index, id, points) => self.pause(index, id, points),
            Event::Resume(is_hidden) => self.resume(is_hidden),
            Event::DeleteRow(index, id) => {
                self.watch.lock().models[index].rows.remove(&id.to_string());
                self.append(index, OperationRecord::delete(id));
            }
            Event::AppendBad(index) => {
                self.watch.lock().models[index].has_bad_record = true;
                self.append(index, OperationRecord::upsert("w").document(BAD_DOCUMENT));
            }
            Event::Delete(index) => {
                self.deleted_since_restore.insert(self.collection(index).id());
                deleted = Some((index, self.watch.lock().models[index].delete()));
                self.collection(index).delete().unwrap();
            }
            Event::Fork { source, target } => self.fork(source, target),
            Event::Purge(index) => _ = self.ingest.purge_log(COLLECTIONS[index]).unwrap(),
            Event::StartFeed => self.start_feed(),
            Event::StopFeed => self.feed = None,
            Event::Interrupt(index, points, interruption) => {
                self.watch.lock().interruption = Some((self.collection(index).id(), points, interruption));
            }
            Event::BackUpStore => self.watch.lock().store_backup = self.store.back_up(),
            Event::RestoreStore => self.watch.lock().restore(&self.store),
            Event::BackUpLog => {
                let backup = MemoryStorage::with_system_clock();
                self.ingest.log().unwrap().snapshot_to(&backup).unwrap();
                self.log_backup = Some((backup, self.watch.lock().models.clone()));
            }
            Event::RestoreLog => {
                let copy =
                    self.log_backup.as_ref().map(|(backup, models)| (backup.copy().unwrap(), models.clone()));
                self.switch_log(copy);
            }
            Event::ReplaceLog => {
                self.switch_log(Some((MemoryStorage::with_system_clock(), Models::default())))
            }
            Event::ReturnLog => {
                let displaced = self.displaced_log.take();
                self.switch_log(displaced);
            }
            Event::Keep | Event::Rebuild => self.resolve(event)?,
        }
        Ok(deleted)
    }

    fn new_document(&mut self, index: usize) -> String {
        self.next_document += 1;
        format!("{}{}", COLLECTIONS[index], self.next_document)
    }

    fn upsert(&mut self, index: usize, id: char) {
        let document = self.new_document(index);
        self.watch.lock().models[index].upsert(id, document.clone());
        self.append(index, OperationRecord::upsert(id).document(document));
    }

    fn repeat(&mut self, index: usize, id: char, repetition: Repetition) {
        let Some(document) = self.watch.lock().models[index].rows.get(&id.to_string()).cloned() else {
            return;
        };
        let other = self.new_document(index);
        let upsert = |document: &str| OperationRecord::upsert(id).document(document);
        let records = match repetition {
            Repetition::Twice => vec![upsert(&document), upsert(&document)],
            Repetition::Reverted => vec![upsert(&other), upsert(&document)],
            Repetition::Recreated => vec![
                OperationRecord::delete(id),
                OperationRecord::update(id).document(&other),
                OperationRecord::add(id).document(&document),
            ],
        };
        let mut watch = self.watch.lock();
        watch.models[index].documents.insert(other);
        watch.models[index].last_offset += records.len() as u64;
        drop(watch);
        self.repeated.insert(document);
        self.collection(index).append(&records[..]).unwrap();
    }

    /// Appends the position on which a late write was based to the store's own, as a store that detects such writes does.
    fn rewind(&mut self, index: usize, records: u64) {
        let offsets = self.collection(index).log_offsets().unwrap();
        let after = offsets.end.previous().0.saturating_sub(records).max(offsets.start.previous().0);
        let base = if after == 0 { String::new() } else { format!("{after}:{after}:1") };
        let mut tables = self.store.back_up();
        let position = tables.get_mut(&self.collection(index).id()).and_then(|table| table.position.as_mut());
        if let Some(position) = position.filter(|_| !offsets.is_empty() && self.paused.is_none()) {
            *position = format!("{position} {base}");
            self.watch.lock().was_rewound = true;
            self.store.restore(&tables);
        }
    }

    fn pause(&mut self, index: usize, id: char, points: u32) {
        self.feed = None;
        self.upsert(index, id);
        let serve = || RUNTIME.block_on(TestServer::with_ingest(self.ingest.clone(), |_| ()));
        let address = self.service.get_or_insert_with(serve).address;
        let (target, passed) = (self.collection(index).id(), AtomicU32::new(0));
        let is_due = move |_: &_, _, id| id == target && passed.fetch_add(1, Ordering::SeqCst) == points;
        let process = Process::start(connect(address), &self.store, self.options(), is_due);
        let is_done = || {
            process.feed.wait_until_compared(Duration::ZERO).unwrap()
                && process.feed.status().unwrap().iter().all(|entry| has_stopped(entry.state))
        };
        wait_until("the process is paused or done", || process.is_paused() || is_done());
        if process.is_paused() {
            process.lose_lease("feed");
            let watch = &mut *self.watch.lock();
            watch.is_paused = true;
            watch.paused_in = (!self.history.has_transactions).then_some(target);
            watch.overtaken.extend(watch.paused_in);
            self.paused = Some(process);
        }
        self.start_feed();
    }

    fn resume(&mut self, is_hidden: bool) {
        let Some(process) = self.paused.take() else { return };
        self.feed = None;
        let before = self.store.back_up();
        let paused_in = self.watch.lock().paused_in;
        if paused_in.is_some() {
            self.watch.lock().overtaken.extend(process.unfinished_writes());
        }
        drop(process);
        if let Some(target) = paused_in.filter(|_| is_hidden)
            && let Some(position) = before.get(&target).and_then(|table| table.position.clone())
        {
            let mut tables = self.store.back_up();
            tables.entry(target).or_default().position = Some(position);
            self.store.restore(&tables);
        }
        self.watch.lock().is_paused = false;
        self.start_feed();
    }

    fn stop_service(&mut self) {
        self.feed = None;
        self.paused = None;
        self.service.take().into_iter().for_each(|service| RUNTIME.block_on(service.shutdown()));
    }

    /// No row may come back once a running feed has followed its deletion. `deleted` has the collection and the documents of
    /// one that has just been made.
    fn check_deletions(&self, deleted: Option<Deletion>) -> Result<(), String> {
        let Some(feed) = &self.feed else { return Ok(()) };
        let listed: BTreeSet<_> = feed.status().unwrap().iter().map(|entry| entry.collection.id()).collect();
        let Watch { erased, has_log_fault, .. } = &mut *self.watch.lock();
        if let Some((index, documents)) = deleted
            && let id = self.collection(index).id()
            && !listed.contains(&id)
        {
            erased.entry(id).or_default().extend(documents);
        }
        for (&id, erased) in &*erased {
            // In another history, a repetition can be a record that the deletion has not covered.
            let may_be_newer = |document: &String| *has_log_fault && self.repeated.contains(document);
            let mut stored =
                documents(&self.store.table(id)).into_values().filter(|document| !may_be_newer(document));
            if let Some(document) = stored.find(|document| erased.contains(document) && !listed.contains(&id))
            {
                return Err(format!(
                    "the deleted record {document} is back in {}",
                    COLLECTIONS[index_of(id)]
                ));
            }
        }
        Ok(())
    }

    fn append(&self, index: usize, record: OperationRecord) {
        self.watch.lock().models[index].last_offset += 1;
        self.collection(index).append([record]).unwrap();
    }

    fn fork(&self, source: usize, target: usize) {
        let source_status = self.collection(source).stats().unwrap();
        let has_source = source_status.log_offsets.end.previous() > source_status.last_deleted;
        let mut watch = self.watch.lock();
        if has_source && source != target && watch.models[target].last_offset == 0 {
            watch.models[target] =
                watch.models[source].fork(&watch.models[target], source_status.purged_records() > 0);
            drop(watch);
            self.collection(source).fork(COLLECTIONS[target], LogOffset(1)).unwrap();
        }
    }

    fn options(&self) -> FeedOptions {
        // Only the first comparison starts by itself.
        let never = Duration::from_hours(1);
        let options = FeedOptions::new("feed")
            .max_batch_records(self.history.batch_records)
            .keep_lost_records(self.history.keeps_lost_records)
            .comparison_intervals(never, never);
        if self.history.has_dead_letters { options.dead_letters("letters") } else { options }
    }

    fn start_feed(&mut self) {
        self.feed = None;
        let feed = self.ingest.feed(Arc::clone(&self.store), self.options()).unwrap();
        while !feed.wait_until_compared(Duration::from_millis(1)).unwrap_or(true) {}
        self.feed = Some(feed);
    }

    fn switch_log(&mut self, next: Option<(MemoryStorage, Models)>) {
        let Some((storage, models)) = next else { return };
        let was_running = self.feed.take().is_some();
        self.stop_service();
        self.ingest.close().unwrap();
        self.ingest = open(&storage);
        self.watch.lock().has_log_fault = true;
        let models = std::mem::replace(&mut self.watch.lock().models, models);
        // If a log without the deletion has had records, the store may have their position. It then diverges, and `keep` delivers all.
        self.watch.lock().erased.retain(|id, erased| {
            let model = &models[index_of(*id)];
            model.last_offset == 0 || erased.is_subset(&model.deleted)
        });
        self.displaced_log = Some((std::mem::replace(&mut self.storage, storage), models));
        self.deleted_since_restore.clear();
        if was_running {
            self.start_feed();
        }
    }

    /// Acts as the operator, who starts a feed if none is running.
    fn resolve(&mut self, choice: Event) -> Result<(), String> {
        if self.feed.is_none() {
            self.apply(Event::StartFeed)?;
        }
        let Some(feed) = &self.feed else { return Ok(()) };
        let diverged =
            feed.diverged().map_err(|error| format!("cannot list the diverged collections: {error}"))?;
        let interruption = self.watch.lock().interruption;
        for collection in diverged {
            let index = index_of(collection.id());
            let is_purged = !self.watch.lock().models[index].has_history(self.purged(index));
            let is_deleted =
                self.deleted_since_restore.contains(&collection.id()) && !self.watch.lock().was_restored;
            self.watch.lock().is_rebuilding = choice == Event::Rebuild && !is_purged;
            if choice == Event::Rebuild {
                self.watch.lock().erased.remove(&collection.id());
            }
            let result =
                if choice == Event::Keep { feed.keep([&collection]) } else { feed.rebuild([&collection]) };
            self.watch.lock().is_rebuilding = false;
            let must_refuse = if choice == Event::Keep { is_deleted } else { is_purged };
            let was_deleted = self.watch.lock().models[index_of(collection.id())].was_deleted;
            let may_refuse = must_refuse || choice == Event::Keep && was_deleted;
            let is_interrupted = interruption.is_some() && self.watch.lock().interruption.is_none();
            match result {
                _ if is_interrupted => break,
                // This appends nothing to a fork that ends with the anchor of its source.
                Ok(1) if !must_refuse && choice == Event::Keep => {
                    let kept = documents(&self.store.table(collection.id()));
                    self.watch.lock().models[index_of(collection.id())].keep(kept.into_values());
                }
                Ok(1) if !must_refuse => {}
                Err(error) if may_refuse && matches!(error.downcast_ref(), Some(Error::Invalid(_))) => {}
                result => return Err(format!("{choice:?} of {collection} has returned {result:?}")),
            }
        }
        if choice == Event::Keep {
            self.note_keeps(|_| true)?;
        }
        Ok(())
    }

    /// Accounts for the anchors, deletes and upserts that `keep` has appended. `is_allowed` says whether the feed may have kept a collection.
    fn note_keeps(&self, is_allowed: impl Fn(&Model) -> bool) -> Result<(), String> {
        for (index, name) in COLLECTIONS.into_iter().enumerate() {
            let last_offset = self.collection(index).next_log_offset().unwrap().previous().0;
            let model = &mut self.watch.lock().models[index];
            if last_offset > model.last_offset {
                if !is_allowed(model) {
                    return Err(format!("{name} was kept without consent"));
                }
                let collection = self.collection(index);
                let first = LogOffset(model.last_offset + 1).max(collection.log_offsets().unwrap().start);
                for entry in collection.read_offsets(first..).unwrap() {
                    let record = entry.unwrap().record;
                    match record.document() {
                        Some(document) => model.rows.insert(record.id().to_owned(), document.to_owned()),
                        None => model.rows.remove(record.id()),
                    };
                }
                model.last_offset = last_offset;
                model.keep(documents(&self.store.table(name)).into_values());
            }
        }
        Ok(())
    }

    /// Lets a running feed do all that it can, and drops it if it is killed meanwhile.
    fn settle(&mut self) -> Result<(), String> {
        let Some(feed) = &self.feed else { return Ok(()) };
        let start = Instant::now();
        let mut settled = None;
        while !self.watch.lock().is_killed {
            feed.compare_now().unwrap();
            let listed = feed.status().unwrap();
            let is_still = listed.iter().all(|entry| has_stopped(entry.state));
            // The store may have been restored since that comparison.
            let content = is_still.then(|| (self.store.back_up(), self.watch.lock().interruption.is_some()));
            if is_still && content == settled {
                return Ok(());
            }
            if start.elapsed() > TIMEOUT {
                return Err(format!("the feed never settles: {listed:?}"));
            }
            if !is_still {
                thread::sleep(Duration::from_micros(500));
            }
            settled = content;
        }
        self.feed = None;
        self.watch.lock().is_killed = false;
        Ok(())
    }

    /// Lets the feed run undisturbed, and checks that each collection is equal to the log or listed for a good reason.
    fn check_end(&mut self) -> Result<(), String> {
        self.watch.lock().interruption = None;
        if self.paused.is_some() {
            self.apply(Event::Resume(false))?;
        }
        if self.feed.is_none() {
            self.apply(Event::StartFeed)?;
        }
        let feed = self.feed.as_ref().unwrap();
        let mut states = BTreeMap::new();
        // The feed's first search for collections can come this late, and restart one that has stopped.
        wait_until("the feed is still", || {
            states =
                feed.status().unwrap().iter().map(|entry| (entry.collection.id(), entry.state)).collect();
            states.values().copied().all(has_stopped)
        });
        let diverged: BTreeSet<_> = feed.diverged().unwrap().iter().map(stratalog::StreamName::id).collect();
        let watch = self.watch.lock();
        for (index, (name, model)) in COLLECTIONS.into_iter().zip(&watch.models).enumerate() {
            let id = StreamId::named(name);
            self.check_rows(index, model)?;
            let is_purged = self.purged(index) > model.last_deleted && !model.is_whole(self.purged(index));
            let was_overtaken = watch.overtaken.contains(&id);
            let may_lack_purged = is_purged
                && (model.was_born_purged
                    || watch.was_restored
                    || watch.was_rewound
                    || watch.has_log_fault
                    || was_overtaken);
            let stored = documents(&self.store.table(id));
            let is_right = match states.get(&id) {
                None => !diverged.contains(&id) && (stored == model.rows || model.is_kept),
                Some(SubscriptionState::Diverged) => watch.has_log_fault && diverged.contains(&id),
                Some(_) => may_lack_purged || model.has_bad_record && !self.history.has_dead_letters,
            };
            if !is_right {
                return Err(format!(
                    "{name} is listed as {:?}, and has {stored:?} for {model:?}",
                    states.get(&id)
                ));
            }
        }
        Ok(())
    }
}

fn has_stopped(state: SubscriptionState) -> bool {
    matches!(state, SubscriptionState::Stopped | SubscriptionState::Diverged)
}

fn open(storage: &MemoryStorage) -> Ingest {
    // A squash then copies two rows at a time.
    IngestOptions::new()
        .log(small_options().max_batch_records(4))
        .open_storage(Arc::new(storage.clone()))
        .unwrap()
}

fn index_of(id: StreamId) -> usize {
    COLLECTIONS.iter().position(|name| StreamId::named(name) == id).unwrap()
}

/// Returns the document of each row.
fn documents(table: &Table) -> BTreeMap<String, String> {
    table.rows.iter().map(|(id, row)| (id.clone(), row.document.clone().unwrap())).collect()
}
