//! The cursor that keeps the records which a store has applied, but has yet to make durable.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};

use super::extent::Extent;
use super::rule::{Obstacle, Standing};
use crate::ingest::handle::Ingest;
use crate::log::metadata::claims::is_contention;
use crate::{Error, LogOffset, Result, StreamId};

impl Ingest {
    /// Creates or resumes the cursor of a [store that flushes later](super::Store#stores-that-flush-later). Call this before
    /// you start the store's feed, with the [positions](super::Store::positions) that the store has loaded, which must be durable.
    ///
    /// `feed` is the name of the feed's cursor, and this one is named `{feed}:flushed`. It is log-wide, so it also keeps the records of a new collection
    /// or fork, until it is [retired](Self::retire_cursor). In each collection, it is [moved](Self::move_flush_cursor) to the
    /// store's position, because the store may have been restored, or have crashed right after a flush.
    ///
    /// The store never receives the collection of [dead letters](crate::ingest::FeedOptions::dead_letters), so advance the cursor there
    /// yourself when you have reviewed them.
    ///
    /// # Errors
    /// Fails if the name or a position is invalid, and with the errors that are [common to all methods](Ingest#errors).
    pub fn open_flush_cursor(&self, feed: &str, positions: &HashMap<StreamId, String>) -> Result<()> {
        let name = &cursor_name(feed);
        self.collection(StreamId::ALL).cursor(name).open()?;
        let cursors = self.backend()?.status()?.cursors.into_iter().filter(|cursor| cursor.name == *name);
        let collections: BTreeSet<_> =
            cursors.map(|cursor| cursor.stream).chain(positions.keys().copied()).collect();
        collections
            .into_iter()
            .try_for_each(|id| self.follow_position(name, id, positions.get(&id).map(String::as_str)))
    }

    /// Lets the log purge the records that a [store has flushed](super::Store#stores-that-flush-later). `position` is the one that has
    /// become durable with the collection's rows, or `None` after an erasure.
    ///
    /// The cursor moves to the last record that the store no longer needs, even if that is backwards or past a deletion, so make a
    /// collection's calls in the order of its flushes. It keeps all records of a collection that has diverged. This purges nothing itself.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the cursor has not been [opened](Self::open_flush_cursor) or has been retired, or if no feed has
    /// written such a position. Also returns the errors that are [common to all methods](Ingest#errors).
    pub fn move_flush_cursor(&self, feed: &str, collection: StreamId, position: Option<&str>) -> Result<()> {
        let name = &cursor_name(feed);
        if self.collection(StreamId::ALL).cursor(name).get()?.is_none() {
            return Err(Error::Invalid(format!(
                "cannot move cursor {name:?}: it does not exist, so unflushed records may be purged; call open_flush_cursor before \
                 you start the feed"
            )));
        }
        self.follow_position(name, collection, position)
    }

    fn follow_position(&self, name: &str, id: StreamId, position: Option<&str>) -> Result<()> {
        // That position is the store's label.
        if id == StreamId::ALL {
            return Ok(());
        }
        let extent = Extent::read(self, id, name)?;
        if !extent.exists() {
            return self.leave_deleted(name, &extent);
        }
        let standing = Standing::of_all(self, &[(&extent, position)])?.remove(0);
        if let Standing::Invalid(text) = standing {
            return Err(Error::Invalid(Obstacle::InvalidPosition(text).explain(&extent)));
        }
        let flushed = extent.needed_after(standing.position()).max(extent.purged.offset);
        // A log-wide cursor counts as one at the purge point in a collection that lacks it.
        if extent.cursor.unwrap_or(extent.purged).offset == flushed {
            return Ok(());
        }
        match self.place_cursor(name, id, flushed) {
            // A purge or a deletion has come first, and has removed the records in question.
            Err(error) if is_contention(&error) || matches!(error, Error::Deleted { .. }) => Ok(()),
            result => result,
        }
    }

    fn place_cursor(&self, name: &str, id: StreamId, offset: LogOffset) -> Result<()> {
        let collection = self.collection(id);
        let Some(target) = collection.seq_id_at(offset)? else { return Ok(()) };
        let cursor = collection.cursor(name);
        // The feed learns of a deletion from its own cursor or from the store's position, so this one need not wait at it.
        match cursor.skip_deletion()?.seq_id.cmp(&target) {
            Ordering::Less => cursor.advance(target).map(drop),
            Ordering::Greater => cursor.rollback(target).map(drop),
            Ordering::Equal => Ok(()),
        }
    }

    /// Removes the cursor from a deleted collection, where it would count as lag forever.
    fn leave_deleted(&self, name: &str, extent: &Extent) -> Result<()> {
        if extent.cursor.is_none() {
            return Ok(());
        }
        match self.collection(extent.id()).cursor(name).remove() {
            // The log refuses the removal if the collection has just been created again.
            Err(_) if Extent::read(self, extent.id(), name)?.exists() => Ok(()),
            result => result.map(drop),
        }
    }
}

/// With the feed's own name, the feed would move the cursor past what has not been flushed.
fn cursor_name(feed: &str) -> String {
    format!("{feed}:flushed")
}
