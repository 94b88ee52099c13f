//! The steps taken since the last recovery, and the states they permit after a crash.
//!
//! A recovered log must match a prefix of the steps. The prefix includes every step if only the process
//! died, and at least the durable steps after a power cut. Failed steps may also take effect, atomically
//! and in order, provided that no step that superseded them survives.

use crate::payload::RecordId;
use crate::state::{State, Step};
use crate::violation::Violation;

#[derive(Debug, Default)]
pub(crate) struct History {
    base: State,
    steps: Vec<Step>,
    /// `base` with all steps applied, which is the state that readers see.
    pub(crate) live: State,
    /// The number of steps known to be durable. Never exceeds `steps.len()`.
    durable: usize,
    /// Sequences of failed steps, each with the number of steps committed before it.
    branches: Vec<(usize, Vec<Step>)>,
    power_lost: bool,
}

impl History {
    /// Starts a new history from a fully durable state.
    pub(crate) fn restart(&mut self, state: State) {
        *self = History { base: state.clone(), live: state, ..History::default() };
    }

    pub(crate) fn commit(&mut self, step: Step) {
        self.live.apply(&step);
        self.steps.push(step);
    }

    pub(crate) fn fail(&mut self, steps: Vec<Step>) {
        if !steps.is_empty() {
            self.branches.push((self.steps.len(), steps));
        }
    }

    /// Returns whether a batch with the record has failed since the last committed step.
    pub(crate) fn has_just_failed(&self, record: RecordId) -> bool {
        let last = self.branches.iter().filter(|(position, _)| *position == self.steps.len());
        last.flat_map(|(_, steps)| steps).any(|step| {
            matches!(step, Step::Batch { records, .. } if records.iter().any(|entry| entry.id == record))
        })
    }

    pub(crate) fn mark_all_durable(&mut self) {
        self.durable = self.steps.len();
    }

    /// Marks the steps up to SeqId `seq` as durable.
    pub(crate) fn mark_durable(&mut self, seq: u64) {
        for (index, step) in self.steps.iter().enumerate().skip(self.durable) {
            // Only batches have known SeqIds. Other steps are durable once a later batch is.
            let Step::Batch { records, .. } = step else { continue };
            match records.last().and_then(|last| last.seq) {
                Some(last) if last <= seq => self.durable = index + 1,
                _ => break,
            }
        }
    }

    pub(crate) fn mark_power_lost(&mut self) {
        self.power_lost = true;
    }

    /// Returns whether a reader may currently observe `observed`.
    ///
    /// If `in_doubt` is set, the log was poisoned while the latest failed steps were in flight, so they may
    /// have been committed without being acknowledged.
    pub(crate) fn permits(&self, observed: &State, in_doubt: bool) -> bool {
        if self.live.difference(observed).is_none() {
            return true;
        }
        let last = self.branches.iter().filter(|(position, _)| in_doubt && *position == self.steps.len());
        let failed: Vec<&Step> = last.flat_map(|(_, steps)| steps).collect();
        (0..failed.len()).any(|from| {
            let mut state = self.live.clone();
            failed[from..].iter().any(|step| {
                state.apply(step);
                state.difference(observed).is_none()
            })
        })
    }

    /// Returns the permitted state that matches the recovered state `observed`.
    pub(crate) fn find(&self, observed: &State) -> Result<State, Violation> {
        let min_steps = if self.power_lost { self.durable } else { self.steps.len() };
        let mut state = self.base.clone();
        self.steps.iter().take(min_steps).for_each(|step| state.apply(step));
        let first = state.clone();
        for index in min_steps..=self.steps.len() {
            let failed = self.branches.iter().filter(|(position, _)| *position == index);
            if let Some(matching) = Self::try_match(&state, observed).or_else(|| {
                failed.into_iter().find_map(|(_, steps)| {
                    let mut state = state.clone();
                    steps.iter().find_map(|step| {
                        state.apply_as_observed(step, observed);
                        Self::try_match(&state, observed)
                    })
                })
            }) {
                return Ok(matching);
            }
            if let Some(step) = self.steps.get(index) {
                state.apply(step);
            }
        }
        let guarantee = Self::classify(&first, &state, observed);
        let expected = format!(
            "the state after {min_steps} to {} steps ({} more failed)\n  shortest: {}\n  longest: {}",
            self.steps.len(),
            self.branches.iter().map(|(_, steps)| steps.len()).sum::<usize>(),
            first.explain(observed),
            state.explain(observed),
        );
        Err(Violation::new(guarantee, expected, "no matching state"))
    }

