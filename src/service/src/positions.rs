//! Imports the log positions of Chroma's system database, so that a log continues where Chroma expects it to.
//!
//! A collection's *position* is the offset of the last record that Chroma has compacted. Chroma reads only
//! later offsets, so it never sees a record that is written at or before the position.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read as _};

use stratalog::backend::CollectionStart;
use stratalog::ingest::{Ingest, Result};
use stratalog::{Cursor, Error as LogError, LogOffset, StreamId};

use crate::markers::{self, COMPACTION_CURSOR, MAX_POSITION, Markers};

/// The position of each collection.
pub type Positions = BTreeMap<StreamId, LogOffset>;

const MAX_LINE_BYTES: usize = 1_024;
/// Each collection needs a cursor, and a log directory holds at most this many.
const MAX_POSITIONS: usize = 4 << 20;

/// Reads a table whose two columns are a collection ID and its position.
///
/// The table may be CSV, text separated by whitespace, or the aligned or unaligned output of `psql`. A
/// header is optional. If `psql`'s row count is present, it must match.
///
/// # Errors
/// Fails if the input is empty or unreadable, a line is invalid, or a collection has two different positions.
pub fn parse(mut input: impl BufRead) -> io::Result<Positions> {
    let (mut positions, mut rows, mut is_first) = (Positions::new(), 0, true);
    let mut buffer = Vec::new();
    for number in 1u64.. {
        let invalid = |reason: String| Err(io::Error::other(format!("line {number} {reason}")));
        buffer.clear();
        match input.by_ref().take(MAX_LINE_BYTES as u64).read_until(b'\n', &mut buffer)? {
            0 => break,
            MAX_LINE_BYTES => return invalid(format!("must be shorter than {MAX_LINE_BYTES} bytes")),
            _ => {}
        }
        match Line::parse(&String::from_utf8_lossy(&buffer)) {
            Some(Line::Blank) => continue,
            Some(Line::Header) if is_first => {}
            Some(Line::RowCount(count)) if count == rows => {}
            Some(Line::RowCount(count)) => {
                return invalid(format!("reports {count} rows, but the input has {rows}; export it again"));
            }
            Some(Line::Row(..)) if positions.len() == MAX_POSITIONS => {
                return invalid(format!("exceeds the limit of {MAX_POSITIONS} collections"));
            }
            Some(Line::Row(id, position)) => {
                rows += 1;
                if let Some(other) = positions.insert(id, position).filter(|other| *other != position) {
                    return invalid(format!(
                        "has position {position} for collection {id}, which already has {other}"
                    ));
                }
            }
            // The line is not quoted, because a file that was passed by mistake may hold secrets.
            Some(Line::Header) | None => {
                return invalid(format!(
                    "must have a collection ID and an offset from 0 to {MAX_POSITION}, and nothing else"
                ));
            }
        }
        is_first = false;
    }
    if is_first {
        return Err(io::Error::other("the input is empty; check that the export succeeded"));
    }
    Ok(positions)
}

enum Line {
    /// An empty line or a table border.
    Blank,
    Header,
    Row(StreamId, LogOffset),
    /// A footer such as `(3 rows)`, in any language.
    RowCount(u64),
}

impl Line {
    fn parse(line: &str) -> Option<Line> {
        // Neither column can contain a separator or a quote, so no CSV escaping is needed. The range covers
        // the box-drawing characters, and U+FEFF is a byte order mark.
        let is_separator = |c: char| {
            c.is_whitespace() || matches!(c, ',' | ';' | '|' | '"' | '\u{feff}' | '\u{2500}'..='\u{257f}')
        };
        if line.chars().all(|c| is_separator(c) || matches!(c, '-' | '+')) {
            return Some(Line::Blank);
        }
        let fields: Vec<_> = line.split(is_separator).filter(|field| !field.is_empty()).collect();
        let [first, second] = fields[..] else { return None };
        let is_column_name = |name: &str| name.chars().all(|c| c.is_ascii_alphabetic() || c == '_');
        if let Ok(id) = uuid::Uuid::try_parse(first) {
            let position = second.parse().ok().map(LogOffset).filter(|position| *position <= MAX_POSITION)?;
            Some(Line::Row(StreamId::from_bytes(id.into_bytes()), position))
        } else if let Some(count) = first.strip_prefix('(') {
            count.parse().ok().map(Line::RowCount)
        } else {
            (is_column_name(first) && is_column_name(second)).then_some(Line::Header)
        }
    }
}

