//! Reads the values of one column, a row at a time.

use half::f16;
use jiff::Timestamp;
use jiff::tz::Offset;
use parquet::basic::{ConvertedType, LogicalType, TimeUnit, Type as PhysicalType};
use parquet::column::reader::{ColumnReader, ColumnReaderImpl};
use parquet::data_type::{DataType, Int96};
use parquet::schema::types::ColumnDescriptor;
use stratalog::ingest::{Embedding, MetadataValue};
use uuid::Uuid;

const NANOS_PER_SECOND: i128 = 1_000_000_000;
const NANOS_PER_DAY: i128 = 86_400 * NANOS_PER_SECOND;
/// The Julian day number of 1970-01-01.
const UNIX_EPOCH_DAY: i128 = 2_440_588;

/// The meaning of a column's physical values.
#[derive(Debug, Clone, Copy)]
pub(super) enum Annotation {
    /// The physical type determines the meaning. Byte arrays are UTF-8.
    None,
    Unsigned,
    Uuid,
    Date,
    Timestamp {
        unit_nanos: i128,
        is_utc: bool,
    },
}

impl Annotation {
    /// Fails with the name of the column's type if a record cannot store it.
    pub(super) fn of(column: &ColumnDescriptor) -> Result<Annotation, String> {
        use ConvertedType as C;
        let timestamp = |unit_nanos, is_utc| Annotation::Timestamp { unit_nanos, is_utc };
        // The crate derives the converted type from the logical type where the two correspond.
        Ok(match (column.logical_type_ref(), column.converted_type()) {
            (Some(LogicalType::Timestamp(time)), _) => {
                let unit_nanos = match time.unit {
                    TimeUnit::MILLIS => 1_000_000,
                    TimeUnit::MICROS => 1_000,
                    TimeUnit::NANOS => 1,
                };
                timestamp(unit_nanos, time.is_adjusted_to_u_t_c)
            }
            (Some(LogicalType::Uuid), _) => Annotation::Uuid,
            (Some(LogicalType::Float16 | LogicalType::Unknown), _)
            | (_, C::UTF8 | C::ENUM | C::JSON | C::INT_8 | C::INT_16 | C::INT_32 | C::INT_64) => {
                Annotation::None
            }
            (_, C::UINT_8 | C::UINT_16 | C::UINT_32 | C::UINT_64) => Annotation::Unsigned,
            (_, C::DATE) => Annotation::Date,
            (_, C::TIMESTAMP_MILLIS) => timestamp(1_000_000, true),
            (_, C::TIMESTAMP_MICROS) => timestamp(1_000, true),
            (None, C::NONE) => match column.physical_type() {
                PhysicalType::BYTE_ARRAY | PhysicalType::FIXED_LEN_BYTE_ARRAY => return Err("BINARY".into()),
                _ => Annotation::None,
            },
            (Some(LogicalType::Time(_)), _) => return Err("TIME".into()),
            (Some(other), C::NONE) => return Err(format!("{other:?}")),
            (_, other) => return Err(other.to_string()),
        })
    }

    fn integers(self, values: Vec<i64>) -> Result<Values, String> {
        Ok(match self {
            Annotation::Unsigned => Values::UInt(values.into_iter().map(i64::cast_unsigned).collect()),
            Annotation::Date => Values::Str(try_map(values, |days| {
                Ok(Offset::UTC.to_datetime(timestamp(i128::from(days) * NANOS_PER_DAY)?).date().to_string())
            })?),
            Annotation::Timestamp { unit_nanos, is_utc } => {
                Values::Str(try_map(values, |time| format_time(i128::from(time) * unit_nanos, is_utc))?)
            }
            Annotation::None | Annotation::Uuid => Values::Int(values),
        })
    }
}

fn timestamp(unix_nanos: i128) -> Result<Timestamp, String> {
    let seconds = unix_nanos / NANOS_PER_SECOND;
    let nanos = unix_nanos % NANOS_PER_SECOND;
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::new(seconds, nanos as i32).ok());
    time.ok_or_else(|| "expected a time between the years -9999 and 9999".to_owned())
}

