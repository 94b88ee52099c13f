//! `cat` through the service, of more than it can buffer.

use servicekit::{Config, Service};
use stratalog::ingest::{Ingest, OperationRecord};

use crate::support::*;

const TENANTS: u32 = 1000;
/// A tenant's share of the buffer has room for only one of these.
const DOCUMENT_BYTES: usize = 20_000;

/// Appends batches, each given by its tenant and its length, and checks that `cat` prints them in order, with few requests.
#[track_caller]
fn assert_read_in_few_requests(batches: impl IntoIterator<Item = (u32, u32)>) {
    let (log, document) = (Ingest::ephemeral().unwrap(), "x".repeat(DOCUMENT_BYTES));
    let mut count = 0;
    for (tenant, length) in batches {
        let record = |n| OperationRecord::upsert(format!("r{n}")).document(&document);
        let records = Vec::from_iter((count..count + length).map(record));
        log.collection(format!("tenant-{tenant}")).append(&records[..]).unwrap();
        count += length;
    }
    let mut config = Config::default();
    config.status_listen = Some(([127, 0, 0, 1], 0).into());
    let service = Service::with(log, config);
    assert_eq!(
        ids(&run(&format!("cat --log {} --fields id", service.url)).success()),
        numbered_ids(0..count)
    );
    let requests = service.requests();
    assert!((1..u64::from(count) / 20).contains(&requests), "{requests} requests for {count} records");
}

#[test]
fn one_record_at_a_time() {
    assert_read_in_few_requests((0..4 * TENANTS).map(|n| (n % TENANTS, 1)));
}

#[test]
fn one_batch_for_each_tenant() {
    assert_read_in_few_requests((0..TENANTS).map(|tenant| (tenant, 4)));
}

#[test]
fn random_batches_of_random_tenants() {
    let mut rng = fastrand::Rng::with_seed(1);
    assert_read_in_few_requests((0..2 * TENANTS).map(|_| (rng.u32(..TENANTS), rng.u32(1..=4))));
}

#[test]
fn one_large_tenant_among_quiet_ones() {
    assert_read_in_few_requests((0..TENANTS).map(|tenant| (tenant, if tenant == 500 { 2000 } else { 1 })));
}
