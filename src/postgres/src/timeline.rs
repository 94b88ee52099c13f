//! The timelines of PostgreSQL's WAL, which tell a primary from one that has been deposed.

use std::collections::HashMap;

/// A branch of a cluster's history. Each promotion starts one with a higher number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Timeline {
    /// Derived from the system identifier and major version. An upgrade or a logical copy moves a log to a new
    /// cluster, which counts from 1.
    pub(crate) cluster: i64,
    pub(crate) number: u32,
}

/// The timelines on which a log has been seen.
#[derive(Default)]
pub(crate) struct Timelines {
    pub(crate) current: Timeline,
    highest: HashMap<i64, u32>,
}

impl Timelines {
    /// Makes `timeline` the current one. Returns `false` instead if its cluster has a later one.
    pub(crate) fn follow(&mut self, timeline: Timeline) -> bool {
        let highest = self.highest.entry(timeline.cluster).or_default();
        if timeline.number < *highest {
            return false;
        }
        (*highest, self.current) = (timeline.number, timeline);
        true
    }

    /// Deposes every server of a cluster, which lacks the writes that its successor has acknowledged.
    pub(crate) fn leave(&mut self, cluster: i64) {
        self.highest.insert(cluster, u32::MAX);
    }
}