fn format_time(unix_nanos: i128, is_utc: bool) -> Result<String, String> {
    let time = timestamp(unix_nanos)?;
    Ok(if is_utc { time.to_string() } else { Offset::UTC.to_datetime(time).to_string() })
}

/// Formats a legacy timestamp. `Int96::to_nanos` would wrap around after the year 2262.
fn format_int96(time: Int96) -> Result<String, String> {
    let [low, high, day] = [0, 1, 2].map(|index| i128::from(time.data()[index]));
    format_time((day - UNIX_EPOCH_DAY) * NANOS_PER_DAY + (high << 32 | low), false)
}

fn try_map<T, U>(values: Vec<T>, convert: impl FnMut(T) -> Result<U, String>) -> Result<Vec<U>, String> {
    values.into_iter().map(convert).collect()
}

/// A column of one row group.
pub(super) struct Column {
    reader: ColumnReader,
    annotation: Annotation,
    levels: Levels,
}

impl Column {
    pub(super) fn new(reader: ColumnReader, descriptor: &ColumnDescriptor, annotation: Annotation) -> Column {
        let element = (descriptor.max_rep_level() > 0).then(|| descriptor.repeated_ancestor_def_level());
        let levels = Levels { element, definition: Vec::new(), repetition: Vec::new(), is_null: false };
        Column { reader, annotation, levels }
    }

    /// Returns the next row's cell, or `None` if it is null.
    pub(super) fn next_cell(&mut self) -> Result<Option<Cell>, String> {
        let Column { reader, annotation, levels } = self;
        let values = match reader {
            ColumnReader::BoolColumnReader(reader) => Values::Bool(levels.read(reader)?),
            ColumnReader::FloatColumnReader(reader) => Values::F32(levels.read(reader)?),
            ColumnReader::DoubleColumnReader(reader) => Values::F64(levels.read(reader)?),
            ColumnReader::Int64ColumnReader(reader) => annotation.integers(levels.read(reader)?)?,
            ColumnReader::Int32ColumnReader(reader) => {
                let widen = |value: i32| match annotation {
                    Annotation::Unsigned => i64::from(value.cast_unsigned()),
                    _ => i64::from(value),
                };
                annotation.integers(levels.read(reader)?.into_iter().map(widen).collect())?
            }
            ColumnReader::Int96ColumnReader(reader) => {
                Values::Str(try_map(levels.read(reader)?, format_int96)?)
            }
            ColumnReader::ByteArrayColumnReader(reader) => {
                Values::Str(try_map(levels.read(reader)?, |text| {
                    str::from_utf8(text.data()).map(str::to_owned).map_err(|error| error.to_string())
                })?)
            }
            ColumnReader::FixedLenByteArrayColumnReader(reader) => match annotation {
                Annotation::Uuid => Values::Str(try_map(levels.read(reader)?, |id| {
                    Uuid::from_slice(id.data()).map(|id| id.to_string()).map_err(|error| error.to_string())
                })?),
                _ => Values::F32(try_map(levels.read(reader)?, |float| {
                    let bytes = float.data().try_into().map_err(|_| "expected a 16-bit float")?;
                    Ok(f16::from_le_bytes(bytes).to_f32())
                })?),
            },
        };
        Ok((!levels.is_null).then_some(Cell { values, is_list: levels.element.is_some() }))
    }
}

/// The definition and repetition levels of the current row, which encode its nulls and list boundaries.
struct Levels {
    /// For a list, the lowest definition level at which it has an element. The level below is an empty list.
    element: Option<i16>,
    definition: Vec<i16>,
    repetition: Vec<i16>,
    is_null: bool,
}

