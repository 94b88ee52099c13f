//! Operations on a log that few applications need.

#[cfg(feature = "metrics")]
use std::collections::BTreeMap;

use crate::error::Result;
use crate::ids::{ProducerId, SeqId, StreamId};
use crate::log::control::producers;
use crate::log::engine::Engine;
use crate::log::maintenance::retention;
use crate::log::stats::{self, DirectoryStats, DiskUsage, OverrunCursor, SnapshotOrigin};
use crate::log::write::full_volume;
use crate::log::{Log, recovery};

impl Log {
    /// Returns the operations for monitoring, migrating and serving the log.
    #[must_use]
    pub fn admin(&self) -> Admin<'_> {
        Admin(&self.engine)
    }
}

/// Operations for monitoring, migrating and serving a [`Log`], returned by [`Log::admin`].
#[derive(Debug, Clone, Copy)]
pub struct Admin<'a>(&'a Engine);

impl Admin<'_> {
    /// Returns whether the log was closed through any of its handles.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.source.check_open().is_err()
    }

    /// Like [`Log::close`], but does not wait for running callbacks. Use it when one of them is stuck.
    ///
    /// Their cursors are not advanced, so their batches are delivered again after a restart.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Log::close`].
    pub fn force_close(&self) -> Result<()> {
        self.0.close()
    }

    /// Returns the source of this log if it was created by a [`snapshot`](Log::snapshot), restore or repair.
    #[must_use]
    pub fn origin(&self) -> Option<SnapshotOrigin> {
        self.0.origin.as_ref().map(SnapshotOrigin::from_file)
    }

    /// Checks that the log accepts appends and has space for another segment. Use it as a readiness probe.
    ///
    /// # Errors
    ///
    /// Fails if the log is closed, read-only, poisoned or [taken over](crate::Error::TakenOver), or if the
    /// [volume is full](crate::Error::is_volume_full).
    pub fn check_writable(&self) -> Result<()> {
        full_volume::check_writable(&self.0.appender)
    }

    /// Fails if the log has been [taken over](crate::Error::TakenOver). The Chroma client guards its cache with this.
    #[doc(hidden)]
    pub fn check_takeover(&self) -> Result<()> {
        self.0.appender.check_takeover()
    }

    /// Returns whether the volume is full or within a few segments of it, so that it is time to purge.
    ///
    /// This costs one system call, so it can precede each append.
    #[must_use]
    pub fn is_volume_low(&self) -> bool {
        self.0.reclaimer.is_urgent()
    }

    /// Returns the space that the log occupies, by purpose, and the free space on its volume.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`](crate::Error::Io) if the directory cannot be listed, and
    /// [`Error::Closed`](crate::Error::Closed) if the log is closed.
    pub fn disk_usage(&self) -> Result<DiskUsage> {
        self.0.source.check_open()?;
        stats::disk_usage(&self.0.store)
    }

    /// Returns statistics about the files in the log's directory.
    ///
    /// This opens every file and reads each segment's index, or its frame headers if it has no index. A
    /// read-only log also scans all data after the last checkpoint.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corrupt`](crate::Error::Corrupt) if a segment header or the scanned data is corrupt,
    /// [`Error::Io`](crate::Error::Io) if reading fails, and [`Error::Closed`](crate::Error::Closed) if the
    /// log is closed.
    #[doc(hidden)]
    pub fn directory_stats(&self) -> Result<DirectoryStats> {
        let Engine { store, metadata, source, .. } = self.0;
        source.check_open()?;
        recovery::retry_conflicts(store.storage(), || {
            stats::directory_stats(store, metadata, source, &self.0.stats())
        })
    }

    /// Returns the cursors whose consumers lost records to
    /// [`Options::retention_past_cursors`](crate::Options::retention_past_cursors).
    ///
    /// A cursor that waits at a deletion is also listed in a fork that starts after the first record that its consumer needs.
    ///
    /// A cursor is listed until it is advanced to at least its stream's purge point. This scans all cursors.
    #[must_use]
    pub fn overrun_cursors(&self) -> Vec<OverrunCursor> {
        retention::overrun_cursors(&self.0.metadata.read())
    }

    /// [Refreshes](Log::refresh) a read-only log, and returns the number of complete records that it still
    /// hides because they may not be durable.
    ///
    /// A running writer confirms such records shortly. If the writer has crashed, they are recovered when the
    /// log is next opened for writing. A writable log always returns 0.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`refresh`](Log::refresh).
    pub fn unconfirmed_records(&self) -> Result<u64> {
        self.0.source.check_open()?;
        Ok(self.0.source.refresh()?.unconfirmed)
    }

    /// Fails with [`Error::Unconfirmed`](crate::Error::Unconfirmed) if a read to the end would.
    #[doc(hidden)]
    pub fn check_complete(&self) -> Result<()> {
        self.0.source.check_open()?;
        crate::log::read::start::check_complete(&self.0.source)
    }

    /// Sets the [gauges](crate::telemetry#gauges) of this log. Requires the `metrics` feature.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`disk_usage`](Self::disk_usage).
    #[cfg(feature = "metrics")]
    pub fn record_metrics(&self) -> Result<()> {
        let set = |name: &'static str, help: &'static str, value: u64| {
            metrics::gauge!(description: help, name).set(value as f64);
        };
        let is_full = self.check_writable().is_err_and(|error| error.is_volume_full());
        let stats = self.0.stats();
        let usage = self.disk_usage()?;
        set("stratalog_log_bytes", "Size of the log", usage.log_bytes);
        set("stratalog_segments", "Segments that contain records", stats.segments as u64);
        set("stratalog_producers", "Producers tracked for deduplication", stats.producers);
        set("stratalog_queued_bytes", "Size of the batches waiting to be committed", stats.queued_bytes);
        set("stratalog_volume_full", "Whether the volume has no space for another segment", is_full.into());
        if let Some(bytes) = usage.bytes_over_limit {
            set("stratalog_bytes_over_limit", "Amount by which the log exceeds max_disk_bytes", bytes);
        }
        if let Some(volume) = usage.volume {
            set("stratalog_volume_bytes", "Size of the volume", volume.total_bytes);
            set("stratalog_volume_available_bytes", "Free space on the volume", volume.available_bytes);
        }
        Ok(())
    }

    /// Sets the gauges `stratalog_cursor_lag_records` and `stratalog_cursor_lag_seconds` for each cursor name. Requires
    /// the `metrics` feature.
    ///
    /// This reads the header of one batch for each cursor that is behind. The gauges of a dropped cursor keep their last
    /// values, unless the exporter has an idle timeout.
    #[cfg(feature = "metrics")]
    pub fn record_cursor_metrics(&self) {
        use crate::log::read::backlog;

        let source = &self.0.source;
        let mut streams_by_name = BTreeMap::<_, Vec<_>>::new();
        for (stream, name, _) in self.0.metadata.read().listed_cursors() {
            streams_by_name.entry(name.to_owned()).or_default().push(stream);
        }
        metrics::describe_gauge!("stratalog_cursor_lag_records", "Unconsumed records, by cursor name");
        metrics::describe_gauge!(
            "stratalog_cursor_lag_seconds",
            "Age of the oldest unconsumed record, by cursor name"
        );
        for (name, mut streams) in streams_by_name {
            // A log-wide cursor also lags in the streams that lack it.
            if streams.contains(&crate::ids::StreamId::ALL) {
                streams = backlog::backlog_candidates(source, &name, false);
            }
            let lags = streams.into_iter().map(|stream| backlog::lag(source, stream, &name));
            let (records, age) =
                lags.reduce(|total, lag| (total.0 + lag.0, total.1.max(lag.1))).unwrap_or_default();
            metrics::gauge!("stratalog_cursor_lag_records", "name" => name.clone()).set(records as f64);
            metrics::gauge!("stratalog_cursor_lag_seconds", "name" => name).set(age);
        }
    }

    /// Forgets the producers that have not appended after `upto`, and returns how many were removed.
    ///
    /// Use this to stay below [`Options::max_producers`](crate::Options::max_producers). Only forget
    /// producers that have finished, because the log then expects their batch 1 again.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Diverged`](crate::Error::Diverged) if `upto` is not in the log. Also fails if
    /// the [checkpoint](Log::checkpoint) cannot be written, in which case the producers may reappear after a
    /// crash.
    pub fn forget_producers(&self, upto: SeqId) -> Result<u64> {
        self.0.source.check_position(upto)?;
        self.forget_producers_by(|_| upto)
    }

    /// Like [`forget_producers`](Self::forget_producers), with a separate SeqId for each producer.
    ///
    /// `upto` must return the same SeqId each time it is called for a producer, and must not use the log.
    ///
    /// # Errors
    ///
    /// Fails if the [checkpoint](Log::checkpoint) cannot be written.
    #[doc(hidden)]
    pub fn forget_producers_by(&self, upto: impl Fn(ProducerId) -> SeqId) -> Result<u64> {
        producers::forget(&self.0.appender, &self.0.checkpointer, self.0.source.committed().0, &upto)
    }

    /// Registers a stream name and returns its ID, which equals [`StreamId::named(name)`](StreamId::named).
    ///
    /// A [handle](Log::stream) does this itself when it first writes. A new name is committed like an
    /// append.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfRange`](crate::Error::OutOfRange) if the name is empty and
    /// [`Error::Limit`](crate::Error::Limit) if it exceeds 255 bytes. Also fails if the log is closed,
    /// read-only or poisoned.
    #[doc(hidden)]
    pub fn name_stream(&self, name: &str) -> Result<StreamId> {
        self.0.attributes.name_stream(name)
    }

    /// Skips ahead to the SeqId `next`, so that this log can continue the numbering of another log.
    ///
    /// The next record is assigned `next` or a later SeqId. Does nothing if the log has already reached it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutOfRange`](crate::Error::OutOfRange) if `next` is 0 or exceeds
    /// [`LogOffset::MAX_START`](crate::LogOffset::MAX_START), in addition to the errors of
    /// [`Stream::append`](crate::Stream::append).
    pub fn continue_at(&self, next: SeqId) -> Result<()> {
        self.0.gap_writer().continue_at(next)
    }

    /// Resets the timestamp of future records to the system clock.
    ///
    /// Timestamps normally never decrease, so a clock that was once far ahead pins all later records to that
    /// time (see [`LogStats::newest_unix_micros`](crate::stats::LogStats::newest_unix_micros)). This method
    /// lets timestamps step back once. It also makes [retention](crate::Retention) date the existing records by
    /// their timestamps, which counts the time that the machine was off.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`checkpoint`](Log::checkpoint).
    pub fn reset_time(&self) -> Result<()> {
        self.0.appender.lock_running()?.sequencer.last_micros = self.0.store.storage().unix_micros();
        self.0.retention.reset_ages()?;
        self.0.checkpointer.write(false)
    }
}
