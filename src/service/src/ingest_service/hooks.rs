//! Lets another API that shares the log apply its rules to the calls of this one.

use stratalog::ingest::PendingAppend;
use stratalog::{Result, StreamId};
use tonic::async_trait;

use crate::error::RpcResult;

/// The rules for collections that another API may manage.
#[async_trait]
pub(crate) trait Hooks: Send + Sync {
    /// Waits until a collection is ready for an append. Returns the log's
    /// [history](stratalog::internal::Peek::history) if the append must be [confirmed](Self::confirm_append).
    async fn prepare_append(&self, id: StreamId) -> RpcResult<Option<String>>;

    /// Makes an append fail if it is no longer safe to acknowledge, because `history` ended before the commit.
    fn confirm_append(&self, id: StreamId, pending: PendingAppend, history: String) -> PendingAppend;

    /// Records that collections are in use, which cancels their pending deletions. This may block.
    ///
    /// A purge or a watch does not count. A consumer repeats both for as long as Chroma's cursors keep any records.
    fn note_use(&self, ids: &[StreamId]) -> Result<()>;

    /// Returns whether only admins may change the cursors with this name.
    fn is_reserved_cursor(&self, name: &str) -> bool;
}
