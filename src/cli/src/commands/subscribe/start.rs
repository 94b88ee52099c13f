//! Where a subscription starts, so that nothing is left out.

use std::ops::Bound;
use std::path::Path;

use stratalog::{Cursor, Error, Log, LogOffset, SeqId, StreamId};

use super::Args;
use super::consumer_file::LastRecord;
use crate::error::{CliError, Exit};
use crate::{log_directory, output};

/// The consumer's cursor. One that does not exist yet stands where [`hold`] makes it.
pub(super) fn cursor(log: &Log, stream: StreamId, name: &str) -> Cursor {
    let new = || {
        let (seq_id, log_offset) = log
            .purge_point(stream)
            .map_or((SeqId(0), LogOffset(0)), |point| (point.seq_id, point.log_offset));
        Cursor::new(stream, name, seq_id, log_offset)
    };
    log.cursor(stream, name).unwrap_or_else(new)
}

/// Makes the cursor if it does not exist, so that no purge passes the consumer from here on. A kill may have left it
/// short of its output, which ends with `last`: then it is moved there.
pub(super) fn hold(log: &Log, cursor: &Cursor, last: Option<&LastRecord>) -> stratalog::Result<()> {
    let reached = last.map_or(cursor.seq_id, |last| last.seq_id.max(cursor.seq_id));
    match log.advance_cursor(cursor.stream, &cursor.name, reached) {
        // Retention passed it: the reader says so, or may skip that.
        Err(Error::Purged { .. }) => Ok(()),
        advanced => advanced.map(drop),
    }
}

/// The start of the subscription: after the cursor, the output file, and --from or --since, whichever is highest.
pub(super) fn place(
    args: &Args,
    log: &Log,
    cursor: Option<&Cursor>,
    last: Option<&LastRecord>,
) -> Result<Bound<SeqId>, CliError> {
    let newest = log.committed();
    if let Some(last) = last.filter(|last| last.seq_id > newest) {
        let message = format!("the output ends at SeqId {}, the log at SeqId {newest}", last.seq_id);
        return Err(CliError::new(Exit::Failed, message).help(
            "the log was restored from an older copy: name a new file; or the writer crashed, and \
             `stratalog recover` restores the rest",
        ));
    }
    if let (Some(cursor), Some(last), Some(path)) = (cursor, last, &args.output)
        && cursor.log_offset > last.log_offset
    {
        check_nothing_is_missing(args, log, cursor, last, path)?;
    }
    if let Some(from) = args.from.filter(|from| *from > newest.0 + 1)
        && (!log_directory::wait_for_witness(log)? || from > log.committed().0 + 1)
    {
        let message = format!("expected --from {} or lower, found {from}", log.committed().next());
        return Err(CliError::new(Exit::Usage, message)
            .help("a subscription starts at a committed record, or at the next one"));
    }
    let passed = cursor.map(|cursor| cursor.seq_id).max(last.map(|last| last.seq_id));
    let since = args.since.map(|since| log.first_seq_id_since(since)).transpose()?;
    // The first record since that time may belong to another collection and precede this one's purge point. That is
    // a loss only for a consumer that has a position of its own.
    let purged = log.purge_point(StreamId::named(&args.collection)).filter(|_| passed.is_none());
    let since = since.map(|first| purged.map_or(first, |purged| first.max(purged.seq_id.next())));
    let asked = args.from.map(SeqId).or(since).map(|first| SeqId(first.0 - 1));
    Ok(passed.max(asked).map_or(Bound::Unbounded, Bound::Excluded))
}

/// The cursor is after the end of the file. With --skip-purged, that is fine if all records between are purged.
fn check_nothing_is_missing(
    args: &Args,
    log: &Log,
    cursor: &Cursor,
    last: &LastRecord,
    path: &Path,
) -> Result<(), CliError> {
    let purged =
        log.purge_point(cursor.stream).map_or((SeqId(0), LogOffset(0)), |p| (p.seq_id, p.log_offset));
    if args.skip_purged && purged.1 >= cursor.log_offset {
        output::note(format_args!(
            "records after SeqId {} were purged before they were delivered",
            last.seq_id
        ));
        return Ok(());
    }
    let (file, name, passed, end) = (path.display(), &cursor.name, cursor.seq_id, last.seq_id);
    let message = format!(
        "{file} ends at SeqId {end}, but cursor {name:?} is at SeqId {passed}: the records between would be missing"
    );
    let mut failed = CliError::new(Exit::Failed, message);
    if purged.1 < cursor.log_offset {
        let to = end.max(purged.0);
        let rollback = format!("cursors --collection {} --rollback {name} --to {to}", args.collection);
        failed = failed.help_run(rollback, "delivers them again");
    }
    if purged.1 > last.log_offset {
        failed = failed
            .help(format!("those up to SeqId {} are purged: --skip-purged continues after them", purged.0));
    }
    Err(failed.help("or name a new file"))
}