/// Checks that `positions` could be a current export from the cluster that uses this log.
///
/// # Errors
/// Fails if Chroma has collections in the log but none of them is listed, if a collection rejects pushes
/// because of a later position, or if the export is older than a restored backup.
/// Backend errors are also returned.
pub fn check_current(ingest: &Ingest, positions: &Positions) -> Result<()> {
    let invalid = |reason| Err(LogError::Invalid(reason).into());
    let all_markers = Markers::read_all(ingest)?;
    if all_markers.values().any(Markers::is_owned) && !all_markers.keys().any(|id| positions.contains_key(id))
    {
        return invalid(
            "the positions include none of Chroma's collections in this log. Check the log and the system \
             database; if Chroma has deleted all of them, delete them from the log"
                .to_owned(),
        );
    }
    for (id, position) in positions {
        if let Some(fence) = all_markers.get(id).and_then(Markers::fence).filter(|fence| fence > position) {
            let last_read = markers::last_read(ingest, *id)?;
            return invalid(format!(
                "collection {id} has reached position {fence}, but is listed with {position}. Export the \
                 positions again; if {position} is right, first run `stratalogd advance` with --position {last_read}"
            ));
        }
    }
    for Cursor { stream: id, name, log_offset, .. } in ingest.status()?.cursors {
        if let Some(position) = positions.get(&id).filter(|position| **position < log_offset)
            && name == COMPACTION_CURSOR
            && Markers::read(ingest, id)?.is_restored()
        {
            return invalid(format!(
                "collection {id} had reached position {log_offset} before the backup, but is listed with \
                 {position}. Export the positions again; if {position} is right, remove its line"
            ));
        }
    }
    Ok(())
}

/// Marks each collection as owned by Chroma and compacted up to its position.
///
/// An empty collection continues after its position, and one that is compacted further stays where it is. The
/// import is idempotent, so an interrupted call can be repeated.
///
/// Returns the collections that hold records and are not compacted up to their position, or that already
/// reject pushes for that reason. They must be passed to [`advance::run`](crate::advance::run). Until then,
/// those that end before their position reject pushes.
///
/// # Errors
/// Returns backend errors.
pub fn import(ingest: &Ingest, positions: &Positions) -> Result<Positions> {
    let mut cursors = ingest.status()?.cursors;
    cursors.retain(|cursor| cursor.name == COMPACTION_CURSOR);
    let compacted: Positions = cursors.iter().map(|cursor| (cursor.stream, cursor.log_offset)).collect();
    let (mut pending, mut behind) = (positions.clone(), Positions::new());
    for (id, markers) in Markers::read_all(ingest)? {
        let Some(&position) = positions.get(&id) else { continue };
        // Only `advance` may remove a fence, because it may have records to replay.
        if markers.fence().is_some_and(|fence| fence <= position) {
            behind.insert(id, position);
            pending.remove(&id);
        } else if markers.is_owned() && compacted.get(&id) >= Some(&position) {
            pending.remove(&id);
        }
    }
    let starts = pending.iter().map(|(id, position)| {
        (*id, CollectionStart { next: position.next(), cursor: Some(COMPACTION_CURSOR.to_owned()) })
    });
    let nonempty = ingest.admin().continue_logs(starts.collect())?;
    let continued: Vec<_> = pending.into_keys().filter(|id| nonempty.binary_search(id).is_err()).collect();
    markers::mark_owned(ingest, &continued)?;
    for (&id, &position) in nonempty.iter().filter_map(|id| positions.get_key_value(id)) {
        if position > markers::compacted(ingest, id)? {
            behind.insert(id, position);
        } else {
            Markers::read(ingest, id)?.claim(ingest)?;
        }
    }
    for (&id, &position) in &behind {
        if (ingest.collection(id).log_offsets()?.end..=MAX_POSITION).contains(&position) {
            Markers::read(ingest, id)?.set_fence(ingest, position)?;
        }
    }
    Ok(behind)
}
