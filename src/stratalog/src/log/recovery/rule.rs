//! The rule that distinguishes a torn tail from corruption.
//!
//! An invalid frame is harmless if a crash interrupted its write, but means data loss if it had been synced.
//! A valid frame further on does not settle the question, because unsynced pages reach the disk in any order.
//! Instead, every frame, segment header and checkpoint records the highest SeqId that was durable when it was
//! written. One that covers the missing SeqId is called a *witness*, and proves corruption.
//!
//! When a scan expects SeqId `n`, the first matching row applies:
//!
//! | Observation | Decision |
//! |---|---|
//! | The next segment starts at `n` | `SegmentEnds` |
//! | The next segment starts before `n` | `Gap` |
//! | A valid frame starts at `n`, or later within the range of a rewritten segment | `Accept` |
//! | A valid frame in a compacted segment belongs to the next segment | `SegmentEnds` |
//! | A polling follower finds that nothing has been written | `End` |
//! | A checkpoint, the witness file, a segment header or an earlier frame is a witness for `n` | `Corrupt` |
//! | A later frame or segment header is a witness for `n` | `Corrupt` |
//! | A later segment is unreadable, so it could contain a witness | `Corrupt` |
//! | Data has been written at or after this position | `Torn` |
//! | Otherwise | `End` |
//!
//! The rule performs no I/O. It is shared by recovery, followers, verification and repair.

/// The purpose of a scan, which determines how it treats the end of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanMode {
    /// There is no concurrent writer, so a torn tail is reported for truncation.
    Recover,
    /// A writer may be active, so an invalid frame is read again before it is reported as corrupt.
    Follow,
    /// A cheaper form of `Follow` that stops at unwritten space without searching for a witness.
    Poll,
}

/// The contents of a file at the scan position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameProbe {
    /// A valid frame, with the start and exclusive end of its SeqIds.
    Frame(u64, u64),
    /// Data that could be the start of an incomplete frame.
    Partial,
    /// Zeros, or stale data in a recycled file.
    Empty,
}

/// The inputs to the rule that are available without reading past the scan position.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScanPoint {
    pub(crate) mode: ScanMode,
    pub(crate) expected_seq: u64,
    /// The base of the next segment, if any.
    pub(crate) next_base: Option<u64>,
    /// The end SeqId of the segment if repair or compaction rewrote it. Gaps are allowed up to that SeqId.
    pub(crate) rewritten_end: Option<u64>,
    /// Whether the segment was compacted, in which case its file may overlap the following segments.
    pub(crate) compacted: bool,
    pub(crate) probe: FrameProbe,
    /// The highest SeqId that checkpoints, the witness file, segment headers and earlier frames prove durable.
    pub(crate) durable: u64,
    /// Whether a checkpoint points past this position.
    pub(crate) checkpoint_after: bool,
}

/// The result of searching past the scan position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Lookahead {
    pub(crate) witness: Option<Witness>,
    /// The number of bytes written from the scan position on, excluding stale data in a recycled file.
    pub(crate) written_bytes: u64,
}

/// Evidence that a SeqId was durable.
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
    /// A segment that is unreadable in whole or in part, which is conservatively assumed to contain a witness.
    Unreadable {
        file: String,
    },
}

/// The result of applying the rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The frame is the next one in the log.
    Accept,
    /// The log continues in the next segment.
    SegmentEnds,
    /// The next segment does not start where this one ends.
    Gap,
    /// The log ends here.
    End,
    /// The log ends here and is followed by an incomplete write.
    Torn { bytes: u64 },
    /// A durable frame is missing or invalid.
    Corrupt(Witness),
    /// The caller must search past the position and apply the rule again with a [`Lookahead`].
    LookAhead,
}

impl std::fmt::Display for Witness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Witness::Earlier => f.write_str("an earlier frame, a checkpoint or the witness file"),
            Witness::Checkpoint => f.write_str("a checkpoint"),
            Witness::Frame { position } => write!(f, "the frame at {position}"),
            Witness::LaterHeader { file } => write!(f, "the header of {file}"),
            Witness::LaterFrame { file, position } => write!(f, "the frame at {position} of {file}"),
            Witness::Unreadable { file } => write!(f, "the presence of the unreadable segment {file}"),
        }
    }
}

/// Applies the first two rows of the rule, which do not depend on the file's contents.
pub(crate) fn segment_end(expected_seq: u64, next_base: Option<u64>) -> Option<Decision> {
    match next_base {
        Some(next) if next == expected_seq => Some(Decision::SegmentEnds),
        Some(next) if next < expected_seq => Some(Decision::Gap),
        _ => None,
    }
}

impl ScanPoint {
    /// Returns `true` if a frame with SeqIds `first_seq..next_seq` can come next in this segment.
    pub(crate) fn is_expected(&self, first_seq: u64, next_seq: u64) -> bool {
        let is_allowed_gap = |end: u64| first_seq > self.expected_seq && next_seq <= end;
        let fits_segment = self.next_base.is_none_or(|next| next_seq <= next);
        fits_segment && (first_seq == self.expected_seq || self.rewritten_end.is_some_and(is_allowed_gap))
    }

    /// Returns `true` if a frame of a compacted file is in the range of a later segment.
    pub(crate) fn belongs_to_next_segment(&self, first_seq: u64) -> bool {
        self.compacted && self.next_base.is_some_and(|next| first_seq >= next)
    }

