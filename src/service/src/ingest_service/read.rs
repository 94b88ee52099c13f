//! Records on their way out: a slice, or all from a place on.

use stratalog::ingest::{LogRecord, Result as IngestResult};
use stratalog::{LogOffset, SeqId, StreamId};
use stratalog_proto::record;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Answers, IngestService, MORE_IN_A_MESSAGE};
use crate::status::requests::Stream;
use crate::v1::read_request::Start;
use crate::v1::{ReadRequest, ReadResponse, Record};

const SLICE_BYTES: u64 = 1 << 20;
const SLICE_RECORDS: u32 = 10_000;

pub(super) struct Slice {
    pub(super) response: ReadResponse,
    next: LogOffset,
}

impl IngestService {
    pub(super) fn slice(&self, request: &ReadRequest) -> Result<Slice, Status> {
        let id = self.collection(&request.collection)?;
        let from = self.start(id, request.start)?;
        let or = |asked: u64, default: u64| if asked == 0 { default } else { asked };
        let most = or(request.max_records.into(), SLICE_RECORDS.into());
        // A large record comes alone, and a message holds more than the records.
        let max_bytes = or(request.max_bytes, SLICE_BYTES).min(self.message_bytes / 2);
        let records = self.ingest.read_log(id, from, usize::try_from(most).unwrap_or(usize::MAX), max_bytes);
        let records = records.map_err(|error| self.refused(&error))?;
        let next = records.last().map_or(from, |last| last.log_offset.next());
        let sent = |one: &LogRecord| {
            let (operation, record) = match request.operations {
                true => (Some(record::to_wire(&one.record)), Default::default()),
                false => (None, one.record.payload().clone()),
            };
            let (seq_id, log_offset) = (one.seq_id.0, one.log_offset.0);
            Record { seq_id, log_offset, unix_micros: one.unix_micros, record, operation }
        };
        let mut bytes = 0;
        // Many small records are more in a message than in the log.
        let fit = records.iter().take_while(|one| {
            bytes += one.record.payload().len() as u64 + MORE_IN_A_MESSAGE;
            bytes <= self.message_bytes || one.log_offset == from
        });
        let records: Vec<_> = fit.map(sent).collect();
        let next = records.last().map_or(next, |last| LogOffset(last.log_offset).next());
        Ok(Slice { response: ReadResponse { records }, next })
    }

    fn start(&self, id: StreamId, start: Option<Start>) -> Result<LogOffset, Status> {
        let found = match start {
            Some(Start::FromLogOffset(log_offset)) => Ok(LogOffset(log_offset)),
            Some(Start::AfterSeqId(seq_id)) => self.after(id, SeqId(seq_id)),
            None => self.ingest.log_offsets(id).map(|range| range.start),
        };
        found.map(|from| from.max(LogOffset(1))).map_err(|error| self.refused(&error))
    }

    fn after(&self, id: StreamId, seq_id: SeqId) -> IngestResult<LogOffset> {
        let last = self.ingest.log_offset_at(id, seq_id)?;
        // After the look, which gives the purge point for all before it.
        let purged = self.ingest.collection(id)?.purged.filter(|purged| seq_id < purged.seq_id);
        // To read what was purged is refused, and so nothing is passed over in silence.
        Ok(purged.map_or(last.next(), |purged| purged.log_offset))
    }

    /// Everything from a place on, as fast as the client reads.
    pub(super) fn follow(&self, mut request: ReadRequest) -> Result<Answers<ReadResponse>, Status> {
        let mut listener = self.commits.listener();
        listener.add(self.collection(&request.collection)?);
        let (service, mut ended) = (self.clone(), self.ended.clone());
        // One is on its way, and one waits.
        let (send, sent) = mpsc::channel(1);
        let open = self.requests.stream(Stream::Subscribe);
        tokio::spawn(async move {
            let _open = open;
            loop {
                let asked = request.clone();
                let slice = match service.blocking(move |service| service.slice(&asked)).await {
                    Ok(slice) => slice,
                    Err(status) => return drop(send.send(Err(status)).await),
                };
                request.start = Some(Start::FromLogOffset(slice.next.0));
                if slice.response.records.is_empty() {
                    tokio::select! {
                        _ = listener.grown() => {}
                        () = send.closed() => return,
                        () = end(&mut ended) => {
                            return drop(send.send(Err(ending())).await);
                        }
                    }
                } else if send.send(Ok(slice.response)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Box::pin(ReceiverStream::new(sent)))
    }
}

/// Waits until streams have to end.
pub(super) async fn end(ended: &mut watch::Receiver<bool>) {
    drop(ended.wait_for(|ended| *ended).await);
}

pub(super) fn ending() -> Status {
    Status::unavailable("the service ends; connect again, and go on after the last record")
}
