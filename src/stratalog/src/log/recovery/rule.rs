//! The recovery rule: what it means that the frame that is due is not there. It does no I/O. Opening,
//! following, verifying and repairing a log all ask it.
//!
//! The first row that holds decides:
//!
//! | seen where SeqId `n` is due | decision |
//! |---|---|
//! | the next segment begins at `n` | the segment ends here |
//! | the next segment begins before `n` | gap: the segments contradict each other |
//! | a valid frame of `n`; in a rewritten segment, of `n` or later up to its end | take it |
//! | in a compacted segment, a valid frame of what the next segment holds | the segment ends here |
//! | no frame was begun, and this is a poll beside a writer | the end |
//! | a checkpoint, a segment header or an earlier frame says that `n` was durable | corrupt |
//! | a valid frame after this place, or a later segment's header, says that `n` was durable | corrupt |
//! | a later segment of which nothing can be read | corrupt |
//! | bytes that this use of the file wrote | torn |
//! | otherwise | the end |
//!
//! "Any valid frame after a hole means corruption" would be the wrong rule. The pages of one unsynced group
//! reach the disk in any order, so a crash may leave a later frame and not an earlier one.

/// Why a log is scanned, and so what its end may look like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanMode {
    /// The log is ours: torn bytes are cut.
    Recover,
    /// A writer may be at work: nothing is cut, and a place is looked at twice before it is called corrupt.
    Follow,
    /// As `Follow`, for frequent calls: zeros where a frame was due are the end.
    Poll,
}

/// What stands at the place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameProbe {
    /// A valid frame with this first SeqId, and the one after its last.
    Frame(u64, u64),
    /// No valid frame, but bytes that a frame of this use of the file may begin with.
    Partial,
    /// Zeros, or remains of an earlier use of the file.
    Empty,
}

/// The place where a frame is due, and what is known before anything after it is read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScanPoint {
    pub(crate) mode: ScanMode,
    pub(crate) expected_seq: u64,
    /// Where the next segment begins, if there is one.
    pub(crate) next_base: Option<u64>,
    /// Records were cut out of this segment on purpose, so SeqIds may be missing in it, up to this end.
    pub(crate) rewritten: Option<u64>,
    /// It was compacted, so its file may go on with what the next segments hold.
    pub(crate) compacted: bool,
    pub(crate) probe: FrameProbe,
    /// Every SeqId up to here is durable, as checkpoints, segment headers and earlier frames say.
    pub(crate) durable: u64,
    /// A checkpoint says that frames go on after this place.
    pub(crate) checkpoint_after: bool,
}

/// What was found after the place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Lookahead {
    pub(crate) witness: Option<Witness>,
    /// Bytes from the place on that this use of the file wrote.
    pub(crate) written_bytes: u64,
}

/// What says that a SeqId was durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Witness {
    Earlier,
    Checkpoint,
    Frame {
        position: u64,
    },
    LaterHeader {
        file: String,
    },
    LaterFrame {
        file: String,
        position: u64,
    },
    /// It may say so, and cannot be read.
    Unreadable {
        file: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    Accept,
    SegmentEnds,
    Gap,
    End,
    Torn {
        bytes: u64,
    },
    Corrupt(Witness),
    /// Nothing before the place decides: look at what stands after it, and ask again.
    LookAhead,
}

impl std::fmt::Display for Witness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Witness::Earlier => f.write_str("an earlier frame or a checkpoint"),
            Witness::Checkpoint => f.write_str("a checkpoint"),
            Witness::Frame { position } => write!(f, "the frame at {position}"),
            Witness::LaterHeader { file } => write!(f, "the header of {file}"),
            Witness::LaterFrame { file, position } => write!(f, "the frame at {position} of {file}"),
            Witness::Unreadable { file } => write!(f, "{file}, which cannot be read, perhaps"),
        }
    }
}

/// Where the next segment takes over, whatever stands at this place.
pub(crate) fn segment_end(due: u64, next_base: Option<u64>) -> Option<Decision> {
    match next_base {
        Some(next) if next == due => Some(Decision::SegmentEnds),
        Some(next) if next < due => Some(Decision::Gap),
        _ => None,
    }
}

/// Whether records of a stream may be missing between `due`, its next log_offset, and a frame that begins with
/// `found` and `first_seq`: each record has a SeqId of its own, so no log_offset is above its SeqId.
pub(crate) fn may_be_missing(due: u64, found: u64, first_seq: u64) -> bool {
    found > due && found <= first_seq
}

impl ScanPoint {
    /// Whether a valid frame with these SeqIds is the one due. None reaches into the next segment, and in a
    /// rewritten one none beyond the end that its header says.
    pub(crate) fn is_expected(&self, first_seq: u64, next_seq: u64) -> bool {
        let skips = |end: u64| first_seq > self.expected_seq && next_seq <= end;
        let within = self.next_base.is_none_or(|next| next_seq <= next);
        within && (first_seq == self.expected_seq || self.rewritten.is_some_and(skips))
    }

    /// Whether a valid frame is one of what the next segment holds. Then nothing is left of what stood before that.
    pub(crate) fn belongs_to_next_segment(&self, first_seq: u64) -> bool {
        self.compacted && self.next_base.is_some_and(|next| first_seq >= next)
    }

