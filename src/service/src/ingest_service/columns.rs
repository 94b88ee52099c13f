//! Records in columns.

use stratalog::Batch;
use stratalog::ingest::{EmbeddingRef, Metadata, Operation, OperationRef};
use stratalog_proto::record;
use tonic::Status;

use crate::chroma::UpdateMetadata;
use crate::v1::{Columns, Text};

/// The records, as the log stores them.
pub(super) fn batch(columns: &Columns) -> Result<Batch, Status> {
    let operation = u8::try_from(columns.operation).ok().and_then(Operation::from_code);
    let operation = operation.ok_or_else(|| wrong("operation", "0 to 4", columns.operation))?;
    let count = columns.ids.len();
    let (numbers, rest) = columns.embeddings.as_chunks::<4>();
    if !rest.is_empty() || numbers.len().checked_rem(count).unwrap_or(numbers.len()) != 0 {
        let expected = format!("{count} rows of float32 that are equally long");
        return Err(wrong("embeddings", &expected, format_args!("{} bytes", columns.embeddings.len())));
    }
    let numbers: Vec<f32> = numbers.iter().map(|number| f32::from_le_bytes(*number)).collect();
    let width = numbers.len().checked_div(count).unwrap_or(0);
    for (name, found) in [
        ("documents", columns.documents.len()),
        ("uris", columns.uris.len()),
        ("metadatas", columns.metadatas.len()),
    ] {
        if found != 0 && found != count {
            return Err(wrong(name, &format!("none, or one for each of {count} ids"), found));
        }
    }
    let mut batch = Batch::new();
    for (row, id) in columns.ids.iter().enumerate() {
        let mut one = OperationRef::new(operation, id);
        if width > 0 {
            one = one.embedding(EmbeddingRef::F32(
                numbers.get(row * width..(row + 1) * width).unwrap_or_default(),
            ));
        }
        let of_row = |column: &'static str, why: String| {
            Status::invalid_argument(format!("record {row}: {column}: {why}"))
        };
        let metadata = columns.metadatas.get(row).filter(|metadata| !metadata.metadata.is_empty());
        let metadata =
            metadata.map(|UpdateMetadata { metadata }| record::metadata(metadata.clone())).transpose();
        let metadata: Option<Metadata> = metadata.map_err(|why| of_row("metadata", why))?;
        one.metadata = metadata.as_ref();
        one.document = text(&columns.documents, row);
        one.uri = text(&columns.uris, row);
        batch
            .try_push_with(|bytes| one.encode_into(bytes))
            .map_err(|why| of_row("record", why.to_string()))?;
    }
    Ok(batch)
}

fn text(column: &[Text], row: usize) -> Option<&str> {
    column.get(row)?.text.as_deref()
}

fn wrong(column: &str, expected: &str, found: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{column}: expected {expected}, found {found}; nothing was written"))
}
