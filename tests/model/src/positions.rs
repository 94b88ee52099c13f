//! Checks the positions that an application saved before the log went back in time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stratalog::storage::SimulatedStorage;
use stratalog::{Error, Log, Maintenance, Options, SeqId};

use crate::state::{State, stream_id};
use crate::violation::{CheckResult, Violation};

/// The time that it takes to go back to a copy. A copy must skip at least that many SeqIds. Beyond them, a
/// writer without a usable clock could choose one of the original's by chance.
const RESTORE_MICROS: u64 = 1 << 23;

#[derive(Default)]
pub(crate) struct Positions {
    /// The SeqIds of acknowledged records that the log still has in its history.
    surviving: BTreeSet<u64>,
    /// The SeqIds that were lost, each with the last one that survived.
    lost: BTreeMap<u64, u64>,
    /// The most recent snapshot or copy of the files.
    pub(crate) backup: Option<SimulatedStorage>,
}

impl Positions {
    /// Saves the position of each stream's last record.
    pub(crate) fn save(&mut self, state: &State) {
        self.surviving
            .extend(state.streams.iter().filter_map(|stream| stream.get(stream.last_offset())?.seq));
    }

    /// Notes which positions `log` has lost in its recovery.
    pub(crate) fn recover(&mut self, log: &Log) {
        let previous = log.recovery().last_seq_id.0;
        self.lost.extend(self.surviving.split_off(&(previous + 1)).into_iter().map(|seq| (seq, previous)));
    }

    /// Checks that reads accept the surviving positions and reject the lost ones.
    pub(crate) fn check(&self, log: &Log) -> CheckResult {
        let surviving = self.surviving.iter().map(|seq| (*seq, None));
        for (seq, expected) in
            surviving.chain(self.lost.iter().map(|(seq, previous)| (*seq, Some(*previous))))
        {
            match log.stream(stream_id(0)).read(SeqId(seq + 1)..) {
                Ok(_) if expected.is_none() => {}
                Err(Error::Diverged { previous, .. }) if expected == Some(previous.0) => {}
                other => {
                    let expected = format!("SeqId {seq} to be rejected in favor of {expected:?}");
                    return Err(Violation::new("P4", expected, format!("{other:?}")));
                }
            }
        }
        Ok(())
    }

    /// Appends to the backup, if there is one, and checks the positions against it.
    pub(crate) fn check_backup(&mut self, now_micros: i64) -> CheckResult {
        let Some(backup) = self.backup.take() else { return Ok(()) };
        backup.set_clock(now_micros + RESTORE_MICROS as i64);
        backup.set_capacity(None);
        let unusable = |error: Error| Violation::new("P8", "a usable backup", error.to_string());
        let options = Options::new().segment_bytes(64 << 10).maintenance(Maintenance::Caller);
        let log = options.open_storage(Arc::new(backup)).map_err(unusable)?;
        let end = log.committed().0 + RESTORE_MICROS;
        let mut positions =
            Positions { surviving: self.surviving.range(..end).copied().collect(), ..Positions::default() };
        positions.recover(&log);
        log.stream(stream_id(0)).append([""; 80]).map_err(unusable)?;
        if let Some(lost) = positions.lost.keys().next().copied().map(SeqId) {
            let stream = log.stream(stream_id(0));
            for result in [stream.purge(lost).map(drop), stream.cursor("restored").advance(lost).map(drop)] {
                if !matches!(result, Err(Error::Diverged { .. })) {
                    return Err(Violation::new(
                        "P18",
                        format!("SeqId {lost} to be rejected"),
                        format!("{result:?}"),
                    ));
                }
            }
        }
        positions.check(&log)
    }
}
