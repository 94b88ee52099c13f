//! The events that use a collection's rows.

use std::collections::BTreeMap;
use std::time::Duration;

use stratalog::Error;
use stratalog::ingest::OperationRecord;
use stratalog::internal::{Cancellation, SquashWatcher};
use testkit::store::BAD_DOCUMENT;

use super::{Deletion, World};
use crate::feed_checker::history::{COLLECTIONS, Event, Meanwhile};
use crate::feed_checker::model::Model;

/// Makes something happen after the first batch of a squash.
struct Interference<'a, 'b> {
    world: &'a mut World<'b>,
    index: usize,
    meanwhile: Meanwhile,
    token: Cancellation,
    deleted: Option<Deletion>,
}

impl SquashWatcher for Interference<'_, '_> {
    fn progress(&mut self, done: usize, total: usize) {
        let index = self.index;
        self.world.account_for_records(index);
        let event = match std::mem::replace(&mut self.meanwhile, Meanwhile::Nothing) {
            Meanwhile::Crash if done < total => return self.token.cancel(),
            Meanwhile::Nothing | Meanwhile::Crash => return,
            Meanwhile::Upsert(id) => Event::Upsert(index, id),
            Meanwhile::DeleteRow(id) => Event::DeleteRow(index, id),
            Meanwhile::Delete => Event::Delete(index),
            Meanwhile::Fork => Event::Fork { source: index, target: COLLECTIONS.len() - 1 },
            Meanwhile::BackUpLog => Event::BackUpLog,
            Meanwhile::BackUpStore => Event::BackUpStore,
        };
        self.deleted = self.world.perform(event).unwrap();
    }

    fn timeout(&mut self, _: &str) -> Option<Duration> {
        Some(Duration::ZERO)
    }
}

impl World<'_> {
    /// Returns the last log offset that has been purged or deleted.
    pub(super) fn purged(&self, index: usize) -> u64 {
        self.collection(index).log_offsets().unwrap().start.previous().0
    }

    fn account_for_records(&self, index: usize) {
        self.watch.lock().models[index].last_offset =
            self.collection(index).next_log_offset().unwrap().previous().0;
    }

    fn is_whole(&self, index: usize) -> bool {
        self.watch.lock().models[index].is_whole(self.purged(index))
    }

    pub(super) fn squash(&mut self, index: usize, meanwhile: Meanwhile) -> Result<Option<Deletion>, String> {
        let (collection, is_whole, token) =
            (self.collection(index), self.is_whole(index), Cancellation::default());
        self.repeated.extend(self.watch.lock().models[index].rows.values().cloned());
        self.watch.lock().squashing = Some(collection.id());
        let mut interference =
            Interference { world: self, index, meanwhile, token: token.clone(), deleted: None };
        let result = token.scope(|| collection.squash_watched(&mut interference));
        let deleted = interference.deleted;
        self.account_for_records(index);
        let base = match result {
            Ok(report) if is_whole => (report.purged_records > 0).then(|| self.purged(index)),
            // A collection that has been kept since still gets the purge of its earlier squash.
            Err(Error::BlockedByCursor { requested, .. }) => {
                Some(collection.log_offset_at(requested).unwrap().0)
            }
            Err(Error::Invalid(_)) if !is_whole => None,
            Err(Error::Cancelled) if meanwhile == Meanwhile::Crash => None,
            Err(Error::Deleted { .. }) if deleted.is_some() => None,
            result => return Err(format!("the squash of {} has returned {result:?}", COLLECTIONS[index])),
        };
        let watch = &mut *self.watch.lock();
        watch.models[index].base = base.or(watch.models[index].base);
        watch.squashing = None;
        Ok(deleted)
    }

    pub(super) fn replace(&mut self, index: usize, changed: char, unchanged: char) -> Result<(), String> {
        let (is_whole, document) = (self.is_whole(index), self.new_document(index));
        let mut model = self.watch.lock().models[index].clone();
        model.rows.retain(|id, _| *id == unchanged.to_string());
        model.upsert(changed, document);
        let rows = Vec::from_iter(
            model.rows.iter().map(|(id, document)| OperationRecord::upsert(id).document(document)),
        );
        if is_whole {
            self.watch.lock().models[index] = model;
        }
        let result = self.collection(index).replace(rows);
        self.account_for_records(index);
        match result {
            Ok(_) if is_whole => Ok(()),
            Err(Error::Invalid(_)) if !is_whole => Ok(()),
            result => Err(format!("the replacement of {} has returned {result:?}", COLLECTIONS[index])),
        }
    }

    /// The log must tell the rows of a whole collection, and refuse to for any other.
    pub(super) fn check_rows(&self, index: usize, model: &Model) -> Result<(), String> {
        let documents = self.collection(index).rows().map(|rows| {
            let documents = rows.map(Result::unwrap).map(|row| (row.id, row.document.unwrap()));
            documents.filter(|(_, document)| document != BAD_DOCUMENT).collect::<BTreeMap<_, _>>()
        });
        match (documents, model.is_whole(self.purged(index))) {
            (Ok(documents), true) if documents == model.rows => Ok(()),
            (Err(Error::Invalid(_)), false) => Ok(()),
            (documents, _) => Err(format!("{} has the rows {documents:?} for {model:?}", COLLECTIONS[index])),
        }
    }
}
