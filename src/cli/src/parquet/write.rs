//! Writes operation records as the rows of a Parquet file.

use std::fs::File;
use std::sync::Arc;

use parquet::basic::{Compression, ZstdLevel};
use parquet::data_type::{ByteArray, ByteArrayType, DataType, FloatType, Int32Type, Int64Type};
use parquet::errors::{ParquetError, Result};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::Type;
use stratalog::Record;
use stratalog::ingest::{RecordView, write_metadata};

use crate::collection::Names;

/// One column for each field that `cat` prints. Metadata is JSON, because a key's type can differ between
/// records and a null value differs from a missing key. The column is a plain string, because some readers
/// treat the JSON logical type as binary.
const SCHEMA: &str = "message record {
    required binary collection (STRING);
    required int64 seq_id (INTEGER(64, false));
    required int64 log_offset (INTEGER(64, false));
    required int64 unix_micros;
    required binary id (STRING);
    required binary operation (STRING);
    optional binary encoding (STRING);
    optional group embedding (LIST) { repeated group list { required float element; } }
    optional group embedding_int32 (LIST) { repeated group list { required int32 element; } }
    optional binary document (STRING);
    optional binary uri (STRING);
    optional binary metadata (STRING);
}";

/// The memory that the buffered rows may use before they are written as a row group.
const ROW_GROUP_BYTES: usize = 64 << 20;

type Row = (Record, RecordView);

/// Buffers one row group at a time.
pub(crate) struct RowWriter<'a> {
    file: SerializedFileWriter<&'a File>,
    rows: Vec<Row>,
    buffered_bytes: usize,
    has_positions: bool,
}

impl<'a> RowWriter<'a> {
    /// Without `has_positions`, the file lacks the columns `log_offset` and `unix_micros`.
    pub(crate) fn new(file: &'a File, has_positions: bool) -> Result<Self> {
        let mut properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .set_dictionary_enabled(false);
        for column in ["collection", "operation", "encoding"] {
            properties = properties.set_column_dictionary_enabled(column.into(), true);
        }
        let all = parse_message_type(SCHEMA)?;
        let mut fields = all.get_fields().to_vec();
        fields.retain(|field| has_positions || !["log_offset", "unix_micros"].contains(&field.name()));
        let schema = Arc::new(Type::group_type_builder(all.name()).with_fields(fields).build()?);
        let file = SerializedFileWriter::new(file, schema, Arc::new(properties.build()))?;
        Ok(RowWriter { file, rows: Vec::new(), buffered_bytes: 0, has_positions })
    }

    /// Adds a record, whose decoded payload is `view`.
    pub(crate) fn push(&mut self, record: Record, view: RecordView, names: &Names) -> Result<()> {
        self.buffered_bytes += size_of::<Row>() + record.payload.len();
        self.rows.push((record, view));
        if self.buffered_bytes >= ROW_GROUP_BYTES { self.write_group(names) } else { Ok(()) }
    }

    /// Writes the remaining rows and the footer.
    pub(crate) fn finish(mut self, names: &Names) -> Result<()> {
        if !self.rows.is_empty() {
            self.write_group(names)?;
        }
        self.file.close().map(drop)
    }

    fn write_group(&mut self, names: &Names) -> Result<()> {
        let mut group = RowGroup { writer: self.file.next_row_group()?, rows: &self.rows };
        group.strings(|(record, _)| Ok(Some(names.get(record.stream).into_bytes().into())))?;
        group.integers(|record| record.seq_id.0.cast_signed())?;
        if self.has_positions {
            group.integers(|record| record.log_offset.0.cast_signed())?;
            group.integers(|record| record.unix_micros)?;
        }
        group.strings(|(_, view)| Ok(Some(view.id().into())))?;
        group.strings(|(_, view)| Ok(Some(view.operation().name().into())))?;
        group.strings(|(_, view)| Ok(view.encoding().map(|encoding| encoding.name().into())))?;
        group.lists::<FloatType>(|view| Some(view.embedding()?.f32s()?.collect()))?;
        group.lists::<Int32Type>(|view| Some(view.embedding()?.i32s()?.collect()))?;
        group.strings(|(_, view)| Ok(view.document().map(Into::into)))?;
        group.strings(|(_, view)| Ok(view.uri().map(Into::into)))?;
        group.strings(|(_, view)| {
            let Some(metadata) = view.metadata().map(|metadata| metadata.to_metadata()) else {
                return Ok(None);
            };
            let mut json = Vec::new();
            write_metadata(&mut json, &metadata)?;
            Ok(Some(json.into()))
        })?;
        group.close()?;
        self.rows.clear();
        self.buffered_bytes = 0;
        Ok(())
    }
}

/// A row group whose columns are written in the order of [`SCHEMA`].
struct RowGroup<'a, 'f> {
    writer: SerializedRowGroupWriter<'a, &'f File>,
    rows: &'a [Row],
}

impl RowGroup<'_, '_> {
    fn close(self) -> Result<()> {
        self.writer.close().map(drop)
    }

    fn integers(&mut self, value: impl Fn(&Record) -> i64) -> Result<()> {
        let mut column = self.writer.next_column()?.ok_or_else(too_many_columns)?;
        let values: Vec<_> = self.rows.iter().map(|(record, _)| value(record)).collect();
        column.typed::<Int64Type>().write_batch(&values, None, None)?;
        column.close()
    }

    fn strings(&mut self, value: impl Fn(&Row) -> Result<Option<ByteArray>>) -> Result<()> {
        let mut column = self.writer.next_column()?.ok_or_else(too_many_columns)?;
        for row in self.rows {
            let value = value(row)?;
            // The writer ignores the definition level of a required column.
            let level = i16::from(value.is_some());
            column.typed::<ByteArrayType>().write_batch(value.as_slice(), Some(&[level]), None)?;
        }
        column.close()
    }

    fn lists<T: DataType>(&mut self, list: impl Fn(&RecordView) -> Option<Vec<T::T>>) -> Result<()> {
        let mut column = self.writer.next_column()?.ok_or_else(too_many_columns)?;
        let mut definition = Vec::new();
        let mut repetition = vec![0];
        for (_, view) in self.rows {
            let (level, values) = match list(view) {
                None => (0, Vec::new()),
                Some(values) if values.is_empty() => (1, values),
                Some(values) => (2, values),
            };
            definition.clear();
            definition.resize(values.len().max(1), level);
            // The first level stays 0, which starts a row.
            repetition.resize(definition.len(), 1);
            column.typed::<T>().write_batch(&values, Some(&definition), Some(&repetition))?;
        }
        column.close()
    }
}

fn too_many_columns() -> ParquetError {
    ParquetError::General("the schema has no more columns".to_owned())
}
