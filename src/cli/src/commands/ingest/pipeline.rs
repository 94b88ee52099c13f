//! Producers: they parse and encode in parallel, submit in the order of the input, and wait for
//! the acknowledgement of their own batches.
//!
//! At any moment the log holds a prefix of the input. Chunks are submitted in the order of their
//! tickets. Each batch names the one before it, so nothing is written after a batch that failed.

use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};
use stratalog::{AppendOptions, Appended, Log, PendingAppend, ProducerId, SeqId};

use super::chunks::{Chunk, Chunks};
use super::encoder::{Encoder, StreamBatch};
use super::input::ReadControl;
use super::place::Place;
use super::recorder::Recorder;
use super::resume::Beginning;
use crate::error::{CliError, Exit};
use crate::formatting;
use crate::latency_histogram::LatencyHistogram;
use crate::progress::Progress;

/// What the producers share.
pub(super) struct Pipeline<'a> {
    log: &'a Log,
    progress: &'a Progress,
    control: &'a ReadControl,
    producer: ProducerId,
    recorder: &'a Mutex<Recorder>,
    order: Mutex<SubmitOrder>,
    order_changed: Condvar,
    acknowledged: Mutex<Acknowledged>,
}

/// The chunk that may submit next.
struct SubmitOrder {
    next_ticket: u64,
    submitted: Submitted,
    /// The first chunk, in the order of the input, that could not be written, and the error.
    failure: Option<(u64, CliError)>,
}

/// How much of the input was submitted.
#[derive(Debug, Clone)]
struct Submitted {
    place: Place,
    /// The sequence number of the newest batch.
    last_sequence: Option<u64>,
}

/// The batches that were acknowledged.
#[derive(Debug, Default)]
pub(super) struct Acknowledged {
    pub(super) latencies: LatencyHistogram,
    pub(super) batches: u64,
    pub(super) records: u64,
    pub(super) first_seq_id: Option<SeqId>,
    pub(super) last_seq_id: Option<SeqId>,
    /// The file of `--acks`: the last SeqId of each acknowledged batch.
    acks: Option<File>,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(
        log: &'a Log,
        beginning: &Beginning,
        recorder: &'a Mutex<Recorder>,
        (progress, control): (&'a Progress, &'a ReadControl),
        acks: Option<File>,
    ) -> Self {
        let Beginning { run, place, last_sequence } = beginning;
        let submitted = Submitted { place: place.clone(), last_sequence: *last_sequence };
        let order = SubmitOrder { next_ticket: 0, submitted, failure: None };
        let acknowledged = Acknowledged { acks, ..Acknowledged::default() };
        Pipeline {
            log,
            progress,
            control,
            producer: run.producer(),
            recorder,
            order: Mutex::new(order),
            order_changed: Condvar::new(),
            acknowledged: Mutex::new(acknowledged),
        }
    }

    /// Writes all chunks. Returns what was acknowledged, and the error if the end was not reached.
    pub(super) fn run(
        self,
        chunks: &mut Chunks,
        encoder: &Encoder,
        producers: usize,
    ) -> (Acknowledged, Result<(), CliError>) {
        let (send, receive) = sync_channel::<(u64, Chunk)>(producers);
        let receive = Arc::new(Mutex::new(receive));
        thread::scope(|scope| {
            for _ in 0..producers {
                let (receive, encoder) = (Arc::clone(&receive), encoder.clone());
                let spawned = thread::Builder::new().spawn_scoped(scope, || self.produce(receive, encoder));
                if let Err(error) = spawned {
                    let failed = CliError::new(Exit::Failed, format!("start a producer: {error}"));
                    self.fail(0, failed.help("use fewer --producers"));
                    break;
                }
            }
            // Only the producers receive: once they have stopped, sending fails.
            drop(receive);
            let mut ticket = 0;
            loop {
                match chunks.next_chunk() {
                    Ok(Some(chunk)) => {
                        if send.send((ticket, chunk)).is_err() {
                            break;
                        }
                        ticket += 1;
                    }
                    Ok(None) => break,
                    Err(error) => {
                        self.fail(ticket, error);
                        break;
                    }
                }
                self.progress.set_position(self.control.read_bytes());
            }
            drop(send);
        });
        let failure = self.order.into_inner().failure;
        (self.acknowledged.into_inner(), failure.map_or(Ok(()), |(_, error)| Err(error)))
    }

    fn produce(&self, receive: Arc<Mutex<Receiver<(u64, Chunk)>>>, mut encoder: Encoder) {
        loop {
            let received = receive.lock().recv();
            let Ok((ticket, chunk)) = received else { return };
            let guard = PanicGuard { pipeline: self, ticket };
            let written = encoder.chunk(&chunk).and_then(|batches| {
                drop(chunk);
                self.write(ticket, &batches)
            });
            std::mem::forget(guard);
            match written {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => return self.fail(ticket, error),
            }
        }
    }

