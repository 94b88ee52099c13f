//! What is known of the streams.

use crate::error::{Error, Result};
use crate::format::checkpoint::StreamState;
use crate::format::control::Point;
use crate::ids::{LogOffset, SeqId, StreamId};
use crate::log::Log;
use crate::log::metadata::cursors;
use crate::log::metadata::streams::{self, States};
use crate::log::recovery::listing::DirectoryListing;
use crate::log::recovery::scan::{Scan, ScanMode};
use crate::log::state::LogState;

/// Figures of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamStats {
    /// The stream.
    pub stream: StreamId,
    /// log_offset of its newest record: the number of records it ever got.
    pub last_log_offset: LogOffset,
    /// SeqId of its first record, purged or not.
    pub first_seq_id: SeqId,
    /// SeqId of its newest record.
    pub last_seq_id: SeqId,
}

impl StreamStats {
    pub(crate) fn of(id: [u8; 16], state: StreamState) -> StreamStats {
        StreamStats {
            stream: StreamId::from_bytes(id),
            last_log_offset: LogOffset(state.next_log_offset).previous(),
            first_seq_id: SeqId(state.first_seq),
            last_seq_id: SeqId(state.last_seq),
        }
    }
}

impl Log {
    /// Figures of one stream; `None` if it never got a record.
    ///
    /// They count what is committed. In a log that is open for writing, they come from memory. In a log opened for
    /// reading only, the call reads what the stream got since the newest checkpoint.
    ///
    /// # Errors
    /// In a log opened for reading only, as reading.
    pub fn stream(&self, stream: StreamId) -> Result<Option<StreamStats>> {
        if !self.is_read_only() {
            return Ok(self.known_stream(stream));
        }
        let metadata = &self.state().core.metadata;
        let (known, next_seq) = metadata.hint(stream);
        let mut state = known.filter(|state| state.next_log_offset > 1);
        for record in self.stream_reader_by_seq_id(stream, SeqId(next_seq)..)? {
            let record = match record {
                Err(Error::Purged { .. }) => continue,
                other => other?,
            };
            take(&mut state, record.log_offset, record.seq_id);
        }
        pass_purged(&mut state, metadata.purged(stream));
        if let Some((first, last)) = metadata.inherited(stream) {
            let first = match metadata.hint(first).0 {
                Some(known) => known.first_seq,
                // What came since the checkpoint is read, as above.
                None => self.stream_reader(stream, ..)?.next_numbers()?.map_or(last.seq, |(seq, _)| seq),
            };
            inherit(&mut state, first, last);
        }
        Ok(state.map(|state| StreamStats::of(*stream.as_bytes(), state)))
    }

    /// Figures of every stream, sorted by id, as [`stream`](Log::stream). Takes memory for each stream; in a
    /// log opened for reading only, reads everything that was committed since the newest checkpoint.
    ///
    /// # Errors
    /// In a log opened for reading only, as reading.
    pub fn streams(&self) -> Result<Vec<StreamStats>> {
        if !self.is_read_only() {
            return Ok(self.known_streams());
        }
        let metadata = &self.state().core.metadata;
        let (table, next_seq) = metadata.hints();
        let mut newer = States::default();
        for record in self.reader(SeqId(next_seq)..)? {
            let record = record?;
            let id = *record.stream.as_bytes();
            let mut state = newer.get(&id).copied().or_else(|| table.find(&id));
            state = state.filter(|state| state.next_log_offset > 1);
            take(&mut state, record.log_offset, record.seq_id);
            newer.extend(state.map(|state| (id, state)));
        }
        for (id, purged) in metadata.read().all_purged() {
            let mut state = newer.get(&id).copied().or_else(|| table.find(&id));
            pass_purged(&mut state, purged);
            newer.extend(state.map(|state| (id, state)));
        }
        let forks: Vec<_> = metadata.read().forks().ends().collect();
        for (id, last) in forks {
            let known = |id: &[u8; 16]| newer.get(id).copied().or_else(|| table.find(id));
            let first =
                metadata.inherited(StreamId::from_bytes(id)).and_then(|(first, _)| known(first.as_bytes()));
            let mut state = known(&id);
            inherit(&mut state, first.map_or(last.seq, |known| known.first_seq), last);
            newer.extend(state.map(|state| (id, state)));
        }
        let all = streams::merge(&newer, &table);
        Ok(all.into_iter().map(|(id, state)| StreamStats::of(id, state)).collect())
    }

