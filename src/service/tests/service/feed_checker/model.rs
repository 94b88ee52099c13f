//! What a log's history calls for, in terms that share nothing with the feed's positions.
//!
//! Each record that upserts has a document that no other record has, in any history, unless it is a repetition. A row's document
//! therefore names the record that has first written it. It starts with the name of the collection to which that was appended.

use std::collections::{BTreeMap, BTreeSet};

/// One collection of one log. A backup of the log has a copy.
#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    /// The document of each row that the store should have.
    pub(super) rows: BTreeMap<String, String>,
    /// The documents that the collection has had or kept since it was last deleted.
    pub(super) documents: BTreeSet<String>,
    /// The documents that a deletion of this collection has removed.
    pub(super) deleted: BTreeSet<String>,
    /// The last log offset that is accounted for. Any later record is one that the feed has appended.
    pub(super) last_offset: u64,
    /// The last log offset that a deletion has removed.
    pub(super) last_deleted: u64,
    /// Whether the collection has been deleted, even while it had no records.
    pub(super) was_deleted: bool,
    pub(super) has_bad_record: bool,
    /// Whether the collection is a fork whose source had purged records, so that no store can get them.
    pub(super) was_born_purged: bool,
    pub(super) is_kept: bool,
    /// Whether the collection has the anchor of a `keep`, which a fork inherits.
    pub(super) has_anchor: bool,
    /// The last log offset that a squash has made superfluous.
    pub(super) base: Option<u64>,
}

impl Model {
    pub(super) fn upsert(&mut self, id: char, document: String) {
        self.rows.insert(id.to_string(), document.clone());
        self.documents.insert(document);
    }

    /// Returns the documents that this removes.
    pub(super) fn delete(&mut self) -> BTreeSet<String> {
        let Model { mut deleted, documents, last_offset, .. } = std::mem::take(self);
        deleted.extend(documents.iter().cloned());
        *self =
            Model { deleted, last_offset, last_deleted: last_offset, was_deleted: true, ..Model::default() };
        documents
    }

    pub(super) fn fork(&self, target: &Model, is_purged: bool) -> Model {
        let was_deleted = self.was_deleted || target.was_deleted;
        Model {
            deleted: BTreeSet::new(),
            was_deleted,
            was_born_purged: is_purged,
            is_kept: false,
            ..self.clone()
        }
    }

    pub(super) fn keep(&mut self, documents: impl IntoIterator<Item = String>) {
        self.documents.extend(documents);
        self.is_kept = true;
        self.has_anchor = true;
    }

    /// Returns whether the log can fill a new store, after a purge through the log offset `purged`.
    pub(super) fn has_history(&self, purged: u64) -> bool {
        purged <= self.base.unwrap_or(self.last_deleted)
    }

    pub(super) fn is_whole(&self, purged: u64) -> bool {
        self.has_history(purged) && !self.has_anchor
    }
}