    /// The rule. `beyond` is `None` as long as nothing after the place was read.
    pub(crate) fn decide(&self, beyond: Option<&Lookahead>) -> Decision {
        if let Some(decision) = segment_end(self.expected_seq, self.next_base) {
            return decision;
        }
        match self.probe {
            FrameProbe::Frame(first, next) if self.is_expected(first, next) => return Decision::Accept,
            FrameProbe::Frame(first, _) if self.belongs_to_next_segment(first) => {
                return Decision::SegmentEnds;
            }
            FrameProbe::Empty if self.mode == ScanMode::Poll => return Decision::End,
            _ => {}
        }
        if self.durable >= self.expected_seq {
            return Decision::Corrupt(Witness::Earlier);
        }
        if self.checkpoint_after {
            return Decision::Corrupt(Witness::Checkpoint);
        }
        match beyond {
            None => Decision::LookAhead,
            Some(Lookahead { witness: Some(witness), .. }) => Decision::Corrupt(witness.clone()),
            Some(Lookahead { written_bytes: 0, .. }) => Decision::End,
            Some(Lookahead { written_bytes: written, .. }) => Decision::Torn { bytes: *written },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUE: u64 = 10;

    const DUE_AFTER: u64 = DUE + 1;

    const MODES: [ScanMode; 3] = [ScanMode::Recover, ScanMode::Follow, ScanMode::Poll];

    const NEXT: [Option<u64>; 4] = [None, Some(DUE - 1), Some(DUE), Some(DUE + 1)];

    const FOUND: [FrameProbe; 7] = [
        FrameProbe::Empty,
        FrameProbe::Partial,
        FrameProbe::Frame(DUE - 1, DUE),
        FrameProbe::Frame(DUE, DUE + 1),
        FrameProbe::Frame(DUE, DUE + 2),
        FrameProbe::Frame(DUE + 1, DUE + 2),
        FrameProbe::Frame(DUE + 1, DUE + 3),
    ];

    /// Every combination of what can be seen. Returns how many those are.
    fn each(mut check: impl FnMut(&ScanPoint, Option<&Lookahead>, Decision)) -> usize {
        let total = 3 * 4 * 3 * 7 * 3 * 2 * 5;
        for case in 0..total {
            let mut rest = case;
            let mut pick = |choices: usize| {
                let picked = rest % choices;
                rest /= choices;
                picked
            };
            let mut place = ScanPoint {
                mode: MODES[pick(3)],
                expected_seq: DUE,
                next_base: NEXT[pick(4)],
                rewritten: None,
                compacted: false,
                probe: FOUND[pick(7)],
                durable: DUE - 1 + pick(3) as u64,
                checkpoint_after: pick(2) == 1,
            };
            let cut_out = pick(3);
            place.rewritten = (cut_out > 0).then_some(DUE + 2);
            place.compacted = cut_out == 2;
            let witness = |there: usize| (there == 1).then_some(Witness::Frame { position: 4096 });
            let beyond = pick(5).checked_sub(1);
            let beyond = beyond.map(|k| Lookahead { witness: witness(k % 2), written_bytes: [0, 7][k / 2] });
            check(&place, beyond.as_ref(), place.decide(beyond.as_ref()));
        }
        total
    }

    /// The table of the module, row by row.
    #[test]
    fn every_combination_is_decided_by_the_first_row_that_holds() {
        let cases = each(|place, beyond, decision| {
            let in_order = match place.probe {
                FrameProbe::Frame(DUE, DUE_AFTER) => true,
                // It would reach into the segment that begins at `DUE + 1`.
                FrameProbe::Frame(DUE, _) => place.next_base.is_none(),
                FrameProbe::Frame(first, next) => {
                    place.rewritten == Some(next) && first > DUE && place.next_base.is_none()
                }
                _ => false,
            };
            let of_next = place.compacted
                && matches!(place.probe, FrameProbe::Frame(first, _) if first > DUE && place.next_base == Some(first));
            let polled = place.mode == ScanMode::Poll && place.probe == FrameProbe::Empty;
            let expected = if place.next_base == Some(DUE) {
                Decision::SegmentEnds
            } else if place.next_base == Some(DUE - 1) {
                Decision::Gap
            } else if in_order {
                Decision::Accept
            } else if of_next {
                Decision::SegmentEnds
            } else if polled {
                Decision::End
            } else if place.durable >= DUE {
                Decision::Corrupt(Witness::Earlier)
            } else if place.checkpoint_after {
                Decision::Corrupt(Witness::Checkpoint)
            } else {
                match beyond.map(|beyond| (&beyond.witness, beyond.written_bytes)) {
                    None => Decision::LookAhead,
                    Some((Some(witness), _)) => Decision::Corrupt(witness.clone()),
                    Some((None, 0)) => Decision::End,
                    Some((None, bytes)) => Decision::Torn { bytes },
                }
            };
            assert_eq!(decision, expected, "{place:?} {beyond:?}");
        });
        assert_eq!(cases, 7560);
    }

    /// What was durable is never cut, and what nothing witnesses never stops a log from opening.
    #[test]
    fn bytes_are_cut_only_where_nothing_says_that_they_were_durable() {
        each(|place, beyond, decision| {
            let witnessed = place.durable >= DUE
                || place.checkpoint_after
                || beyond.is_some_and(|beyond| beyond.witness.is_some());
            match decision {
                Decision::Torn { bytes } => assert!(!witnessed && bytes > 0, "{place:?} {beyond:?}"),
                Decision::Corrupt(_) => assert!(witnessed, "{place:?} {beyond:?}"),
                _ => {}
            }
        });
    }

    #[test]
    fn an_answer_is_always_reached_once_both_sides_were_read() {
        each(|place, beyond, decision| {
            if beyond.is_some() {
                assert_ne!(decision, Decision::LookAhead, "{place:?}");
            }
        });
    }
}
