//! What is dropped: never what a cursor has not passed, and never another collection's.

use super::client::Client;
use super::ensure::{ensure, ensure_eq, ensure_refused};
use super::failures::{failing, patient, refuse};
use super::samples::{collection, numbers, record, seq_ids};
use super::seen::stopped;
use super::{Backend, Checked, Fallible};
use stratalog::Error as LogError;
use stratalog::PurgePoint;
use stratalog::SubscribeOptions;
use stratalog::ingest::Error;
use stratalog::{LogOffset, SeqId};

fn point(seq_id: u64, log_offset: u64) -> PurgePoint {
    PurgePoint::new(SeqId(seq_id), LogOffset(log_offset))
}

pub(super) fn without_a_cursor_purge_log_drops_nothing(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    ingest.submit(2, 0..5)?;
    // The cursor of another collection is none of this one's.
    ingest.advance_cursor(collection(2), "c", SeqId(5))?;
    ensure_eq!(ingest.purge_log(collection(1))?, None, "the purge point");
    ensure_eq!(ingest.read(1)?.len(), 5, "records left");
    Ok(())
}

pub(super) fn purge_log_drops_what_every_cursor_has_passed(ingest: &Client) -> Checked {
    ingest.submit(1, 0..10)?;
    ingest.advance_cursor(collection(1), "fast", SeqId(8))?;
    ingest.advance_cursor(collection(1), "slow", SeqId(3))?;
    ensure_eq!(ingest.purge_log(collection(1))?, Some(point(3, 3)), "the purge point");
    let left = ingest.read_after(1, SeqId(3))?;
    ensure_eq!(seq_ids(&left), numbers(4..=10), "SeqIds left");
    ensure_eq!(left.first().map(|r| r.log_offset), Some(LogOffset(4)), "the first log_offset left");
    ensure_eq!(ingest.backlog(collection(1), "nobody")?, 7, "records there are");
    ingest.drop_cursor(collection(1), "slow")?;
    ensure_eq!(ingest.purge_log(collection(1))?, Some(point(8, 8)), "the purge point without the slow one");
    Ok(())
}

pub(super) fn a_purge_never_passes_a_cursor(ingest: &Client) -> Checked {
    ingest.submit(1, 0..10)?;
    ingest.advance_cursor(collection(1), "c", SeqId(4))?;
    ensure_refused!(
        ingest.purge_upto(collection(1), SeqId(5)),
        Error::Log(LogError::BlockedByCursor { cursor, current: at, requested: asked, .. }) if (cursor.as_str(), at, asked) == ("c", SeqId(4), SeqId(5)),
        "a purge beyond a cursor"
    );
    ensure_eq!(ingest.read(1)?.len(), 10, "records left");
    ensure_eq!(ingest.purge_upto(collection(1), SeqId(4))?, point(4, 4), "the purge point");
    ensure_eq!(ingest.read_after(1, SeqId(4))?.len(), 6, "records left then");
    Ok(())
}

/// A subscription below the purge point: refused, or stopped with the error kept, and called with nothing.
fn ensure_told(ingest: &Client, start: SeqId, upto: PurgePoint) -> Checked {
    let told = told(ingest, start)?;
    let named = told.contains("purged") && told.contains(&upto.seq_id.to_string());
    ensure!(named, "expected an error that names the purge point {upto:?}, found {told:?}");
    Ok(())
}

fn told(ingest: &Client, start: SeqId) -> Fallible<String> {
    match ingest.seen(1, SubscribeOptions::new().start(start)) {
        Err(refused @ Error::Log(LogError::Purged { .. })) => Ok(refused.to_string()),
        Err(other) => Err(format!("expected Purged, found {other:?} ({other})").into()),
        Ok(mut seen) => {
            stopped(ingest, &seen.id)?;
            ensure_eq!(seen.so_far(), [], "records delivered to a start before the purge point");
            Ok(ingest.subscription(&seen.id)?.and_then(|status| status.last_error).unwrap_or_default())
        }
    }
}

pub(super) fn a_start_below_the_purge_point_is_told_so(ingest: &Client) -> Checked {
    ingest.submit(1, 0..10)?;
    ingest.purge_upto(collection(1), SeqId(4))?;
    for start in [0, 1, 3] {
        ensure_told(ingest, SeqId(start), point(4, 4))?;
    }
    let mut seen = ingest.seen(1, SubscribeOptions::new().start(SeqId(4)))?;
    ensure_eq!(seq_ids(&seen.take(6)?), numbers(5..=10), "SeqIds after the point");
    Ok(())
}

