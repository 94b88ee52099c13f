//! Reads the rows of a Parquet file as operation records.
//!
//! The reader holds one page of each column at a time, so its memory does not grow with the row group.

use std::fs::File;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Once};

use parquet::basic::{ConvertedType, LogicalType, Repetition, Type as PhysicalType};
use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::schema::types::{ColumnDescPtr, SchemaDescriptor, Type};
use stratalog::ingest::{Encoding, Metadata, MetadataValue, Operation, OperationRecord, parse_metadata};

use super::ColumnArgs;
use super::column::{Annotation, Cell, Column};
use crate::error::{CliError, Exit};

/// A record and the value of its `collection` column.
pub(crate) struct Row {
    pub(crate) collection: Option<String>,
    pub(crate) record: OperationRecord,
}

/// Yields the rows of a file in order.
pub(crate) struct RowReader {
    name: Arc<str>,
    file: SerializedFileReader<File>,
    fields: Vec<Field>,
    /// The readers of `fields` in the current row group.
    columns: Vec<Column>,
    next_group: usize,
    rows_left_in_group: u64,
    rows_read: u64,
}

impl RowReader {
    /// Reads the footer of the file called `name`, and checks that all its columns can be stored.
    pub(crate) fn open(file: File, name: Arc<str>, args: &ColumnArgs) -> Result<RowReader, CliError> {
        let file = catch_panic(|| SerializedFileReader::new(file).map_err(|error| error.to_string()))
            .map_err(|reason| corrupt(format!("{name}: {reason}")))?;
        let fields = Field::map_columns(file.metadata().file_metadata().schema_descr(), args)
            .map_err(|error| error.context(&name))?;
        Ok(RowReader {
            name,
            file,
            fields,
            columns: Vec::new(),
            next_group: 0,
            rows_left_in_group: 0,
            rows_read: 0,
        })
    }

    /// Returns the number of rows that have been read, and the number in the file.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.rows_read, self.file.metadata().file_metadata().num_rows().cast_unsigned())
    }

    /// Returns the names of the columns that `ingest` would replace with values of its own.
    pub(crate) fn replaced_columns(&self, has_collection: bool) -> Vec<String> {
        let is_replaced = |role| role == Role::Assigned || role == Role::Collection && has_collection;
        self.fields.iter().filter(|field| is_replaced(field.role)).map(|field| field.name.clone()).collect()
    }

    /// Returns the next row, or `None` at the end of the file. Errors name the row, counting from 1.
    pub(crate) fn next_row(&mut self) -> Result<Option<Row>, CliError> {
        while self.rows_left_in_group == 0 {
            if self.next_group == self.file.num_row_groups() {
                return Ok(None);
            }
            catch_panic(|| self.open_group())
                .map_err(|reason| corrupt(format!("{}, row {}: {reason}", self.name, self.rows_read + 1)))?;
        }
        self.rows_left_in_group -= 1;
        self.rows_read += 1;
        let location = || format!("{}, row {}", self.name, self.rows_read);
        let mut row = Row { collection: None, record: OperationRecord::add("") };
        let mut entries = Vec::with_capacity(self.fields.len());
        for (field, column) in self.fields.iter().zip(&mut self.columns) {
            let cell = catch_panic(|| column.next_cell());
            cell.and_then(|cell| field.store(cell, &mut row, &mut entries)).map_err(|reason| {
                CliError::new(Exit::BadInput, format!("{}, column {:?}: {reason}", location(), field.name))
                    .help("this row's batch was not written")
                    .help(field.hint())
            })?;
        }
        if !entries.is_empty() {
            let metadata = Metadata::try_from(entries).map_err(|error| {
                CliError::new(Exit::BadInput, format!("{}: {error}", location()))
                    .help("leave out one of the columns that have this key with --exclude-columns")
            })?;
            row.record.metadata = Some(metadata);
        }
        if let Some(embedding) = &row.record.embedding {
            row.record.encoding.get_or_insert(embedding.encoding());
        }
        Ok(Some(row))
    }

    fn open_group(&mut self) -> Result<(), String> {
        self.columns.clear();
        let group = self.file.get_row_group(self.next_group).map_err(|error| error.to_string())?;
        for field in &self.fields {
            let reader = group
                .get_column_reader(field.index)
                .map_err(|error| format!("column {:?}: {error}", field.name))?;
            self.columns.push(Column::new(reader, &field.descriptor, field.annotation));
        }
        self.rows_left_in_group =
            group.metadata().num_rows().try_into().map_err(|_| "the row group has a negative size")?;
        self.next_group += 1;
        Ok(())
    }
}

/// Turns a panic into an error, without printing it. The `parquet` crate panics on some corrupt files.
fn catch_panic<T>(decode: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    thread_local!(static IS_DECODING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_DECODING.get() {
                report(info);
            }
        }));
    });
    let was_decoding = IS_DECODING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(decode));
    IS_DECODING.set(was_decoding);
    result.unwrap_or_else(|_| Err("the data cannot be decoded".to_owned()))
}

