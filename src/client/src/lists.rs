//! Converts the reads and saves of many collections to and from their messages.

use stratalog::ingest::CollectionInfo;
use stratalog::internal::{Advance, Page, PageRequest, Save, SaveReport, Saved};
use stratalog::{Error, ErrorKind, LogOffset, Record, Result, SeqId, StreamId};
use stratalog_proto::status::from_status;
use stratalog_proto::v1::{self, saved::Outcome};

/// An upper bound on the encoded size of one read or save, whose cursor has a name of up to 255 bytes.
pub(crate) const MAX_ENTRY_BYTES: u64 = 384;

pub(crate) fn encode_read(request: &PageRequest) -> v1::PageRequest {
    v1::PageRequest {
        collection: request.id.to_string(),
        after_seq_id: request.after.0,
        max_records: u32::try_from(request.limits.records).unwrap_or(u32::MAX),
        // On the wire, a limit of 0 selects the service's default.
        max_bytes: request.limits.bytes.max(1),
        cursor: request.cursor.clone(),
    }
}

pub(crate) fn decode_pages(
    requests: &[PageRequest],
    response: v1::ReadManyResponse,
) -> Result<Vec<Result<Page>>> {
    let counted: u64 = response.pages.iter().map(|page| u64::from(page.record_count)).sum();
    if counted != response.records.len() as u64 {
        return Err(malformed("list of pages"));
    }
    let mut records = response.records.into_iter();
    let decode = |(request, page): (&PageRequest, v1::Page)| {
        let records = records.by_ref().take(page.record_count as usize);
        let records = records.map(|record| decode_record(request.id, record)).collect();
        if let Some(failure) = page.failure {
            return Err(decode_failure(failure));
        }
        let collection = page.collection.ok_or_else(|| malformed("page"))?;
        let status = collection.status();
        let cursor = page.cursor.map(TryInto::try_into).transpose()?;
        Ok(Page { records, collection: CollectionInfo::new(request.id, collection.name, status), cursor })
    };
    Ok(requests.iter().zip(response.pages).map(decode).collect())
}

pub(crate) fn decode_record(id: StreamId, entry: v1::Record) -> Record {
    Record::new(SeqId(entry.seq_id), id, LogOffset(entry.log_offset), entry.unix_micros, entry.record)
}

pub(crate) fn encode_save(save: &Save) -> v1::Save {
    let advance = save.advance.clone().map(|Advance { cursor, seq_id, generation }| v1::Advance {
        cursor,
        seq_id: seq_id.0,
        generation: Some(generation),
    });
    v1::Save { collection: save.stream.to_string(), advance, purge: save.purge }
}

pub(crate) fn decode_saved(saved: v1::Saved) -> Result<Saved> {
    let done = |purged| Saved::Done(SaveReport { purged, is_repeated: saved.is_repeated });
    Ok(match saved.outcome.ok_or_else(|| malformed("result of a save"))? {
        Outcome::PurgedLogOffset(offset) => done(Ok(LogOffset(offset))),
        Outcome::PurgeFailure(failure) => done(Err(decode_failure(failure))),
        Outcome::Refusal(failure) => Saved::Refused(decode_failure(failure)),
        Outcome::Locked(_) => Saved::Locked,
    })
}

fn decode_failure(failure: v1::Failure) -> Error {
    let status = failure.into();
    from_status(&status).unwrap_or_else(|| Error::Remote {
        kind: ErrorKind::InvalidArgument,
        message: status.message().to_owned(),
    })
}

fn malformed(item: &str) -> Error {
    Error::Remote {
        kind: ErrorKind::InvalidArgument,
        message: format!("the service returned a malformed {item}"),
    }
}
