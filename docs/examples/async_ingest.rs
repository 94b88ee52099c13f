//! Submits and consumes records with tokio. Needs the `async` feature.
//!
//! One task keeps hundreds of batches in flight, so that they share syncs. Another reads the committed
//! records as a `Stream` and stores its progress in a cursor. The same code works with an `Ingest` that is
//! connected to the service or to PostgreSQL.
//!
//! ```sh
//! cargo run --example async_ingest
//! ```

use std::error::Error;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use stratalog::ingest::{Collection, Ingest, LogRecord, OperationRecord};
use stratalog::{BatchStream, Start, StreamId};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const COLLECTION: StreamId = StreamId::from_u128(0xa51c);
const CURSOR: &str = "indexer";
const BATCHES: usize = 500;
const BATCH_SIZE: usize = 8;

#[tokio::main]
async fn main() -> Result<()> {
    // This prints the log's events, such as the failures of a consumer.
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let directory = tempfile::tempdir()?;
    let ingest = Ingest::open(directory.path())?;
    let collection = ingest.collection(COLLECTION);
    let pull = collection.pull(Start::cursor(CURSOR))?;

    let consumer = tokio::spawn(consume(pull.into_stream()));
    produce(&collection).await?;
    consumer.await??;

    assert_eq!(collection.cursor(CURSOR).backlog()?, 0);
    Ok(ingest.close_async().await?)
}

async fn produce(collection: &Collection) -> Result<()> {
    // Batches commit in the order of the calls. If the write queue is full, they wait without blocking.
    let appends = (0..BATCHES).map(|n| {
        let batch: Vec<_> = (0..BATCH_SIZE)
            .map(|k| OperationRecord::upsert(format!("{n}/{k}")).embedding(vec![n as f32; 384]))
            .collect();
        collection.append_async(&batch)
    });
    let mut in_flight = stream::iter(appends).buffered(200);
    while in_flight.try_next().await?.is_some() {}
    Ok(())
}

async fn consume(mut batches: BatchStream<LogRecord>) -> Result<()> {
    let mut progress = tokio::time::interval(Duration::from_secs(1));
    let mut records = 0;
    let mut bytes = 0;
    while records < BATCHES * BATCH_SIZE {
        // If the timer fires first, `try_next` is cancelled, which loses no records.
        let batch = tokio::select! {
            batch = batches.try_next() => batch?.ok_or("the stream ended early")?,
            _ = progress.tick() => {
                println!("{records} records so far");
                continue;
            }
        };
        for entry in batch {
            records += 1;
            bytes += entry.record.embedding().map_or(0, |embedding| embedding.as_bytes().len());
        }
        batches.acknowledge().await?;
    }
    batches.save().await?;
    println!("consumed {records} records with {bytes} bytes of embeddings");
    Ok(())
}