fn corrupt(message: String) -> CliError {
    CliError::new(Exit::BadInput, message)
        .help("the file is corrupt, truncated, encrypted or compressed with Brotli or LZO")
}

/// The part of a record that a column supplies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Id,
    Embedding,
    Document,
    Uri,
    Operation,
    Encoding,
    Collection,
    /// A JSON object of metadata entries.
    JsonMetadata,
    /// One metadata entry.
    Metadata,
    /// A value that the log assigns.
    Assigned,
}

/// A column that is read.
struct Field {
    /// The column's name, which is dotted for a member of a struct.
    name: String,
    role: Role,
    /// The position among the schema's leaf columns.
    index: usize,
    descriptor: ColumnDescPtr,
    annotation: Annotation,
}

impl Field {
    /// Assigns a role to each column that is not excluded.
    fn map_columns(schema: &SchemaDescriptor, args: &ColumnArgs) -> Result<Vec<Field>, CliError> {
        let mut leaves = Vec::new();
        for column in schema.root_schema().get_fields() {
            list_leaves(column, column.name(), None, &mut leaves);
        }
        args.check_names(&leaves)?;
        let mut fields = Vec::new();
        for (index, (leaf, descriptor)) in leaves.iter().zip(schema.columns()).enumerate() {
            let name = leaf.name.clone();
            if args.exclude_columns.iter().any(|excluded| is_within(&name, excluded)) {
                continue;
            }
            let annotation = match leaf.unsupported {
                Some(kind) => Err(kind.to_owned()),
                None => Annotation::of(descriptor),
            };
            let annotation = annotation.map_err(|kind| {
                CliError::new(Exit::BadInput, format!("column {name:?} has the unsupported type {kind}"))
                    .help(format!("convert it, or leave it out with `--exclude-columns {name}`"))
            })?;
            fields.push(Field {
                role: args.role(&name),
                name,
                index,
                descriptor: descriptor.clone(),
                annotation,
            });
        }
        let count = |role| fields.iter().filter(|field| field.role == role).count();
        if count(Role::Id) == 0 {
            return Err(missing_column("id", &leaves).help("choose the column of IDs with --id-column"));
        }
        for (position, field) in fields.iter().enumerate() {
            let name = &field.name;
            if fields.iter().take(position).any(|earlier| earlier.name == *name) {
                return Err(CliError::new(Exit::BadInput, format!("two columns are named {name:?}"))
                    .help(format!("rename one, or leave both out with `--exclude-columns {name}`")));
            }
            // If vectors were silently stored as metadata, nobody would notice until a search failed.
            let is_default = field.role == Role::Metadata && !args.is_metadata(name);
            if is_default && field.is_float_list() && count(Role::Embedding) == 0 {
                return Err(missing_column("embedding", &leaves).help(format!(
                    "pass `--embedding-column {name}`, or `--metadata-columns {name}` to store it as metadata"
                )));
            }
        }
        Ok(fields)
    }

    fn is_float_list(&self) -> bool {
        let column = &self.descriptor;
        let is_float = matches!(column.physical_type(), PhysicalType::FLOAT | PhysicalType::DOUBLE)
            || column.logical_type_ref() == Some(&LogicalType::Float16);
        is_float && column.max_rep_level() > 0
    }

    /// Stores a cell in `row`, or in `entries` if it is metadata.
    fn store(
        &self,
        cell: Option<Cell>,
        row: &mut Row,
        entries: &mut Vec<(String, MetadataValue)>,
    ) -> Result<(), String> {
        let Some(cell) = cell else {
            return match self.role {
                Role::Id | Role::Operation => Err("expected a value, found null".to_owned()),
                _ => Ok(()),
            };
        };
        let record = &mut row.record;
        match self.role {
            Role::Id => record.id = cell.into_id()?,
            Role::Embedding => {
                if record.embedding.replace(cell.into_embedding()?).is_some() {
                    return Err("the row has a second embedding".to_owned());
                }
            }
            Role::Document => record.document = Some(cell.into_string()?),
            Role::Uri => record.uri = Some(cell.into_string()?),
            Role::Collection => row.collection = Some(cell.into_string()?),
            Role::Operation => {
                let name = cell.into_string()?;
                record.operation = Operation::from_name(&name).ok_or_else(|| {
                    format!("expected ADD, UPDATE, UPSERT, DELETE or BACKFILL_FN, found \"{name:.40}\"")
                })?;
            }
            Role::Encoding => {
                let name = cell.into_string()?;
                let unknown = || format!("expected FLOAT32 or INT32, found \"{name:.40}\"");
                record.encoding = Some(Encoding::from_name(&name).ok_or_else(unknown)?);
            }
            Role::JsonMetadata => {
                let metadata =
                    parse_metadata(&cell.into_string()?).map_err(|error| format!("JSON {error}"))?;
                // An empty object is distinct from null.
                record.metadata = Some(Metadata::new());
                entries.extend(metadata);
            }
            Role::Metadata => {
                let key = self.name.strip_prefix("metadata.").unwrap_or(&self.name);
                entries.push((key.to_owned(), cell.into_metadata()?));
            }
            Role::Assigned => {}
        }
        Ok(())
    }