impl Levels {
    /// Advances to the next row and returns its values.
    fn read<T: DataType>(&mut self, reader: &mut ColumnReaderImpl<T>) -> Result<Vec<T::T>, String> {
        self.definition.clear();
        self.repetition.clear();
        let mut values = Vec::new();
        let (rows, _, levels) = reader
            .read_records(1, Some(&mut self.definition), Some(&mut self.repetition), &mut values)
            .map_err(|error| error.to_string())?;
        if rows != 1 {
            return Err("the column ends before its row group does".to_owned());
        }
        self.is_null = match (self.element, self.definition.as_slice()) {
            _ if values.len() == levels => false,
            (None, _) => true,
            (Some(element), [level]) if *level < element => *level < element - 1,
            (Some(_), _) => return Err("expected a list without null elements".to_owned()),
        };
        Ok(values)
    }
}

enum Values {
    Bool(Vec<bool>),
    Int(Vec<i64>),
    UInt(Vec<u64>),
    F32(Vec<f32>),
    F64(Vec<f64>),
    Str(Vec<String>),
}

/// A single value or a list.
pub(super) struct Cell {
    values: Values,
    is_list: bool,
}

impl Cell {
    pub(super) fn into_string(mut self) -> Result<String, String> {
        match &mut self.values {
            Values::Str(values) if !self.is_list => Ok(values.pop().unwrap_or_default()),
            _ => Err(self.mismatch("a string")),
        }
    }

    /// Returns a string, or an integer in decimal.
    pub(super) fn into_id(self) -> Result<String, String> {
        match (&self.values, self.is_list) {
            (Values::Int(values), false) => Ok(values.iter().map(i64::to_string).collect()),
            (Values::UInt(values), false) => Ok(values.iter().map(u64::to_string).collect()),
            (Values::Str(_), false) => self.into_string(),
            _ => Err(self.mismatch("a string or an integer")),
        }
    }

    /// Returns a vector. Like numbers in JSON Lines, 64-bit floats are rounded to the nearest `f32`.
    pub(super) fn into_embedding(self) -> Result<Embedding, String> {
        match self.values {
            Values::F32(values) if self.is_list => Ok(values.into()),
            Values::F64(values) if self.is_list => {
                match values.iter().find(|value| value.is_finite() && (**value as f32).is_infinite()) {
                    Some(value) => Err(format!("{value:e} is out of range for a 32-bit float")),
                    None => Ok(Embedding::F32(values.iter().map(|value| *value as f32).collect())),
                }
            }
            Values::Int(values) if self.is_list => narrow(values).map(Embedding::I32),
            Values::UInt(values) if self.is_list => narrow(values).map(Embedding::I32),
            _ => Err(self.mismatch("a list of numbers")),
        }
    }

    pub(super) fn into_metadata(self) -> Result<MetadataValue, String> {
        fn value<T>(mut values: Vec<T>, is_list: bool) -> MetadataValue
        where
            MetadataValue: From<T> + From<Vec<T>>,
        {
            values.pop_if(|_| !is_list).map_or_else(|| values.into(), MetadataValue::from)
        }
        Ok(match self.values {
            Values::Bool(values) => value(values, self.is_list),
            Values::Int(values) => value(values, self.is_list),
            Values::UInt(values) => value::<i64>(narrow(values)?, self.is_list),
            Values::F32(values) => value::<f64>(values.into_iter().map(f64::from).collect(), self.is_list),
            Values::F64(values) => value(values, self.is_list),
            Values::Str(values) => value(values, self.is_list),
        })
    }

    fn mismatch(&self, expected: &str) -> String {
        let (one, many) = match self.values {
            Values::Bool(_) => ("a boolean", "a list of booleans"),
            Values::Int(_) | Values::UInt(_) => ("an integer", "a list of integers"),
            Values::F32(_) | Values::F64(_) => ("a float", "a list of floats"),
            Values::Str(_) => ("a string", "a list of strings"),
        };
        format!("expected {expected}, found {}", if self.is_list { many } else { one })
    }
}

/// Converts integers to a signed type with a smaller range.
fn narrow<T: Copy + std::fmt::Display, U: TryFrom<T>>(values: Vec<T>) -> Result<Vec<U>, String> {
    let bits = 8 * size_of::<U>();
    try_map(values, |value| {
        U::try_from(value).map_err(|_| format!("{value} is out of range for a signed {bits}-bit integer"))
    })
}
