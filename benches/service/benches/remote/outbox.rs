//! A plain outbox table, which has no order within a tenant, no deduplication and no fencing.

use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls};

use crate::queue::RECORD_BYTES;

/// Returns the records per second that the producers insert, each in its own transaction.
pub(crate) fn rate(producers: usize, tenants: usize, duration: Duration) -> Result<f64> {
    Runtime::new()?.block_on(async {
        let admin = connect().await?;
        admin
            .batch_execute("create table outbox (id bigserial primary key, tenant text, record bytea)")
            .await?;
        let start = Instant::now();
        let producers: JoinSet<_> = (0..producers).map(|_| produce(tenants, start + duration)).collect();
        let count = producers.join_all().await.into_iter().sum::<Result<usize>>()?;
        let rate = count as f64 / start.elapsed().as_secs_f64();
        admin.batch_execute("drop table outbox").await?;
        Ok(rate)
    })
}

async fn produce(tenants: usize, end: Instant) -> Result<usize> {
    let client = connect().await?;
    let insert = client.prepare("insert into outbox (tenant, record) values ($1, $2)").await?;
    let record = vec![7_u8; RECORD_BYTES];
    let mut count = 0;
    while Instant::now() < end {
        client.execute(&insert, &[&format!("tenant-{}", count % tenants), &record]).await?;
        count += 1;
    }
    Ok(count)
}

pub(crate) async fn connect() -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(&std::env::var("TEST_POSTGRES")?, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}
