//! A producer and a consumer of real embeddings.
//!
//! Each of two runs opens the log, submits 500 Debian packages, indexes them and purges them. The consumer's
//! durable cursor lets it continue where it stopped, including with records that arrived while it was away.
//!
//! It needs the feature `json`, the crates `flate2`, `tempfile` and `tracing-subscriber`, and a sample from the
//! repository. In a clone, run:
//!
//! ```sh
//! cargo run --example ingest
//! ```

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::mpsc;

use flate2::read::GzDecoder;
use stratalog::ingest::{Ingest, OperationRecord, parse_line};
use stratalog::{PermanentError, Start};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/debian-packages-minilm-1000.jsonl.gz");

fn main() -> Result<()> {
    // This prints the log's events, such as the failures of a consumer.
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let mut records = Vec::new();
    for line in BufReader::new(GzDecoder::new(File::open(SAMPLE)?)).lines() {
        records.push(parse_line(line?.as_bytes())?.record);
    }

    // The channel stands in for a vector database.
    let (database, indexed) = mpsc::channel();
    let directory = tempfile::tempdir()?;
    run(directory.path(), &records[..500], database.clone())?;
    println!("restarting");
    run(directory.path(), &records[500..], database)?;

    let ids: Vec<_> = indexed.iter().map(|(id, _embedding)| id).collect();
    assert!(ids.iter().eq(records.iter().map(OperationRecord::id)));
    println!("all {} embeddings were indexed once, in order", ids.len());
    Ok(())
}

fn run(
    directory: &Path,
    records: &[OperationRecord],
    database: mpsc::Sender<(String, Vec<f32>)>,
) -> Result<()> {
    let ingest = Ingest::open(directory)?;
    let (early, late) = records.split_at(100);
    ingest.submit_embeddings("packages", early)?;

    // The cursor advances whenever the callback returns `Ok`. An error is retried, unless it is permanent.
    let indexer = ingest.subscribe("packages", Start::cursor("indexer"), move |entries| {
        for entry in entries {
            let embedding = entry.record.embedding().ok_or_else(|| PermanentError::new("no embedding"))?;
            database.send((entry.record.id().to_owned(), embedding.to_vec()))?;
        }
        Ok(())
    })?;

    let seq_ids = ingest.submit_embeddings("packages", late)?;
    if let Some(&last) = seq_ids.last() {
        indexer.wait_for(last, None)?;
        println!("indexed {} records, through SeqId {last}", indexer.status().delivered);
    }

    // This frees their space, but a consumer that is added later can no longer receive these records.
    ingest.purge_log("packages")?;
    println!("{} records remain after the purge", ingest.collection("packages").read(..)?.count());
    Ok(ingest.close()?)
}
