//! Status, reset and close.

use std::time::Duration;

use stratalog::SeqId;
use stratalog::ingest::{Ingest, IngestStatus, Result};
use tokio::time;

use crate::backend::PostgresIngest;
use crate::database::Database;
use crate::migrate::STANDBYS;
use crate::query::Query;

const NEWEST: &str = "select coalesce(max(next), 1) - 1 from collections";

impl Ingest for PostgresIngest {
    fn check_ready(&self) -> Result<()> {
        self.0.core.wait(|core| async move {
            for database in core.all() {
                database.barrier(core.deadline()).await?;
            }
            Ok(())
        })
    }

    /// Its newest SeqId is the largest of all collections: each has numbers of its own.
    fn status(&self) -> Result<IngestStatus> {
        let subscriptions = self.0.subscriptions.statuses();
        let (newest, cursors, figures) = self.0.core.wait(|core| async move {
            let cursors = core.cursors(None).await?;
            let (mut newest, mut figures) = (0, Vec::new());
            for database in core.all() {
                let answer = database.look(&Query::look(NEWEST, Vec::new()), core.deadline()).await?;
                let found = answer.rows.first().and_then(|row| row.try_get::<_, i64>(0).ok());
                newest = newest.max(found.and_then(|found| u64::try_from(found).ok()).unwrap_or(0));
                let standbys = database.call(&Query::look(STANDBYS, Vec::new()), core.deadline()).await?;
                let standbys = standbys.rows.first().and_then(|row| row.try_get::<_, i64>(0).ok());
                figures.extend(self::figures(database, standbys.unwrap_or(0)));
            }
            Ok::<_, stratalog::ingest::Error>((newest, cursors, figures))
        })?;
        let mut status = IngestStatus::new(SeqId(newest));
        status.subscriptions = subscriptions;
        status.forgotten_subscriptions = self.0.subscriptions.evicted_statuses();
        status.cursors = cursors;
        status.log_id = self.0.core.log_id.clone();
        status.figures = figures.into_iter().collect();
        Ok(status)
    }

    /// Subscriptions of other programs go on.
    fn reset(&self) -> Result<()> {
        self.0.core.check_open()?;
        for subscription in self.0.subscriptions.statuses() {
            self.0.subscriptions.unsubscribe(&subscription.id);
        }
        Ok(self.0.core.wait(|core| async move { core.reset().await })?)
    }

    /// Ends the connections, after what is on its way. The log goes on.
    fn close(&self) -> Result<()> {
        self.0.subscriptions.close();
        let longest = self.0.options.deadline + Duration::from_secs(1);
        let ended = self.0.core.wait(move |core| async move {
            let ended = time::timeout(longest, core.queue.end()).await;
            ended.map_err(|_| {
                stratalog::ingest::Error::OutcomeUnknown {
                    address: "the databases".to_owned(),
                    reason: "batches were still on their way".to_owned(),
                }
                .into()
            })
        });
        self.0.core.known.observers.closed();
        self.0.core.close();
        match ended {
            Err(stratalog::Error::Closed) => Ok(()),
            ended => Ok(ended?),
        }
    }
}

/// What the leader says of the cluster, and what its connections do. A commit waits for one of the standbys.
fn figures(database: &Database, standbys: i64) -> Vec<(String, f64)> {
    let found = database.pool.figures();
    let mut figures = vec![
        ("timeline".to_owned(), f64::from(found.timeline)),
        ("standbys".to_owned(), standbys as f64),
        ("connections_in_use".to_owned(), found.in_use as f64),
        ("connections_made".to_owned(), found.made as f64),
        ("connections_lost".to_owned(), found.losses as f64),
    ];
    // A name, where only numbers have a place.
    figures
        .extend(found.leader.map(|host| (format!("leader_{}", database.pool.way.address.host(host)), 1.0)));
    let name = if database.name.is_empty() { String::new() } else { format!("{}_", database.name) };
    figures.into_iter().map(|(figure, value)| (format!("{name}{figure}"), value)).collect()
}