pub(super) fn a_subscription_that_a_purge_passes_is_told_so(ingest: &Client) -> Checked {
    ingest.submit(1, 0..10)?;
    let options = patient().max_attempts(None).start(SeqId(5));
    let mut seen = failing(ingest, options, usize::MAX, refuse)?;
    seen.call()?;
    ingest.purge_upto(collection(1), SeqId(10))?;
    stopped(ingest, &seen.id)?;
    let told = ingest.subscription(&seen.id)?.and_then(|status| status.last_error).unwrap_or_default();
    ensure!(told.contains("purged"), "expected an error that says that it was purged, found {told:?}");
    Ok(())
}

pub(super) fn other_collections_keep_their_records(ingest: &Client) -> Checked {
    for n in 0..20 {
        ingest.submit(n % 2, n..n + 2)?;
    }
    let before = ingest.read(0)?;
    ingest.purge_upto(collection(1), SeqId(15))?;
    ensure_eq!(ingest.read(0)?, before, "records of the other after a purge");
    ingest.delete_log(collection(1))?;
    ensure_eq!(ingest.read(0)?, before, "records of the other after a delete");
    Ok(())
}

pub(super) fn a_cursor_is_not_set_back_below_the_purge_point(ingest: &Client) -> Checked {
    ingest.submit(1, 0..10)?;
    ingest.advance_cursor(collection(1), "c", SeqId(6))?;
    ingest.purge_log(collection(1))?;
    ensure_refused!(
        ingest.rollback_cursor(collection(1), "c", SeqId(5)),
        Error::Log(LogError::Purged { seq_id: SeqId(6), .. }),
        "a rollback below the purge point"
    );
    ensure_refused!(
        ingest.advance_cursor(collection(1), "new", SeqId(2)),
        Error::Log(LogError::Purged { seq_id: SeqId(6), .. }),
        "a new cursor below the purge point"
    );
    ensure_eq!(ingest.backlog(collection(1), "c")?, 4, "records after the cursor");
    Ok(())
}

pub(super) fn a_deleted_collection_is_empty_and_has_no_cursors(ingest: &Client) -> Checked {
    ingest.submit(1, 0..10)?;
    ingest.advance_cursor(collection(1), "c", SeqId(2))?;
    // A cursor holds a purge; it does not hold a delete.
    ingest.delete_log(collection(1))?;
    ensure_eq!(ingest.cursors(collection(1))?, [], "cursors");
    ensure_eq!(ingest.backlog(collection(1), "c")?, 0, "records");
    let told = told(ingest, SeqId(0))?;
    ensure!(told.contains("purged"), "expected an error that says that it was purged, found {told:?}");
    ingest.delete_log(collection(1))?;
    ingest.delete_log(collection(7))?;
    Ok(())
}

pub(super) fn a_deleted_collection_can_be_written_to_again(ingest: &Client) -> Checked {
    ingest.submit(1, 0..10)?;
    ingest.delete_log(collection(1))?;
    let start = ingest.newest(1)?;
    let mut live = ingest.seen(1, SubscribeOptions::new())?;
    let returned = ingest.submit_embeddings(collection(1), &[record(1), record(2)])?;
    ensure_eq!(seq_ids(&live.take(2)?), returned, "SeqIds delivered");
    let read_back = ingest.read_after(1, start)?;
    ensure_eq!(seq_ids(&read_back), returned, "SeqIds read back");
    ensure_eq!(ingest.backlog(collection(1), "c")?, 2, "records");
    Ok(())
}

pub(super) fn what_was_purged_stays_purged_after_a_restart(backend: &mut dyn Backend) -> Checked {
    let ingest = Client::of(backend);
    ingest.submit(1, 0..10)?;
    ingest.submit(2, 0..10)?;
    ingest.purge_upto(collection(1), SeqId(4))?;
    ingest.delete_log(collection(2))?;
    drop(ingest);
    let Some(ingest) = Client::restarted(backend)? else { return Ok(()) };
    ensure_told(&ingest, SeqId(0), point(4, 4))?;
    ensure_eq!(ingest.read_after(1, SeqId(4))?.len(), 6, "records left");
    ensure_eq!(ingest.backlog(collection(2), "c")?, 0, "records of the deleted collection");
    Ok(())
}

/// Checks that advancing a cursor purges an empty remote backend that was opened with `purge_on_advance`.
///
/// # Errors
/// Describes the violation.
pub fn check_purge_on_advance(backend: &dyn super::Backend) -> Checked {
    let ingest = Client::of(backend);
    let seq_ids = ingest.submit(1, 0..5)?;
    ingest.advance_cursor(collection(1), "c", seq_ids[1])?;
    ensure_eq!(ingest.log_offsets(collection(1))?.start.0, 3, "first offset after advance_cursor");
    let options = SubscribeOptions::new().start(stratalog::Start::cursor("c")).end(seq_ids[3]);
    ingest.seen(1, options.advance_cursor(true))?.ended(&ingest)?;
    ensure_eq!(ingest.log_offsets(collection(1))?.start.0, 5, "first offset after the subscription");
    Ok(())
}