    fn try_match(state: &State, observed: &State) -> Option<State> {
        if state.difference(observed).is_some() || observed.last_seq < state.last_seq {
            return None;
        }
        let mut matching = state.clone();
        matching.fill_seq_ids(observed);
        Some(matching)
    }

    /// Returns the guarantee that `observed` most likely violates.
    fn classify(first: &State, last: &State, observed: &State) -> &'static str {
        let lengths =
            |state: &State| state.streams.iter().map(|stream| stream.last_offset()).collect::<Vec<_>>();
        let min_lengths = lengths(first);
        let max_lengths = lengths(last);
        let observed_lengths = lengths(observed);
        if observed_lengths.iter().zip(&min_lengths).any(|(observed, first)| observed < first) {
            "P1"
        } else if observed_lengths.iter().zip(&max_lengths).any(|(observed, last)| observed > last) {
            "P2"
        } else if observed.last_seq < first.last_seq {
            "P4"
        } else if observed.cursors != first.cursors && observed.cursors != last.cursors {
            "P6"
        } else {
            "P3"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Entry;

    fn batch(stream: u64, first: u64, count: u64) -> Step {
        let entry = |n| Entry { id: RecordId { number: n, len: 8 }, seq: Some(n) };
        Step::Batch { stream, records: (first..first + count).map(entry).collect(), producer_sequence: None }
    }

    fn state(steps: &[Step]) -> State {
        let mut state = State::default();
        steps.iter().for_each(|step| state.apply(step));
        state
    }

    #[test]
    fn power_cut_loses_only_unsynced_suffix() {
        let steps = [batch(0, 1, 2), batch(1, 3, 1), Step::Purge { stream: 0, to: 1 }, batch(0, 4, 2)];
        let mut history = History::default();
        history.commit(steps[0].clone());
        history.mark_all_durable();
        steps[1..].iter().for_each(|step| history.commit(step.clone()));
        assert_eq!(history.find(&state(&steps[..2])).unwrap_err().guarantee, "P1");
        history.mark_power_lost();
        (1..=4).for_each(|n| assert!(history.find(&state(&steps[..n])).is_ok(), "{n}"));
        assert_eq!(history.find(&State::default()).unwrap_err().guarantee, "P1");
        let hole = [steps[0].clone(), steps[2].clone(), steps[3].clone()];
        assert!(history.find(&state(&hole)).is_err());
    }

    #[test]
    fn in_doubt_batch_may_be_visible_but_not_partially() {
        let committed = batch(0, 1, 1);
        let failed = batch(0, 2, 3);
        let mut history = History::default();
        history.commit(committed.clone());
        history.fail(vec![failed.clone()]);
        let visible = state(&[committed.clone(), failed]);
        assert!(history.permits(&visible, true) && !history.permits(&visible, false));
        assert!(history.permits(&state(std::slice::from_ref(&committed)), true));
        assert!(!history.permits(&state(&[committed, batch(0, 2, 2)]), true));
    }

    #[test]
    fn failed_batch_is_recovered_atomically_and_in_order() {
        let committed = batch(0, 1, 1);
        let failed = batch(0, 2, 3);
        let mut history = History::default();
        history.commit(committed.clone());
        history.fail(vec![failed.clone()]);
        assert!(history.find(&state(&[committed.clone(), failed])).is_ok());
        assert_eq!(history.find(&state(&[committed.clone(), batch(0, 2, 2)])).unwrap_err().guarantee, "P2");
        history.commit(batch(1, 2, 1));
        assert!(history.find(&state(&[committed.clone(), batch(0, 2, 3)])).is_err());
        assert!(history.find(&state(&[committed, batch(1, 2, 1)])).is_ok());
    }
}
