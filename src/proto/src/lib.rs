//! Generated gRPC bindings for stratalog and Chroma's log service, and conversions to the library's types.
//!
//! **This crate is internal to stratalog, and its Rust API can change in any release.**

pub mod epoch;
pub mod idempotency;
pub mod record;
pub mod response;
pub mod status;

use stratalog::ingest::CollectionStatus;
use stratalog::internal::CursorState;
use stratalog::stats::CompactReport;
use stratalog::{Cursor, Error, ErrorKind, LogOffset, PurgePoint, SeqId, StreamId};

/// Bindings for `chroma.LogService`, and for the part of `chroma.SysDB` that the log service calls.
pub mod chroma {
    #![allow(missing_docs, unreachable_pub, clippy::all)]
    tonic::include_proto!("chroma");
}

// The generated code refers to `super::super::chroma`, so it must be nested two levels deep.
mod generated {
    /// Bindings for `stratalog.v1.Ingest`.
    pub mod v1 {
        #![allow(missing_docs, unreachable_pub, clippy::all)]
        tonic::include_proto!("stratalog.v1");
    }
}

pub use generated::v1;

/// The encoded `FileDescriptorSet` of both services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Request metadata: the service instances that may execute the request, separated by commas.
pub const INSTANCES_HEADER: &str = "stratalog-instances";

/// Error metadata: the service instance that rejected a request because [`INSTANCES_HEADER`] did not list it.
pub const INSTANCE_HEADER: &str = "stratalog-instance";

/// Request metadata: the collection and SeqId of the client's last acknowledged record, separated by a colon.
pub const LAST_APPEND_HEADER: &str = "stratalog-last-append";

/// The maximum number of collections in one `Watch` stream.
pub const MAX_WATCHED_COLLECTIONS: usize = 100_000;

/// The maximum number of collections in a `ListCollections` response. A page fits in a 4 MiB message.
pub const MAX_LISTED_COLLECTIONS: usize = 10_000;

/// The maximum number of records in a `GetAges` request.
pub const MAX_AGES: usize = 1_000;

impl From<CompactReport> for v1::CompactResponse {
    fn from(report: CompactReport) -> Self {
        v1::CompactResponse {
            bytes_before: report.bytes_before,
            bytes_after: report.bytes_after,
            rewritten_segments: report.rewritten,
            merged_segments: report.merged,
            freed_segments: report.freed,
            corrupt_segments: report.corrupt_segments,
            quarantined: report.quarantined,
            removed_quarantined: report.removed_quarantined,
        }
    }
}

impl From<v1::CompactResponse> for CompactReport {
    fn from(response: v1::CompactResponse) -> Self {
        let mut report = CompactReport::default();
        report.bytes_before = response.bytes_before;
        report.bytes_after = response.bytes_after;
        report.rewritten = response.rewritten_segments;
        report.merged = response.merged_segments;
        report.freed = response.freed_segments;
        report.corrupt_segments = response.corrupt_segments;
        report.quarantined = response.quarantined;
        report.removed_quarantined = response.removed_quarantined;
        report
    }
}

impl From<PurgePoint> for v1::Position {
    fn from(point: PurgePoint) -> Self {
        v1::Position { seq_id: point.seq_id.0, log_offset: point.log_offset.0 }
    }
}

impl From<v1::Position> for PurgePoint {
    fn from(position: v1::Position) -> Self {
        PurgePoint::new(SeqId(position.seq_id), LogOffset(position.log_offset))
    }
}

impl From<Cursor> for v1::Cursor {
    fn from(cursor: Cursor) -> Self {
        v1::Cursor {
            collection: cursor.stream.to_string(),
            name: cursor.name,
            seq_id: cursor.seq_id.0,
            log_offset: cursor.log_offset.0,
        }
    }
}

impl TryFrom<v1::Cursor> for Cursor {
    type Error = Error;

    fn try_from(cursor: v1::Cursor) -> Result<Self, Error> {
        let collection = cursor.collection.parse().map_err(|error| Error::Remote {
            kind: ErrorKind::InvalidArgument,
            message: format!("the server returned an invalid collection ID: {error}"),
        })?;
        Ok(Cursor::new(collection, cursor.name, SeqId(cursor.seq_id), LogOffset(cursor.log_offset)))
    }
}

impl From<CursorState> for v1::CursorState {
    fn from(state: CursorState) -> Self {
        v1::CursorState { cursor: state.cursor.map(Into::into), generation: state.generation }
    }
}

impl TryFrom<v1::CursorState> for CursorState {
    type Error = Error;

    fn try_from(state: v1::CursorState) -> Result<Self, Error> {
        Ok(CursorState {
            cursor: state.cursor.map(Cursor::try_from).transpose()?,
            generation: state.generation,
        })
    }
}

impl v1::Collection {
    /// Creates the message from a collection's status, leaving `cursors` and `name` empty.
    #[must_use]
    pub fn new(collection: StreamId, status: &CollectionStatus) -> Self {
        v1::Collection {
            collection: collection.to_string(),
            committed: status.committed.0,
            last_seq_id: status.last_seq_id.0,
            first_log_offset: status.log_offsets.start.0,
            next_log_offset: status.log_offsets.end.0,
            purged: status.purged.map(Into::into),
            is_fork: status.is_fork,
            cursors: Vec::new(),
            name: None,
            last_deleted_log_offset: status.last_deleted.0,
        }
    }

    /// Returns the collection's status as the library's type.
    #[must_use]
    pub fn status(&self) -> CollectionStatus {
        let mut status = CollectionStatus::new(SeqId(self.committed));
        status.last_seq_id = SeqId(self.last_seq_id);
        status.log_offsets = LogOffset(self.first_log_offset)..LogOffset(self.next_log_offset);
        status.purged = self.purged.map(Into::into);
        status.is_fork = self.is_fork;
        status.last_deleted = LogOffset(self.last_deleted_log_offset);
        status
    }
}
