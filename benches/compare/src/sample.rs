//! The real records of the ingest workloads.

use std::io::{BufRead, BufReader};

use anyhow::Result;
use flate2::read::GzDecoder;
use stratalog::ingest::{OperationRecord, parse_line};

/// The descriptions of 1,000 Debian packages, with their metadata and an embedding of 384 floats.
const PACKAGES: &[u8] = include_bytes!("../../../tests/data/debian-packages-minilm-1000.jsonl.gz");

/// Returns the records.
///
/// # Errors
/// Fails if the embedded file is malformed.
pub fn records() -> Result<Vec<OperationRecord>> {
    let lines = BufReader::new(GzDecoder::new(PACKAGES)).lines();
    lines.map(|line| Ok(parse_line(line?.as_bytes())?.record)).collect()
}
