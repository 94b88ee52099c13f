//! The report as text.

use std::fmt;

use super::report::Report;
use super::tables;

/// The columns of the rates for which a terminal has room.
const RATE_COLUMNS: usize = 6;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<13}{}", "measured in", self.machine.place())?;
        writeln!(f, "{:<13}{}", "on", self.machine.hardware())?;
        writeln!(f, "{:<13}{}\n", "", self.scope())?;
        let mut rates = tables::rates(self);
        rates.head.truncate(RATE_COLUMNS);
        rates.rows.iter_mut().for_each(|row| row.truncate(RATE_COLUMNS));
        writeln!(f, "{rates}\n{}\n{}\n", tables::latencies(self), self.conclusion.words)?;
        for figure in &self.figures {
            if let (Some(limit), Some(why)) = (figure.limit, &figure.why) {
                writeln!(f, "{}: {}: {why}", figure.title, limit.words())?;
            }
        }
        if !self.notes.is_empty() {
            writeln!(f)?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))
    }
}