    /// In a log opened for reading only, the number of records after the committed ones that are whole in
    /// the files, but that nothing witnesses to be durable yet. A writer at work does so a moment later. After
    /// a crash of the writer, they come back when the log is opened for writing. 0 in any other log.
    ///
    /// # Errors
    /// As [`refresh`](Log::refresh).
    pub fn unwitnessed(&self) -> Result<u64> {
        let log = self.state();
        log.core.check_open()?;
        let Some(place) = &log.follower else { return Ok(0) };
        let start = *place.lock();
        let listing = DirectoryListing::of(log.core.storage())?;
        let scanned =
            Scan::new(&log.core.context, &listing.segments, None, ScanMode::Poll, start).run(start)?;
        let visible = scanned.end.durable.max(scanned.end.committed);
        Ok((scanned.end.next_seq - 1).saturating_sub(visible))
    }

    /// The log_offset of the last record up to a SeqId; 0 if there is none.
    pub(crate) fn log_offset_at(&self, stream: StreamId, seq_id: SeqId) -> Result<LogOffset> {
        let committed = self.committed();
        if seq_id > committed {
            return Err(Error::NotCommitted { what: "log_offset", seq_id, committed });
        }
        if !self.is_read_only() {
            return cursors::log_offset_at(self.state(), stream, seq_id).map(LogOffset);
        }
        let next = self.stream_reader_by_seq_id(stream, seq_id.next()..)?.next_numbers()?;
        match next {
            Some((_, log_offset)) => Ok(LogOffset(log_offset).previous()),
            None => Ok(self.stream(stream)?.map_or(LogOffset(0), |known| known.last_log_offset)),
        }
    }

    /// Figures of one stream, from memory. In a log opened for reading only, as old as its newest checkpoint.
    pub(crate) fn known_stream(&self, stream: StreamId) -> Option<StreamStats> {
        let state = self.state().stream(stream)?;
        (state.next_log_offset > 1).then(|| StreamStats::of(*stream.as_bytes(), state))
    }

    /// As [`known_stream`](Log::known_stream), for every stream.
    pub(crate) fn known_streams(&self) -> Vec<StreamStats> {
        let log = self.state();
        let mut all = log.appender.lock().numbers.committed_streams(log.core.newest());
        let forks: Vec<_> = log.core.metadata.read().forks().ends().map(|(id, _)| id).collect();
        for id in forks {
            let held = all.binary_search_by_key(&id, |(id, _)| *id).ok().and_then(|k| all.get_mut(k));
            if let Some(((_, held), state)) = held.zip(log.stream(StreamId::from_bytes(id))) {
                *held = state;
            }
        }
        all.into_iter().map(|(id, state)| StreamStats::of(id, state)).collect()
    }

    /// The SeqId of a committed record; of the purge point, if it was purged. `None` if it is not committed.
    pub(crate) fn seq_id_at(&self, stream: StreamId, log_offset: LogOffset) -> Option<SeqId> {
        let purged = self.state().core.metadata.purged(stream);
        if log_offset.0 <= purged.log_offset {
            return Some(SeqId(purged.seq));
        }
        let numbers =
            self.stream_reader(stream, log_offset..=log_offset).and_then(|mut one| one.next_numbers());
        match numbers {
            Ok(numbers) => numbers.map(|(seq, _)| SeqId(seq)),
            // Damaged or gone is committed as well, and its SeqId is no later than this.
            Err(_) => Some(self.committed()),
        }
    }
}

impl LogState {
    /// What is committed of a stream, in its own frames and in those of others.
    pub(crate) fn stream(&self, stream: StreamId) -> Option<StreamState> {
        let own = |stream: StreamId| {
            let state = self.appender.lock();
            state.numbers.committed_stream(stream.as_bytes(), self.core.newest())
        };
        let mut state = own(stream);
        if let Some((first, last)) = self.core.metadata.inherited(stream) {
            inherit(&mut state, own(first).map_or(last.seq, |state| state.first_seq), last);
        }
        state
    }
}

/// A fork has records of others up to `last`. The numbers of its own frames go on after that.
fn inherit(state: &mut Option<StreamState>, first_seq: u64, last: Point) {
    let next_log_offset = last.log_offset + 1;
    *state = match *state {
        Some(own) if own.next_log_offset > next_log_offset => Some(StreamState { first_seq, ..own }),
        _ => Some(StreamState { next_log_offset, first_seq, last_seq: last.seq }),
    };
}

/// A record of a stream was read.
fn take(state: &mut Option<StreamState>, log_offset: LogOffset, seq_id: SeqId) {
    let first_seq = state.map_or(seq_id.0, |state| state.first_seq);
    *state = Some(StreamState { next_log_offset: log_offset.next().0, first_seq, last_seq: seq_id.0 });
}

/// What was purged since the checkpoint was not read.
fn pass_purged(state: &mut Option<StreamState>, purged: Point) {
    if purged.log_offset > 0 && state.is_none_or(|state| state.next_log_offset <= purged.log_offset) {
        take(state, LogOffset(purged.log_offset), SeqId(purged.seq));
    }
}