    /// Submits a chunk in its order and waits until it is committed. False if a chunk before it
    /// failed.
    fn write(&self, ticket: u64, batches: &[StreamBatch]) -> Result<bool, CliError> {
        let Some(Submitted { mut place, mut last_sequence }) = self.wait_for_turn(ticket) else {
            return Ok(false);
        };
        let known = (ticket == 0).then(|| self.log.stream_names().len());
        for batch in batches {
            self.log.name_stream(&batch.collection).map_err(|error| batch.not_written(error))?;
        }
        if let (Some(known), Some(first)) = (known, batches.first()) {
            if self.log.stream_names().len() > known {
                // So that a reader knows the names with the first records.
                self.log.checkpoint()?;
            }
            self.recorder.lock().begin(self.log.committed(), first.first_checksum)?;
        }
        let mut pending: Vec<(PendingAppend, Instant)> = Vec::with_capacity(batches.len());
        for batch in batches {
            let started = Instant::now();
            place.pass_batch(batch.batch.len() as u64, &batch.checksum)?;
            let options = AppendOptions::new().producer(self.producer, place.sequence());
            let options = options.last_sequence(last_sequence);
            let submitted = self.log.submit_with(batch.stream, &batch.batch, &options);
            pending.push((submitted.map_err(|error| batch.not_written(error))?, started));
            last_sequence = Some(place.sequence());
        }
        self.pass_turn(ticket, Submitted { place, last_sequence });
        for (batch, (pending, started)) in batches.iter().zip(pending) {
            let appended = pending.wait().map_err(|error| batch.not_written(error))?;
            self.record_ack(appended, started)?;
        }
        self.recorder.lock().acknowledged(self.log)?;
        Ok(true)
    }

    fn record_ack(&self, appended: Appended, started: Instant) -> Result<(), CliError> {
        let mut acknowledged = self.acknowledged.lock();
        acknowledged.latencies.add(started.elapsed());
        acknowledged.batches += 1;
        acknowledged.records += u64::from(appended.count);
        // Producers do not come in the order of their batches.
        let first = acknowledged.first_seq_id.unwrap_or(appended.first_seq_id);
        acknowledged.first_seq_id = Some(first.min(appended.first_seq_id));
        acknowledged.last_seq_id = acknowledged.last_seq_id.max(appended.last_seq_id());
        let records = acknowledged.records;
        if let (Some(acks), Some(last)) = (&mut acknowledged.acks, appended.last_seq_id()) {
            // One write for the line: a partial line may claim too little, but never too much.
            acks.write_all(format!("{last}\n").as_bytes()).map_err(|error| {
                CliError::new(Exit::Failed, format!("write to the file of --acks: {error}"))
            })?;
        }
        drop(acknowledged);
        self.progress.set_message(formatting::counted(records, "record"));
        Ok(())
    }

    /// Waits until the chunk may submit. Returns what was submitted before; `None` if a chunk before it failed.
    fn wait_for_turn(&self, ticket: u64) -> Option<Submitted> {
        let mut order = self.order.lock();
        loop {
            if order.failure.as_ref().is_some_and(|(failed, _)| *failed <= ticket) {
                return None;
            }
            if order.next_ticket == ticket {
                return Some(order.submitted.clone());
            }
            self.order_changed.wait(&mut order);
        }
    }

    fn pass_turn(&self, ticket: u64, submitted: Submitted) {
        let mut order = self.order.lock();
        (order.next_ticket, order.submitted) = (ticket + 1, submitted);
        drop(order);
        self.order_changed.notify_all();
    }

    /// Of several failures, the first in the order of the input is reported.
    fn fail(&self, ticket: u64, error: CliError) {
        let mut order = self.order.lock();
        if order.failure.as_ref().is_none_or(|(failed, _)| ticket < *failed) {
            order.failure = Some((ticket, error));
        }
        drop(order);
        self.order_changed.notify_all();
    }
}

impl StreamBatch {
    fn not_written(&self, error: stratalog::Error) -> CliError {
        CliError::from(error).about(format!("{} to {}", self.first, self.last.line))
    }
}

/// If a producer panics, the others must not wait for it.
struct PanicGuard<'a, 'b> {
    pipeline: &'a Pipeline<'b>,
    ticket: u64,
}

impl Drop for PanicGuard<'_, '_> {
    fn drop(&mut self) {
        self.pipeline.fail(self.ticket, CliError::new(Exit::Failed, "a producer stopped unexpectedly"));
    }
}
