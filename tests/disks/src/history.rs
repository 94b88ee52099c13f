//! The operations that a workload requested and the log acknowledged, stored as JSON lines.
//!
//! A workload logs one message before each call and another after it returns. At any point, the log must
//! contain everything acknowledged so far and nothing that was never requested.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{IoSlice, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::payload::BatchId;

/// One line of a workload's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The log was opened.
    Open,
    /// The log was closed cleanly.
    Closed,
    /// An append was requested.
    Append { batch: BatchId, count: u32, stream: u128 },
    /// An append was acknowledged.
    Appended { batch: BatchId, first_seq: u64, first_offset: u64 },
    /// A call returned an error.
    Error { poisoned: bool, reason: String },
    /// A cursor update was requested.
    Advance { stream: u128, seq: u64 },
    /// A cursor update was acknowledged.
    Advanced { stream: u128, seq: u64 },
    /// A purge was requested.
    Purge { stream: u128, seq: u64 },
    /// A purge was acknowledged.
    Purged { stream: u128, seq: u64 },
    /// A reader received this record.
    Read { seq: u64 },
}

impl Message {
    pub(crate) fn to_line(&self) -> Result<String> {
        Ok(serde_json::to_string(self)? + "\n")
    }
}

impl From<&stratalog::Error> for Message {
    fn from(error: &stratalog::Error) -> Self {
        Self::Error { poisoned: matches!(error, stratalog::Error::Poisoned(_)), reason: error.to_string() }
    }
}

/// Appends messages to a history file.
#[derive(Debug)]
pub(crate) struct HistoryWriter {
    file: File,
}

impl HistoryWriter {
    pub(crate) fn open(path: &Path) -> Result<HistoryWriter> {
        let file = File::options().append(true).create(true).open(path);
        Ok(HistoryWriter { file: file.with_context(|| format!("failed to open {}", path.display()))? })
    }

    /// Writes a message with a single `writev`. The log never makes that system call, so faults injected
    /// with `strace` do not affect the history.
    pub(crate) fn write(&self, message: &Message) -> Result<()> {
        let line = message.to_line()?;
        let written = (&self.file)
            .write_vectored(&[IoSlice::new(line.as_bytes())])
            .context("failed to write the history")?;
        ensure!(written == line.len(), "short write to the history: {written} of {} bytes", line.len());
        Ok(())
    }
}

/// Reads a history file, ignoring an incomplete last line.
pub(crate) fn read(path: &Path) -> Result<Vec<Message>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines
        .map(|line| serde_json::from_str(line).with_context(|| format!("invalid history line {line:?}")))
        .collect()
}

/// Like [`read`], but treats a missing file as an empty history.
pub(crate) fn read_or_empty(path: &Path) -> Result<Vec<Message>> {
    if path.exists() { read(path) } else { Ok(Vec::new()) }
}

/// The inclusive range of valid positions for a cursor or purge point after a crash.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Bounds {
    pub(crate) acknowledged: u64,
    pub(crate) requested: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct AckedBatch {
    pub(crate) batch: BatchId,
    pub(crate) first_offset: u64,
}

/// The constraints that a history places on the recovered log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Expected {
    pub(crate) opened: bool,
    /// The record count and stream of each submitted batch.
    pub(crate) submitted: HashMap<BatchId, (u32, u128)>,
    /// The acknowledged batches, keyed by first SeqId.
    pub(crate) acknowledged: BTreeMap<u64, AckedBatch>,
    pub(crate) cursors: HashMap<u128, Bounds>,
    pub(crate) purges: HashMap<u128, Bounds>,
    /// The highest SeqId that a reader received.
    pub(crate) last_read: u64,
}

impl Expected {
    pub(crate) fn new(messages: &[Message]) -> Expected {
        let mut expected = Expected::default();
        messages.iter().for_each(|message| expected.apply(message));
        expected
    }

    pub(crate) fn apply(&mut self, message: &Message) {
        match message {
            Message::Open => self.opened = true,
            Message::Closed | Message::Error { .. } => {}
            Message::Append { batch, count, stream } => {
                self.submitted.insert(*batch, (*count, *stream));
            }
            Message::Appended { batch, first_seq, first_offset } => {
                let acknowledged = AckedBatch { batch: *batch, first_offset: *first_offset };
                self.acknowledged.insert(*first_seq, acknowledged);
            }
            Message::Advance { stream, seq } => request(&mut self.cursors, *stream, *seq),
            Message::Advanced { stream, seq } => acknowledge(&mut self.cursors, *stream, *seq),
            Message::Purge { stream, seq } => request(&mut self.purges, *stream, *seq),
            Message::Purged { stream, seq } => acknowledge(&mut self.purges, *stream, *seq),
            Message::Read { seq } => self.last_read = self.last_read.max(*seq),
        }
    }
}

fn request(streams: &mut HashMap<u128, Bounds>, stream: u128, seq: u64) {
    let bounds = streams.entry(stream).or_default();
    bounds.requested = bounds.requested.max(seq);
}

fn acknowledge(streams: &mut HashMap<u128, Bounds>, stream: u128, seq: u64) {
    let bounds = streams.entry(stream).or_default();
    bounds.acknowledged = bounds.acknowledged.max(seq);
}
