//! Async reads from a pull consumer.

use std::time::Duration;

use stratalog::{Pull, Record, Result};

/// Waits for the next batch, and reads it on the polling thread.
pub async fn next_batch(pull: &mut Pull) -> Result<Vec<Record>> {
    loop {
        pull.readable().await;
        let batch = pull.next_batch(Some(Duration::ZERO))?;
        if !batch.is_empty() || pull.is_finished() {
            return Ok(batch);
        }
    }
}
