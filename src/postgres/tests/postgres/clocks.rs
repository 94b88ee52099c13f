//! A wrong clock on the server neither purges young records nor keeps old ones.

use std::time::Duration;

use stratalog::ingest::{Ingest, OperationRecord};
use stratalog::{CompactOptions, ProducerId, Retention};
use testkit::{idempotent, wait_until};

use crate::support::{A, B, YEAR_MICROS, address, open, options, record, schema, shifted_clock, sql};

fn set_clock(schema: &str, years: i64) {
    sql(&address(), &shifted_clock(schema, years * YEAR_MICROS));
}

fn open_with_age_limit(schema: &str, max_age: Duration) -> Ingest {
    let limits = Retention::new().max_age(max_age).max_stream_bytes(15_000);
    options(schema).retention_up_to_cursors(limits).connect(&address()).unwrap()
}

/// Waits for a round of the policy, and returns the number of records that `A` has lost so far. A round applies the
/// size limit last, so `B` exceeds that limit to show when one has ended.
fn expired(log: &Ingest) -> u64 {
    let records = [OperationRecord::upsert("b").embedding(vec![0.5; 2_500])];
    let [_, last] = [(); 2].map(|()| log.collection(B).append(&records).unwrap().first_log_offset);
    wait_until("a round has ended", || log.collection(B).log_offsets().unwrap().start >= last);
    log.collection(A).log_offsets().unwrap().start.0 - 1
}

#[test]
#[ignore = "needs PostgreSQL"]
fn age_limit_ignores_jumps() {
    let schema = schema();
    let limit = Duration::from_secs(600);
    let log = open_with_age_limit(&schema, limit);
    for years in [0, 1, 0, -1, 0] {
        set_clock(&schema, years);
        assert_eq!(expired(&log), 0);
        log.submit_embedding(A, &record("a")).unwrap();
        assert_eq!(expired(&log), 0);
    }
    log.close().unwrap();
    for years in [1, -1, 0] {
        set_clock(&schema, years);
        assert_eq!(expired(&open_with_age_limit(&schema, limit)), 0);
    }
    let log = open_with_age_limit(&schema, Duration::from_millis(1));
    wait_until("the records expire", || log.collection(A).log_offsets().unwrap().is_empty());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn one_off_retention_trusts_the_clock() {
    let schema = schema();
    let log = open(&schema);
    for (years, id) in [(0, A), (0, A), (0, B), (1, A)] {
        set_clock(&schema, years);
        log.submit_embedding(id, &record("a")).unwrap();
    }
    let limit = Retention::new().max_age(Duration::from_hours(30 * 24));
    assert_eq!(log.collection(B).apply_retention(&limit).unwrap(), 1);
    assert_eq!(log.apply_retention(&limit).unwrap(), 2);
    assert_eq!(log.apply_retention(&limit).unwrap(), 0);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn size_limit_purges_in_order_of_appending() {
    let schema = schema();
    let log = open(&schema);
    let appends = [(A, YEAR_MICROS), (A, 0), (B, 30_000_000), (A, 0), (B, -YEAR_MICROS), (A, 0)];
    for (id, shift) in appends {
        sql(&address(), &shifted_clock(&schema, shift));
        log.submit_embedding(id, &OperationRecord::upsert("a").embedding(vec![0.5; 2_500])).unwrap();
    }
    for (kept, starts) in [(5, [2, 1]), (4, [3, 1]), (3, [3, 2]), (2, [4, 2]), (1, [4, 3])] {
        log.apply_retention(&Retention::new().max_log_bytes(kept * 10_000 + 5_000)).unwrap();
        assert_eq!([A, B].map(|id| log.collection(id).log_offsets().unwrap().start.0), starts);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn producers_and_epochs_outlive_a_jump() {
    let schema = schema();
    let log = open(&schema);
    let once = idempotent(ProducerId::from_u128(1), 1);
    log.admin().fence();
    let original = log.collection(A).append((&[record("a")], &once)).unwrap();
    set_clock(&schema, 1);
    open(&schema).compact(&CompactOptions::new()).unwrap();
    assert_eq!(sql(&address(), &format!("select count(*) from {schema}.epochs")), "1");
    assert_eq!(log.collection(A).append((&[record("a")], &once)).unwrap(), original);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn time_without_clients_counts_if_the_uptime_confirms_it() {
    for (host, expected) in [("host", 1), ("'another'", 0)] {
        let schema = schema();
        let log = open(&schema);
        log.submit_embedding(A, &record("a")).unwrap();
        log.close().unwrap();
        let an_hour_ago = "unix_micros = unix_micros - 3.6e9, uptime_micros = uptime_micros - 3.6e9";
        sql(&address(), &format!("update {schema}.clock set host = {host}, {an_hour_ago}"));
        let expired_after = |seconds| expired(&open_with_age_limit(&schema, Duration::from_secs(seconds)));
        assert_eq!([7_200, 1_800].map(expired_after), [0, expected]);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn only_temporary_producers_expire() {
    let schema = schema();
    let log = open(&schema);
    let producers = [ProducerId::random(), ProducerId::temporary(Duration::from_hours(1))];
    for producer in producers {
        log.collection(A).append((&[record("a")], &idempotent(producer, 1))).unwrap();
    }
    for (micros, expected) in [(60_000_000, [Some(1), Some(1)]), (YEAR_MICROS, [Some(1), None])] {
        sql(&address(), &format!("update {schema}.requests set log_micros = log_micros - {micros}"));
        log.compact(&CompactOptions::new()).unwrap();
        assert_eq!(producers.map(|producer| log.last_sequence(producer).unwrap()), expected);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn age_follows_the_servers_clock_and_is_never_negative() {
    let schema = schema();
    let log = open(&schema);
    let offset = log.collection(A).append([record("a")]).unwrap().first_log_offset;
    let age = || log.admin().ages(&[(A, offset)]).unwrap()[0];
    set_clock(&schema, 1);
    assert_eq!(age().as_micros() as i64 / YEAR_MICROS, 1);
    set_clock(&schema, -1);
    assert_eq!(age(), Duration::ZERO);
}
