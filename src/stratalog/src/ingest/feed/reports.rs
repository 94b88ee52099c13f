//! What a feed tells its operator, besides what its subscriptions do.

use std::sync::Arc;

use super::extent::Extent;
use crate::hub::{Incident, ReportLimit, Reporter};
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::{Error, StreamId, StreamName, SubscriptionId, telemetry};

/// The number of collections between two reports of progress.
const PROGRESS_STEP: usize = 500;

/// Logs and counts the incidents of one feed. Each message continues a sentence whose subject is the feed.
pub(super) struct Reports {
    reporter: Arc<Reporter>,
    cursor: SubscriptionId,
    skipped_records: AtomicU64,
    erasures: ReportLimit,
    keeps: ReportLimit,
    skips: ReportLimit,
    late_writes: ReportLimit,
    failures: ReportLimit,
}

impl Reports {
    pub(super) fn new(reporter: Arc<Reporter>, cursor: &str) -> Self {
        Reports {
            reporter,
            cursor: cursor.into(),
            skipped_records: AtomicU64::new(0),
            erasures: ReportLimit::default(),
            keeps: ReportLimit::default(),
            skips: ReportLimit::default(),
            late_writes: ReportLimit::default(),
            failures: ReportLimit::default(),
        }
    }

    pub(super) fn warn(&self, message: &str) {
        self.reporter.report(Incident::FeedWarning, &self.cursor, &StreamId::ALL.into(), message);
    }

    pub(super) fn error(&self, message: &str) {
        self.reporter.report(Incident::FeedError, &self.cursor, &StreamId::ALL.into(), message);
    }

    /// Reports now and then that long work has handled `done` of `total` collections.
    pub(super) fn progress(&self, done: usize, total: usize) {
        if done > 0 && done.is_multiple_of(PROGRESS_STEP) {
            self.warn(&format!("has handled {done} of {total} collections"));
        }
    }

    pub(super) fn erased_late(&self, extent: &Extent) {
        let message =
            format!("has found deleted rows of collection {extent} in the store, and has erased them");
        self.warn_within(&self.erasures, extent.id(), &message);
    }

    pub(super) fn refilled(&self, extent: &Extent) {
        let message =
            format!("has found that the store is behind a squash of collection {extent}, and fills it again");
        self.warn_within(&self.erasures, extent.id(), &message);
    }

    pub(super) fn kept(&self, extent: &Extent) {
        let message =
            format!("keeps the rows of collection {extent}, although the log has lost its newest records");
        self.warn_within(&self.keeps, extent.id(), &message);
    }

    pub(super) fn late_write(&self, extent: &Extent) {
        let message = format!(
            "has learned that a process has written to collection {extent} without the lease, and delivers those records \
             again unless the store has transactions"
        );
        self.warn_within(&self.late_writes, extent.id(), &message);
    }

    pub(super) fn late_write_unreported(&self, collection: &StreamName, error: &Error) {
        if let Some(omissions) = self.late_writes.admit(collection.id()) {
            self.error(&format!(
                "may have written to collection {collection} without the lease, and cannot record that in the log: {error}. If \
                 this feed ends first, and the store has no transactions, erase the collection from the store, which the next \
                 feed then fills again{omissions}"
            ));
        }
    }

    /// Counts and reports purged records that the store will never get.
    pub(super) fn skipped(&self, extent: &Extent, records: u64) {
        let total = self.skipped_records.fetch_add(records, Ordering::Relaxed).saturating_add(records);
        let message =
            format!("has skipped {records} purged records of collection {extent} ({total} since it started)");
        self.warn_within(&self.skips, extent.id(), &message);
    }

    pub(super) fn skipped_records(&self) -> u64 {
        self.skipped_records.load(Ordering::Relaxed)
    }

    pub(super) fn comparison_failed(&self, error: &str) {
        telemetry::subscription_failures(1);
        let message = format!("cannot compare the store with the log, and keeps trying: {error}");
        self.warn_within(&self.failures, StreamId::ALL, &message);
    }

    fn warn_within(&self, limit: &ReportLimit, id: StreamId, message: &str) {
        if let Some(omissions) = limit.admit(id) {
            self.warn(&format!("{message}{omissions}"));
        }
    }
}

/// Names the first of `count` collections, and counts them.
pub(super) fn describe(first: &Extent, count: usize) -> String {
    if count == 1 { format!("collection {first}") } else { format!("{count} collections, such as {first}") }
}
