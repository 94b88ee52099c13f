//! A submit on a condition: written if it holds, a conflict that can be acted on if not.

use super::client::Client;
use super::ensure::{ensure_eq, ensure_refused};
use super::samples::{collection, given, numbers, record, records};
use super::{Checked, Fallible};
use stratalog::Error as LogError;
use stratalog::ingest::{Condition, Error, OperationRecord, Result, SubmitOptions};
use stratalog::{LogOffset, SeqId};

fn at(next: u64) -> SubmitOptions {
    SubmitOptions::new().condition(Condition::NextOffset(LogOffset(next)))
}

fn none_written(ids: &[&str], since: u64) -> SubmitOptions {
    let ids = ids.iter().map(|id| (*id).to_owned()).collect();
    SubmitOptions::new().condition(Condition::NoneWritten { ids, since: LogOffset(since) })
}

fn upsert(ingest: &Client, id: &str, options: &SubmitOptions) -> Result<Vec<SeqId>> {
    ingest.submit_with(collection(1), &[OperationRecord::upsert(id)], options).map(given)
}

pub(super) fn a_submit_at_the_expected_offset_is_written(ingest: &Client) -> Checked {
    ensure_eq!(ingest.submit_with(collection(1), &records(0..3), &at(1))?.count, 3, "SeqIds at log_offset 1");
    ingest.submit(2, 0..3)?;
    ensure_eq!(ingest.submit_with(collection(1), &records(3..5), &at(4))?.count, 2, "SeqIds at log_offset 4");
    ensure_eq!(ingest.submit_with(collection(1), &[], &at(99))?.count, 0, "SeqIds of nothing");
    Ok(())
}

pub(super) fn a_submit_at_another_offset_is_a_conflict_that_names_both(ingest: &Client) -> Checked {
    ingest.submit(1, 0..3)?;
    for wrong in [0, 1, 3, 5] {
        ensure_refused!(
            ingest.submit_with(collection(1), &records(0..1), &at(wrong)),
            Error::Log(LogError::Conflict { stream, expected, next })
                if (stream, expected, next) == (collection(1), LogOffset(wrong), LogOffset(4)),
            "log_offset {wrong} where 4 is due"
        );
    }
    ensure_eq!(ingest.status()?.newest_seq_id, SeqId(3), "the newest SeqId");
    Ok(())
}

pub(super) fn a_submit_is_written_if_none_of_the_ids_was(ingest: &Client) -> Checked {
    upsert(ingest, "a", &none_written(&["a", "b"], 0))?;
    upsert(ingest, "b", &none_written(&["b", "c"], 0))?;
    upsert(ingest, "c", &none_written(&["b", "c"], 2))?;
    upsert(ingest, "d", &none_written(&[], 0))?;
    // Another collection's ids are other ids.
    ingest.submit_with(collection(2), &[OperationRecord::add("a")], &none_written(&["a"], 0))?;
    ensure_eq!(ingest.read(1)?.len(), 4, "records stored");
    Ok(())
}

pub(super) fn an_id_written_meanwhile_is_a_conflict_that_names_it(ingest: &Client) -> Checked {
    ingest.submit(2, 0..1)?;
    for id in ["a", "b", "a", "c"] {
        upsert(ingest, id, &SubmitOptions::new())?;
    }
    let third = SeqId(if ingest.has_one_order { 4 } else { 3 });
    for (ids, since) in [(vec!["x", "a"], 0), (vec!["a"], 2)] {
        ensure_refused!(
            upsert(ingest, "d", &none_written(&ids, since)),
            Error::IdConflict { stream, id, log_offset, seq_id }
                if (stream, id.as_str(), log_offset, seq_id)
                    == (collection(1), "a", LogOffset(3), third),
            "{ids:?} since {since}"
        );
    }
    // A delete writes its id as well.
    ingest.submit_embedding(collection(1), &OperationRecord::delete("e"))?;
    ensure_refused!(
        upsert(ingest, "d", &none_written(&["e"], 4)),
        Error::IdConflict { log_offset: LogOffset(5), .. },
        "an id that was deleted meanwhile"
    );
    ensure_eq!(ingest.read(1)?.len(), 5, "records stored");
    Ok(())
}

pub(super) fn ids_written_before_do_not_count(ingest: &Client) -> Checked {
    for id in ["a", "b", "a"] {
        upsert(ingest, id, &SubmitOptions::new())?;
    }
    upsert(ingest, "a", &none_written(&["a"], 3))?;
    ensure_refused!(
        upsert(ingest, "a", &none_written(&["a"], 3)),
        Error::IdConflict { log_offset: LogOffset(4), .. },
        "an id that was written by the one before"
    );
    ensure_refused!(
        upsert(ingest, "b", &none_written(&["b"], 99)),
        Error::Log(LogError::OutOfRange { .. }),
        "a condition since a log_offset that no record has"
    );
    Ok(())
}

