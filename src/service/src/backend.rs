//! Opens the log that the configuration names.

use std::sync::Arc;
use std::time::Duration;

use stratalog::ingest::{Error, Ingest, IngestOptions};
use stratalog::{Durability, Options, SeqId};
use stratalog_service::secret::REDACTED;
use stratalog_service::{Config, config};
use tokio::time;

/// A wait for a database that takes longer is said.
const SOON: Duration = Duration::from_secs(2);

/// An open log.
pub(crate) struct Opened {
    pub(crate) ingest: Arc<dyn Ingest>,
    /// Where it is, in words.
    pub(crate) place: String,
    pub(crate) newest: SeqId,
}

/// As [`open`], which may take as long as a database's failover.
pub(crate) async fn wait_for(config: &Config) -> Result<Opened, Box<dyn std::error::Error + Send + Sync>> {
    let soon = if config.backend.is_some() { SOON } else { Duration::MAX };
    let (output, config) = (config.output, config.clone());
    let mut opening = tokio::task::spawn_blocking(move || {
        let (ingest, place) = open(&config)?;
        let newest = ingest.status()?.newest_seq_id;
        Ok::<_, Error>(Opened { ingest, place, newest })
    });
    let opened = match time::timeout(soon, &mut opening).await {
        Ok(opened) => opened,
        Err(_late) => {
            output.info("waiting for the database");
            opening.await
        }
    };
    Ok(opened??)
}

/// The log, and where it is, in words.
fn open(config: &Config) -> Result<(Arc<dyn Ingest>, String), Error> {
    if let Some(address) = &config.backend {
        let address = address.expose_secret();
        if address.contains(REDACTED) {
            let text = format!(
                "backend: --print-config replaced a secret with {REDACTED}; restore it or use PGPASSWORD"
            );
            return Err(stratalog::Error::Invalid(text).into());
        }
        return in_postgres(address, config.one_node_is_enough);
    }
    let durability = match config.durability {
        config::Durability::Sync => Durability::Sync,
        _ => Durability::Buffered,
    };
    let ingest = IngestOptions::new().log(Options::new().durability(durability)).open(&config.directory)?;
    Ok((Arc::new(ingest), format!("directory {}", config.directory.display())))
}

#[cfg(feature = "postgres")]
fn in_postgres(address: &str, one_node_is_enough: bool) -> Result<(Arc<dyn Ingest>, String), Error> {
    let options = stratalog_postgres::PostgresOptions::new().one_node_is_enough(one_node_is_enough);
    let ingest = options.connect(address)?;
    let place = ingest.address();
    Ok((Arc::new(ingest), place))
}

#[cfg(not(feature = "postgres"))]
fn in_postgres(_address: &str, _one_node_is_enough: bool) -> Result<(Arc<dyn Ingest>, String), Error> {
    let text = "backend: this program was built without PostgreSQL (feature `postgres`)";
    Err(stratalog::Error::Invalid(text.to_owned()).into())
}
