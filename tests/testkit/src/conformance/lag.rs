//! How long records have waited for a consumer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use stratalog::{LogOffset, Start, SubscribeOptions, SubscriptionState};

use super::TestResult;
use super::support::*;
use crate::wait_until;

/// Checks that `measure` returns the age of a record in collection 1.
fn assert_age_of(ingest: &Client, offset: u64, measure: impl FnOnce() -> TestResult<Duration>) -> TestResult {
    let record =
        ingest.collection(collection(1)).record(LogOffset(offset))?.ok_or("the record is missing")?;
    let appended = UNIX_EPOCH + Duration::from_micros(record.unix_micros.try_into()?);
    let before = appended.elapsed()?.as_micros();
    let age = measure()?.as_micros();
    let expected = before..=appended.elapsed()?.as_micros();
    assert!(expected.contains(&age), "expected {expected:?}, found {age}");
    Ok(())
}

pub(super) fn age_is_that_of_the_first_unpurged_record(ingest: &Client) -> TestResult {
    let at = ingest.fill(1, 3)?;
    // Two batches could otherwise be too close together to tell their ages apart.
    std::thread::sleep(Duration::from_millis(20));
    ingest.submit(1, 3..6)?;
    let age = |n, offset| Ok(ingest.admin().ages(&[(collection(n), LogOffset(offset))])?[0]);
    for offset in 1..=6 {
        assert_age_of(ingest, offset, || age(1, offset))?;
    }
    ingest.collection(collection(1)).fork(collection(2), LogOffset(1))?;
    assert_age_of(ingest, 2, || age(2, 2))?;
    ingest.purge_upto(collection(1), at[3])?;
    assert_age_of(ingest, 4, || age(1, 0))?;
    ingest.delete_log(collection(2))?;

    // This takes several requests.
    let cases =
        [(1, 6), (1, 7), (1, u64::MAX), (2, 1), (3, 1)].map(|(n, offset)| (collection(n), LogOffset(offset)));
    let ages = ingest.admin().ages(&cases.repeat(201))?;
    assert!(ages.iter().map(Duration::is_zero).eq([false, true, true, true, true].repeat(201)), "{ages:?}");
    Ok(())
}

pub(super) fn status_has_the_lag_in_time_and_the_failing_batch(ingest: &Client) -> TestResult {
    let at = ingest.fill(1, 5)?;
    let is_fixed = Arc::new(AtomicBool::new(false));
    let consume = {
        let is_fixed = Arc::clone(&is_fixed);
        move |offset| match offset == LogOffset(3) && !is_fixed.load(Ordering::SeqCst) {
            true => Err("a bad document".into()),
            false => Ok(()),
        }
    };
    let options = |cursor| {
        SubscribeOptions::from(Start::cursor(cursor))
            .max_batch_records(2)
            .max_backoff(Duration::from_millis(50))
    };
    let consume_one = consume.clone();
    let one = ingest
        .collection(collection(1))
        .subscribe(options("one"), move |entries| consume_one(entries[0].log_offset))?;
    let all = ingest.subscribe_all(options("all"), move |_, entries| consume(entries[0].log_offset))?;
    all.wait_for(collection(1), at[2], None)?;
    wait_until("both fail", || {
        one.status().failing_batch.is_some()
            && all.status().is_ok_and(|status| status[0].failing_batch.is_some())
    });

    for batch in [one.status().failing_batch, all.status()?.remove(0).failing_batch] {
        let ranges = batch.map(|batch| (batch.seq_ids, batch.log_offsets));
        assert_eq!(ranges, Some((at[3]..=at[4], LogOffset(3)..=LogOffset(4))));
    }
    assert_age_of(ingest, 3, || Ok(one.status().lag_time))?;
    assert_age_of(ingest, 3, || Ok(all.status()?[0].lag_time))?;

    is_fixed.store(true, Ordering::SeqCst);
    wait_until("both catch up", || {
        let status = one.status();
        (status.state, status.delivered) == (SubscriptionState::Tailing, 5)
            && all.status().is_ok_and(|status| status.is_empty())
    });
    assert_eq!((one.status().lag_time, one.status().failing_batch), (Duration::ZERO, None));
    Ok(())
}
