//! The reads that serve many collections at once.

use super::{Backend, CursorState, PAGE_BYTES, PAGE_RECORDS};
use crate::ingest::status::CollectionInfo;
use crate::{Error, Record, Result, SeqId, StreamId};

/// The maximum number of entries in a list of reads or saves.
pub const MAX_LIST_LEN: usize = 128;

/// What to read from one collection. See [`Backend::read_many`].
#[derive(Debug, Clone)]
pub struct PageRequest {
    /// The collection.
    pub id: StreamId,
    /// The position after which to read. It must be in the collection's history, even if no record is requested.
    pub after: SeqId,
    /// The limits of the page. Its first record may exceed the limit on bytes.
    pub limits: PageLimits,
    /// The name of a cursor to look up.
    pub cursor: Option<String>,
}

impl PageRequest {
    /// Creates a request for the name and status of a collection, without any record.
    #[must_use]
    pub fn status(id: StreamId) -> Self {
        PageRequest { id, after: SeqId(0), limits: PageLimits { records: 0, bytes: 0 }, cursor: None }
    }
}

/// The answer to a [`PageRequest`]. Each field is at least as recent as those before it.
#[derive(Debug, Clone)]
pub struct Page {
    /// The next records. These may fall short of the limits, but are empty only if there is none or none was requested.
    pub records: Vec<Record>,
    /// The collection's name and status.
    pub collection: CollectionInfo,
    /// The state of the requested cursor. A failover may undo it, unless no record was requested.
    pub cursor: Option<CursorState>,
}

/// Limits on the records of one page, or of all pages in a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageLimits {
    /// The number of records.
    pub records: usize,
    /// The total size of the payloads.
    pub bytes: u64,
}

impl PageLimits {
    /// The limits that make a scan efficient.
    pub const SCAN: PageLimits = PageLimits { records: PAGE_RECORDS, bytes: PAGE_BYTES };

    /// Returns the lower of each limit.
    #[must_use]
    pub fn within(self, other: PageLimits) -> PageLimits {
        PageLimits { records: self.records.min(other.records), bytes: self.bytes.min(other.bytes) }
    }

    /// Returns what `records` leave of these limits.
    #[must_use]
    pub fn after(self, records: &[Record]) -> PageLimits {
        PageLimits {
            records: self.records.saturating_sub(records.len()),
            bytes: self.bytes.saturating_sub(payload_bytes(records)),
        }
    }

    /// Returns whether either limit is zero.
    #[must_use]
    pub fn is_used_up(self) -> bool {
        self.records == 0 || self.bytes == 0
    }

    /// Answers the first request, and as many more as fit within these limits. Each comes with a value, which `read`
    /// turns into a page within the given limits.
    pub fn fill<'a, T>(
        mut self,
        requests: impl Iterator<Item = (&'a PageRequest, T)>,
        read: impl Fn(T, PageLimits) -> Result<Page>,
    ) -> Vec<Result<Page>> {
        let mut pages = Vec::new();
        for (request, source) in requests {
            let page = read(source, request.limits.within(self));
            let records = page.as_ref().map_or(&[][..], |page| &page.records);
            if payload_bytes(records) > self.bytes && !pages.is_empty() {
                break;
            }
            self = self.after(records);
            pages.push(page);
            if self.is_used_up() {
                break;
            }
        }
        pages
    }
}

fn payload_bytes(records: &[Record]) -> u64 {
    records.iter().map(|record| record.payload.len() as u64).sum()
}

/// Passes a list of requests to `call`, which must answer at least the first.
pub(super) fn answer_some<Q, A>(requests: &[Q], call: impl Fn(&[Q]) -> Result<Vec<A>>) -> Result<Vec<A>> {
    let requests = &requests[..requests.len().min(MAX_LIST_LEN)];
    let answers = call(requests)?;
    if !(1..=requests.len()).contains(&answers.len()) {
        return Err(Error::Internal("the backend has returned the wrong number of results"));
    }
    Ok(answers)
}

/// Repeats [`answer_some`] until every request has its answer.
pub(crate) fn answer_all<Q, A>(requests: &[Q], call: impl Fn(&[Q]) -> Result<Vec<A>>) -> Result<Vec<A>> {
    let mut answers = Vec::with_capacity(requests.len());
    while answers.len() < requests.len() {
        answers.extend(answer_some(&requests[answers.len()..], &call)?);
    }
    Ok(answers)
}

/// Returns a cursor and its generation, as of one moment.
pub(crate) fn cursor_state(
    backend: &(impl Backend + ?Sized),
    id: StreamId,
    name: &str,
) -> Result<CursorState> {
    let request = PageRequest { cursor: Some(name.to_owned()), ..PageRequest::status(id) };
    read_status(backend, request)?.cursor.ok_or(Error::Internal("the backend has not looked up the cursor"))
}

/// Answers one request that asks for no record.
pub(crate) fn read_status(backend: &(impl Backend + ?Sized), request: PageRequest) -> Result<Page> {
    // A service reserves memory for the total.
    let total = PageLimits { records: 1, bytes: 1 };
    answer_some(&[request], |list| backend.read_many(list, total))?.remove(0)
}