    /// Applies the rule. Pass `None` first, and a lookahead if the result is [`Decision::LookAhead`].
    pub(crate) fn decide(&self, lookahead: Option<&Lookahead>) -> Decision {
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
        match lookahead {
            None => Decision::LookAhead,
            Some(Lookahead { witness: Some(witness), .. }) => Decision::Corrupt(witness.clone()),
            Some(Lookahead { written_bytes: 0, .. }) => Decision::End,
            Some(Lookahead { written_bytes, .. }) => Decision::Torn { bytes: *written_bytes },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPECTED: u64 = 10;
    const EXPECTED_END: u64 = EXPECTED + 1;
    const MODES: [ScanMode; 3] = [ScanMode::Recover, ScanMode::Follow, ScanMode::Poll];
    const NEXT_BASES: [Option<u64>; 4] = [None, Some(EXPECTED - 1), Some(EXPECTED), Some(EXPECTED + 1)];
    const PROBES: [FrameProbe; 7] = [
        FrameProbe::Empty,
        FrameProbe::Partial,
        FrameProbe::Frame(EXPECTED - 1, EXPECTED),
        FrameProbe::Frame(EXPECTED, EXPECTED + 1),
        FrameProbe::Frame(EXPECTED, EXPECTED + 2),
        FrameProbe::Frame(EXPECTED + 1, EXPECTED + 2),
        FrameProbe::Frame(EXPECTED + 1, EXPECTED + 3),
    ];

    /// Calls `check` for every combination of inputs and returns the number of combinations.
    fn for_each_case(mut check: impl FnMut(&ScanPoint, Option<&Lookahead>, Decision)) -> usize {
        let total = 3 * 4 * 3 * 7 * 3 * 2 * 5;
        for case in 0..total {
            let mut rest = case;
            let mut pick = |choices: usize| {
                let picked = rest % choices;
                rest /= choices;
                picked
            };
            let mut point = ScanPoint {
                mode: MODES[pick(3)],
                expected_seq: EXPECTED,
                next_base: NEXT_BASES[pick(4)],
                rewritten_end: None,
                compacted: false,
                probe: PROBES[pick(7)],
                durable: EXPECTED - 1 + pick(3) as u64,
                checkpoint_after: pick(2) == 1,
            };
            let rewrite_kind = pick(3);
            point.rewritten_end = (rewrite_kind > 0).then_some(EXPECTED + 2);
            point.compacted = rewrite_kind == 2;
            let witness = |present: usize| (present == 1).then_some(Witness::Frame { position: 4096 });
            let lookahead = pick(5).checked_sub(1);
            let lookahead =
                lookahead.map(|i| Lookahead { witness: witness(i % 2), written_bytes: [0, 7][i / 2] });
            check(&point, lookahead.as_ref(), point.decide(lookahead.as_ref()));
        }
        total
    }

    #[test]
    fn decisions_match_documented_table() {
        let cases = for_each_case(|point, lookahead, decision| {
            let in_order = match point.probe {
                FrameProbe::Frame(EXPECTED, EXPECTED_END) => true,
                // This frame would overlap a segment that starts at `EXPECTED + 1`.
                FrameProbe::Frame(EXPECTED, _) => point.next_base.is_none(),
                FrameProbe::Frame(first, next) => {
                    point.rewritten_end == Some(next) && first > EXPECTED && point.next_base.is_none()
                }
                _ => false,
            };
            let in_next_segment = point.compacted
                && matches!(point.probe, FrameProbe::Frame(first, _) if first > EXPECTED && point.next_base == Some(first));
            let is_empty_poll = point.mode == ScanMode::Poll && point.probe == FrameProbe::Empty;
            let expected = if point.next_base == Some(EXPECTED) {
                Decision::SegmentEnds
            } else if point.next_base == Some(EXPECTED - 1) {
                Decision::Gap
            } else if in_order {
                Decision::Accept
            } else if in_next_segment {
                Decision::SegmentEnds
            } else if is_empty_poll {
                Decision::End
            } else if point.durable >= EXPECTED {
                Decision::Corrupt(Witness::Earlier)
            } else if point.checkpoint_after {
                Decision::Corrupt(Witness::Checkpoint)
            } else {
                match lookahead.map(|lookahead| (&lookahead.witness, lookahead.written_bytes)) {
                    None => Decision::LookAhead,
                    Some((Some(witness), _)) => Decision::Corrupt(witness.clone()),
                    Some((None, 0)) => Decision::End,
                    Some((None, bytes)) => Decision::Torn { bytes },
                }
            };
            assert_eq!(decision, expected, "{point:?} {lookahead:?}");
        });
        assert_eq!(cases, 7560);
    }

    /// Durable data is never truncated, and data without a witness never prevents the log from opening.
    #[test]
    fn only_unconfirmed_data_is_truncated() {
        for_each_case(|point, lookahead, decision| {
            let witnessed = point.durable >= EXPECTED
                || point.checkpoint_after
                || lookahead.is_some_and(|lookahead| lookahead.witness.is_some());
            match decision {
                Decision::Torn { bytes } => assert!(!witnessed && bytes > 0, "{point:?} {lookahead:?}"),
                Decision::Corrupt(_) => assert!(witnessed, "{point:?} {lookahead:?}"),
                _ => {}
            }
        });
    }

    #[test]
    fn lookahead_is_requested_at_most_once() {
        for_each_case(|point, lookahead, decision| {
            if lookahead.is_some() {
                assert_ne!(decision, Decision::LookAhead, "{point:?}");
            }
        });
    }
}
