//! Decodes batches that are submitted in columnar form.

use stratalog::Batch;
use stratalog::ingest::{EmbeddingRef, Operation, OperationRef};
use stratalog_proto::record::metadata_from_wire;

use crate::error::{RpcError, RpcResult, invalid_argument, invalid_record};
use crate::v1::{Columns, Text};

/// Validates the columns and encodes one record per row.
pub(super) fn to_batch(columns: &Columns) -> RpcResult<Batch> {
    let operation = u8::try_from(columns.operation).ok().and_then(Operation::from_code);
    let operation = operation.ok_or_else(|| invalid_column("operation", "0 to 4", columns.operation))?;
    let count = columns.ids.len();
    let (values, rest) = columns.embeddings.as_chunks::<4>();
    if !rest.is_empty() || values.len().checked_rem(count).unwrap_or(values.len()) != 0 {
        let expected = format!("{count} rows of float32 with equal lengths");
        return Err(invalid_column(
            "embeddings",
            &expected,
            format_args!("{} bytes", columns.embeddings.len()),
        ));
    }
    let values: Vec<f32> = values.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect();
    let dimensions = values.len().checked_div(count).unwrap_or(0);
    for (name, actual) in [
        ("documents", columns.documents.len()),
        ("uris", columns.uris.len()),
        ("metadatas", columns.metadatas.len()),
    ] {
        if actual != 0 && actual != count {
            return Err(invalid_column(name, &format!("0 or {count} entries"), actual));
        }
    }
    let mut batch = Batch::new();
    for (row, id) in columns.ids.iter().enumerate() {
        let mut record = OperationRef::new(operation, id);
        if dimensions > 0 {
            record = record.embedding(EmbeddingRef::F32(
                values.get(row * dimensions..(row + 1) * dimensions).unwrap_or_default(),
            ));
        }
        let metadata = columns.metadatas.get(row).filter(|metadata| !metadata.metadata.is_empty());
        let metadata = metadata.map(|entries| metadata_from_wire(entries.metadata.clone())).transpose();
        let metadata = metadata.map_err(|reason| invalid_record(row, format_args!("metadata: {reason}")))?;
        record.metadata = metadata.as_ref();
        record.document = text(&columns.documents, row);
        record.uri = text(&columns.uris, row);
        batch.try_push_with(|bytes| record.encode_into(bytes)).map_err(|error| invalid_record(row, error))?;
    }
    Ok(batch)
}

fn text(column: &[Text], row: usize) -> Option<&str> {
    column.get(row)?.text.as_deref()
}

fn invalid_column(column: &str, expected: &str, actual: impl std::fmt::Display) -> RpcError {
    invalid_argument(format!("{column}: expected {expected}, found {actual}; nothing was written"))
}