pub(super) fn a_condition_on_what_was_purged_is_refused(ingest: &Client) -> Checked {
    ingest.submit(1, 0..5)?;
    ingest.purge_upto(collection(1), SeqId(3))?;
    ensure_refused!(
        upsert(ingest, "x", &none_written(&["x"], 2)),
        Error::Log(LogError::Purged { log_offset: LogOffset(3), .. }),
        "a condition since a log_offset that was purged"
    );
    ensure_eq!(upsert(ingest, "x", &none_written(&["x"], 3))?.len(), 1, "SeqIds after the purge point");
    Ok(())
}

/// Four threads that submit at the same time: how many were written, and why the others were not.
fn race(
    ingest: &Client,
    submit: impl Fn(&Client, u64) -> Result<Vec<SeqId>> + Clone + Send + 'static,
) -> Fallible<(usize, Vec<Result<Vec<SeqId>>>)> {
    let (won, lost): (Vec<_>, _) = ingest.threads(4, submit).join()?.into_iter().partition(Result::is_ok);
    Ok((won.len(), lost))
}

pub(super) fn of_two_that_want_the_same_offset_one_gets_it(ingest: &Client) -> Checked {
    for next in 1..=20 {
        let submit =
            move |ingest: &Client, n| ingest.submit_with(collection(1), &[record(n)], &at(next)).map(given);
        let (won, lost) = race(ingest, submit)?;
        ensure_eq!(won, 1, "submits that got log_offset {next}");
        for lost in lost {
            ensure_refused!(
                lost,
                Error::Log(LogError::Conflict { next: due, .. }) if due.0 == next + 1,
                "a submit that wanted log_offset {next} as well"
            );
        }
    }
    Ok(())
}

pub(super) fn of_two_that_looked_at_the_same_id_one_gets_it(ingest: &Client) -> Checked {
    for round in 0..20 {
        // All four have read up to here.
        let since = round * 2;
        let (won, lost) = race(ingest, move |ingest, n| {
            let ids = ["contended", "other"];
            upsert(ingest, ids[n as usize % 2], &none_written(&ids[n as usize % 2..][..1], since))
        })?;
        ensure_eq!(won, 2, "submits that wrote the two ids in round {round}");
        for lost in lost {
            ensure_refused!(
                lost,
                Error::IdConflict { log_offset, .. } if log_offset.0 > since,
                "the later submit of round {round}"
            );
        }
    }
    Ok(())
}

pub(super) fn writers_of_other_ids_are_in_nobodys_way(ingest: &Client) -> Checked {
    let producers = ingest.threads(4, |ingest, n| {
        (0..25).try_for_each(|k| {
            let id = format!("{n} {k}");
            upsert(ingest, &id, &none_written(&[&id], 0)).map(drop)
        })
    });
    producers.join()?.into_iter().collect::<Result<()>>()?;
    ensure_eq!(ingest.read(1)?.len(), 100, "records stored");
    Ok(())
}

pub(super) fn an_awaited_conditional_submit_conflicts_in_the_same_way(ingest: &Client) -> Checked {
    let submit = |id: &str, options: &SubmitOptions| {
        ingest.submit_async(collection(1), &[OperationRecord::upsert(id)], options).and_then(|p| p.wait())
    };
    ensure_eq!(given(submit("a", &none_written(&["a"], 0))?), [SeqId(1)], "SeqIds");
    ensure_refused!(
        submit("a", &none_written(&["a"], 0)),
        Error::IdConflict { log_offset: LogOffset(1), seq_id: SeqId(1), .. },
        "an id that was written"
    );
    ensure_refused!(
        submit("b", &at(1)),
        Error::Log(LogError::Conflict { next: LogOffset(2), .. }),
        "an offset that was taken"
    );
    // Several on their way at once, without a wait in between. None overtakes one that has a condition.
    let pending: Vec<_> = (0..10)
        .map(|n| {
            let id = format!("own {n}");
            let options = if n % 2 == 0 { none_written(&[&id], 0) } else { SubmitOptions::new() };
            ingest.submit_async(collection(1), &[OperationRecord::add(&*id)], &options)
        })
        .collect::<Result<_>>()?;
    let all = pending.into_iter().map(|p| p.wait().map(given)).collect::<Result<Vec<_>>>()?.concat();
    ensure_eq!(all, numbers(2..=11), "SeqIds of those on their way at once");
    Ok(())
}