    /// Suggests how to avoid an error in this column.
    fn hint(&self) -> String {
        let name = &self.name;
        match self.role {
            Role::Id => "fix the file, or choose another column with --id-column".to_owned(),
            Role::Embedding | Role::Metadata | Role::Assigned => {
                format!("fix the file, or pass `--exclude-columns {name}`")
            }
            _ => format!("fix the file, or pass `--metadata-columns {name}` or `--exclude-columns {name}`"),
        }
    }
}

impl ColumnArgs {
    /// Returns the columns that were chosen for a role.
    fn chosen(&self) -> impl Iterator<Item = (&String, Role)> {
        let flags = [
            (&self.id_column, Role::Id),
            (&self.embedding_column, Role::Embedding),
            (&self.document_column, Role::Document),
        ];
        flags.into_iter().filter_map(|(name, role)| Some((name.as_ref()?, role)))
    }

    fn is_metadata(&self, name: &str) -> bool {
        self.metadata_columns.iter().any(|column| is_within(name, column))
    }

    /// Checks that the options name existing columns, and do not contradict each other.
    fn check_names(&self, leaves: &[Leaf]) -> Result<(), CliError> {
        let lists = || self.metadata_columns.iter().chain(&self.exclude_columns);
        let missing = |name| Err(missing_column(name, leaves).help("check the column options"));
        if let Some(name) = lists().find(|name| !leaves.iter().any(|leaf| is_within(&leaf.name, name))) {
            return missing(name);
        }
        for (name, role) in self.chosen() {
            if !leaves.iter().any(|leaf| leaf.name == *name) {
                return missing(name);
            }
            if lists().any(|other| is_within(name, other)) || self.role(name) != role {
                return Err(CliError::new(Exit::Usage, format!("two options name the column {name:?}"))
                    .help("remove one of them"));
            }
        }
        Ok(())
    }

    fn role(&self, name: &str) -> Role {
        if let Some((_, role)) = self.chosen().find(|(chosen, _)| *chosen == name) {
            return role;
        }
        let default = match name {
            "id" => Role::Id,
            "embedding" | "embedding_int32" => Role::Embedding,
            "document" => Role::Document,
            "uri" => Role::Uri,
            "operation" => Role::Operation,
            "encoding" => Role::Encoding,
            "collection" => Role::Collection,
            "metadata" => Role::JsonMetadata,
            "seq_id" | "log_offset" | "unix_micros" => Role::Assigned,
            _ => Role::Metadata,
        };
        let is_taken = self.chosen().any(|(_, role)| role == default);
        if is_taken || self.is_metadata(name) { Role::Metadata } else { default }
    }
}

/// Returns whether `name` is `column` or a member of it.
fn is_within(name: &str, column: &str) -> bool {
    name.strip_prefix(column).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn missing_column(name: &str, leaves: &[Leaf]) -> CliError {
    let mut names: Vec<_> = leaves.iter().map(|leaf| leaf.name.as_str()).collect();
    names.dedup();
    CliError::new(Exit::Usage, format!("there is no column {name:?}; the columns are {}", names.join(", ")))
}

/// A physical column of the file.
struct Leaf {
    name: String,
    /// The kind of nested type that the column is part of, if a record cannot store that type.
    unsupported: Option<&'static str>,
}

/// Appends the leaves below `node` in schema order. Structs are flattened.
fn list_leaves(node: &Type, name: &str, unsupported: Option<&'static str>, leaves: &mut Vec<Leaf>) {
    if node.is_primitive() || is_flat_list(node) {
        return leaves.push(Leaf { name: name.to_owned(), unsupported });
    }
    let info = node.get_basic_info();
    let unsupported = unsupported.or(match info.converted_type() {
        ConvertedType::MAP | ConvertedType::MAP_KEY_VALUE => Some("MAP"),
        kind if kind == ConvertedType::LIST || is_repeated(node) => Some("LIST of lists or structs"),
        _ => info.logical_type_ref().map(|_| "annotated STRUCT"),
    });
    for member in node.get_fields() {
        let name = if unsupported.is_some() { name.to_owned() } else { format!("{name}.{}", member.name()) };
        list_leaves(member, &name, unsupported, leaves);
    }
}

/// Returns whether a group is a list of primitive values, in the standard or the legacy two-level layout.
fn is_flat_list(group: &Type) -> bool {
    let [items] = group.get_fields() else { return false };
    group.get_basic_info().converted_type() == ConvertedType::LIST
        && !is_repeated(group)
        && is_repeated(items)
        && (items.is_primitive()
            || matches!(items.get_fields(), [element] if element.is_primitive() && !is_repeated(element)))
}

fn is_repeated(node: &Type) -> bool {
    let info = node.get_basic_info();
    info.has_repetition() && info.repetition() == Repetition::REPEATED
}
