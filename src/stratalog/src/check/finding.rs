//! The findings and the report of a verification.

use std::fmt;
use std::ops::RangeInclusive;

use crate::error::{Corruption, Error};
use crate::format::FormatError;
use crate::ids::SeqId;

/// The severity of a [`Finding`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "json", derive(serde::Serialize), serde(rename_all = "lowercase"))]
#[non_exhaustive]
pub enum Severity {
    /// A harmless trace of a crash or an earlier repair.
    Note,
    /// A derived file, such as an index, is corrupt. It can be rebuilt without losing records.
    Rebuildable,
    /// Committed data or a required file is corrupt or missing.
    Corruption,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Severity::Note => "note",
            Severity::Rebuildable => "rebuildable",
            Severity::Corruption => "corruption",
        })
    }
}

/// A problem or observation concerning one file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Finding {
    /// The severity of the finding.
    pub severity: Severity,
    /// The file name, relative to the log directory.
    pub file: String,
    /// The byte offset in the file, or `None` if the finding applies to the whole file.
    pub position: Option<u64>,
    /// A description of the expected contents.
    pub expected: String,
    /// A description of the actual contents.
    pub found: String,
    /// The records that are unreadable as a result.
    #[cfg_attr(feature = "json", serde(flatten, serialize_with = "serialize_seq_ids"))]
    pub seq_ids: Option<RangeInclusive<SeqId>>,
    /// The recommended action.
    pub remedy: String,
}

#[cfg(feature = "json")]
fn serialize_seq_ids<S: serde::Serializer>(
    ids: &Option<RangeInclusive<SeqId>>,
    out: S,
) -> std::result::Result<S::Ok, S::Error> {
    let (first, last) = ids.clone().map(RangeInclusive::into_inner).unzip();
    out.collect_map([("first_seq_id", first), ("last_seq_id", last)])
}

const RESTORE_OR_REPAIR: &str = "restore a backup, or run a repair to continue without the affected records";
pub(super) const LOSSLESS_REPAIR: &str = "run a repair; no records will be lost";
const NO_ACTION: &str = "no action needed";

impl Finding {
    fn new(severity: Severity, file: &str, expected: impl Into<String>, found: impl Into<String>) -> Self {
        let remedy = if severity == Severity::Corruption { RESTORE_OR_REPAIR } else { NO_ACTION };
        Finding {
            severity,
            file: file.to_owned(),
            position: None,
            expected: expected.into(),
            found: found.into(),
            seq_ids: None,
            remedy: remedy.to_owned(),
        }
    }

    pub(super) fn corruption(file: &str, expected: impl Into<String>, found: impl Into<String>) -> Self {
        Finding::new(Severity::Corruption, file, expected, found)
    }

    pub(super) fn note(file: &str, expected: impl Into<String>, found: impl Into<String>) -> Self {
        Finding::new(Severity::Note, file, expected, found)
    }

    pub(super) fn from_format_error(
        severity: Severity,
        file: &str,
        position: u64,
        error: &FormatError,
    ) -> Self {
        Finding::new(severity, file, &error.expected, &error.found).at(position.saturating_add(error.offset))
    }

    /// Converts an error from reading `file` into a finding.
    pub(super) fn from_error(severity: Severity, file: &str, error: &Error) -> Self {
        match error {
            Error::Corrupt(corruption) => {
                let Corruption { position, expected, found, .. } = corruption.as_ref();
                Finding::new(severity, file, expected, found).at(*position)
            }
            Error::UnsupportedVersion { found, supported, .. } => Finding::new(
                severity,
                file,
                format!("format version {supported} or older"),
                format!("version {found}"),
            )
            .at(8)
            .remedy("upgrade stratalog, or restore the file from a backup if no newer version wrote it"),
            other => Finding::new(severity, file, "a readable file", other.to_string())
                .remedy("check the disk, then restore the file from a backup"),
        }
    }

    pub(super) fn at(mut self, position: u64) -> Self {
        self.position = Some(position);
        self
    }

    /// Sets the affected SeqIds to `first..end`, which may be empty.
    pub(super) fn affecting(mut self, first: u64, end: u64) -> Self {
        self.seq_ids = (first < end).then(|| SeqId(first)..=SeqId(end - 1));
        self
    }

    pub(super) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = remedy.into();
        self
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.severity, self.file)?;
        if let Some(position) = self.position {
            write!(f, " at position {position}")?;
        }
        match self.severity {
            Severity::Note => write!(f, ": {}", self.found)?,
            _ => write!(f, ": expected {}, found {}", self.expected, self.found)?,
        }
        if let Some(seq_ids) = &self.seq_ids {
            let first = seq_ids.start();
            let last = seq_ids.end();
            if first == last {
                write!(f, "; affects SeqId {first}")?
            } else {
                write!(f, "; affects SeqIds {first} to {last}")?
            }
        }
        write!(f, "; {}", self.remedy)
    }
}

/// The result of [`verify`](super::verify).
#[derive(Debug, Clone, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct VerifyReport {
    /// The number of files that belong to the log.
    pub files: u64,
    /// The total size of those files, in bytes.
    pub bytes: u64,
    /// The number of segments read.
    pub segments: u64,
    /// The number of frames with an intact header.
    pub frames: u64,
    /// The number of intact records.
    pub records: u64,
    /// The number of intact control records, such as cursor updates and purges. These also have SeqIds.
    pub controls: u64,
    /// The highest SeqId, whether or not its record is intact, or 0 if the log is empty.
    pub last_seq_id: SeqId,
    /// The highest SeqId that the files prove to be durable.
    pub durable: SeqId,
    /// All findings, sorted by file and position.
    pub findings: Vec<Finding>,
}

impl VerifyReport {
    /// Returns `true` if every finding is a [`Severity::Note`], so that no repair is needed.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.findings.iter().all(|finding| finding.severity == Severity::Note)
    }
}

/// The progress of [`verify`](super::verify) or [`repair`](super::repair()).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Progress {
    /// The number of bytes processed so far.
    pub done: u64,
    /// The total number of bytes to process.
    pub total: u64,
}
