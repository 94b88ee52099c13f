//! Submits and reads records from async code.
//!
//! One task keeps hundreds of batches in flight, so that they share syncs. Another pulls committed records at
//! its own pace. The futures do not depend on a runtime, so any executor works; this example uses `pollster`.
//!
//! ```sh
//! cargo run --example async_ingest
//! ```

use std::error::Error;
use std::thread;

use stratalog::ingest::{Ingest, LogRecord, OperationRecord, SubmitOptions};
use stratalog::{PullOptions, SeqId, StreamId};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const COLLECTION: StreamId = StreamId::from_u128(0xa51c);
const BATCHES: u64 = 500;
const BATCH_SIZE: u64 = 8;

fn main() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let ingest = Ingest::open(directory.path())?;

    let reader_ingest = ingest.clone();
    let reader = thread::spawn(move || pollster::block_on(read(&reader_ingest)));
    let before = ingest.log().ok_or("not a local log")?.stats().commits;
    pollster::block_on(submit(&ingest))?;
    let (records, bytes) = reader.join().map_err(|_| "the reader panicked")??;

    let after = ingest.log().ok_or("not a local log")?.stats().commits;
    println!("{BATCHES} batches of {BATCH_SIZE} submitted in {} syncs", after.syncs - before.syncs);
    println!("{records} records read, {bytes} bytes of embeddings");
    Ok(ingest.close()?)
}

async fn submit(ingest: &Ingest) -> Result<()> {
    let options = SubmitOptions::new();
    let mut pending = Vec::new();
    for n in 0..BATCHES {
        let batch: Vec<_> = (0..BATCH_SIZE)
            .map(|k| OperationRecord::upsert(format!("{n}/{k}")).embedding(vec![n as f32; 384]))
            .collect();
        // Batches are queued in call order. `submit_async` blocks only while the queue is full.
        pending.push(ingest.submit_async(COLLECTION, &batch, &options)?);
    }
    let mut expected = 1;
    for submission in pending {
        for seq_id in submission.await?.seq_ids() {
            assert_eq!(seq_id, SeqId(expected), "SeqIds are assigned in call order");
            expected += 1;
        }
    }
    Ok(())
}

async fn read(ingest: &Ingest) -> Result<(u64, usize)> {
    let mut pull =
        ingest.pull(COLLECTION, PullOptions::new().start(SeqId(0)).end(SeqId(BATCHES * BATCH_SIZE)))?;
    let (mut records, mut bytes) = (0, 0);
    while !pull.is_finished() {
        for record in pull.next_batch_async().await? {
            let decoded = LogRecord::decode(record)?;
            records += 1;
            bytes += decoded.record.embedding().map_or(0, |embedding| embedding.as_bytes().len());
        }
    }
    Ok((records, bytes))
}
