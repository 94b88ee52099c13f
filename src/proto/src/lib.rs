//! What goes over the wire: the generated interfaces, and how records and errors are said in them.

pub mod failure;
pub mod once;
pub mod record;

use stratalog::ingest::CollectionStatus;
use stratalog::{Cursor, LogOffset, PurgePoint, SeqId, StreamId};

/// Chroma's interface.
pub mod chroma {
    #![allow(missing_docs, unreachable_pub, clippy::all)]
    tonic::include_proto!("chroma");
}

mod own {
    /// This log's own interface, `stratalog.v1`.
    pub mod v1 {
        #![allow(missing_docs, unreachable_pub, clippy::all)]
        tonic::include_proto!("stratalog.v1");
    }
}

pub use own::v1;

/// The descriptors of both, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Request metadata: the service instances that may execute the request, separated by commas.
pub const INSTANCES_HEADER: &str = "stratalog-instances";

/// Error metadata: the service instance that rejected a request because [`INSTANCES_HEADER`] did not list it.
pub const INSTANCE_HEADER: &str = "stratalog-instance";

/// The maximum number of observations in a `VerifyHistory` request.
pub const MAX_OBSERVATIONS: usize = 1_024;

/// Collections that one client may watch.
pub const MOST_WATCHED: usize = 100_000;

impl From<PurgePoint> for v1::Place {
    fn from(point: PurgePoint) -> Self {
        v1::Place { seq_id: point.seq_id.0, log_offset: point.log_offset.0 }
    }
}

impl From<v1::Place> for PurgePoint {
    fn from(place: v1::Place) -> Self {
        PurgePoint::new(SeqId(place.seq_id), LogOffset(place.log_offset))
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

impl v1::Cursor {
    /// As the contract has it.
    #[must_use]
    pub fn into_cursor(self) -> Cursor {
        let collection = self.collection.parse().unwrap_or_default();
        Cursor::new(collection, self.name, SeqId(self.seq_id), LogOffset(self.log_offset))
    }
}

impl v1::Collection {
    /// How far a collection is, without its cursors.
    #[must_use]
    pub fn of(collection: StreamId, status: &CollectionStatus) -> Self {
        v1::Collection {
            collection: collection.to_string(),
            committed: status.committed.0,
            newest_seq_id: status.newest_seq_id.0,
            first_log_offset: status.log_offsets.start.0,
            next_log_offset: status.log_offsets.end.0,
            purged: status.purged.map(Into::into),
            is_fork: status.is_fork,
            cursors: Vec::new(),
        }
    }

    /// As the contract has it.
    #[must_use]
    pub fn status(&self) -> CollectionStatus {
        let mut status = CollectionStatus::new(SeqId(self.committed));
        status.newest_seq_id = SeqId(self.newest_seq_id);
        status.log_offsets = LogOffset(self.first_log_offset)..LogOffset(self.next_log_offset);
        status.purged = self.purged.map(Into::into);
        status.is_fork = self.is_fork;
        status
    }
}
