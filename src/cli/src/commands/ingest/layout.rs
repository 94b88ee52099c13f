//! What the options and the paths of the inputs say about their columns.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;

use percent_encoding::percent_decode_str;
use stratalog::internal::table::{Columns, Role, Value, is_within};

use super::input::display_name;
use crate::error::{CliError, Exit};

const HEADING: &str = "Column options";
/// The name of the partition for a missing value.
const MISSING_PARTITION: &str = "__HIVE_DEFAULT_PARTITION__";

/// Options that map the columns of an input to the fields of a record.
#[derive(Debug, clap::Args)]
pub(super) struct ColumnArgs {
    /// Column of string or integer IDs; defaults to "id"
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    id_column: Option<String>,
    /// Column of vectors; defaults to "embedding"
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    embedding_column: Option<String>,
    /// Column of documents; defaults to "document"
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    document_column: Option<String>,
    /// Store these columns as metadata, even if they are named like a field or the records have nothing else
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', help_heading = HEADING)]
    metadata_columns: Vec<String>,
    /// Leave out these columns
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', help_heading = HEADING)]
    exclude_columns: Vec<String>,
}

/// The columns that the options name, and those that are in the path of each input.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) columns: Arc<Columns>,
    partitions: HashMap<String, Vec<(String, Value)>>,
}

impl Layout {
    /// Fails if the options contradict each other, or a partition's name is not UTF-8.
    pub(super) fn new(args: &ColumnArgs, inputs: &[OsString]) -> Result<Arc<Layout>, CliError> {
        let options = [
            (&args.id_column, Role::Id),
            (&args.embedding_column, Role::Embedding),
            (&args.document_column, Role::Document),
        ];
        let columns = Columns {
            chosen: options.into_iter().filter_map(|(name, role)| Some((name.clone()?, role))).collect(),
            metadata: args.metadata_columns.clone(),
            excluded: args.exclude_columns.clone(),
        };
        for (name, _) in &columns.chosen {
            if columns.names().filter(|other| is_within(name, other)).count() > 1 {
                return Err(CliError::new(Exit::Usage, format!("two options name the column {name:?}"))
                    .help("remove one of them"));
            }
        }
        Ok(Arc::new(Layout { columns: Arc::new(columns), partitions: read_partitions(inputs)? }))
    }

    /// Returns the cells that the path of an input gives to each of its rows. `input` is its name in messages.
    pub(super) fn partition(&self, input: &str) -> &[(String, Value)] {
        self.partitions.get(input).map_or(&[], Vec::as_slice)
    }
}

/// Reads the directories with names such as `year=2024`. As in pyarrow and DuckDB, a column has integers if all of its values are.
fn read_partitions(inputs: &[OsString]) -> Result<HashMap<String, Vec<(String, Value)>>, CliError> {
    let texts: Vec<_> = inputs.iter().map(read_partition).collect::<Result<_, _>>()?;
    let integer = |text: &str| text.parse::<i64>().ok().filter(|number| number.to_string() == text);
    let with_texts =
        texts.iter().flatten().filter(|(_, text)| text != MISSING_PARTITION && integer(text).is_none());
    let with_texts: HashSet<_> = with_texts.map(|(name, _)| name).collect();
    let to_cell = |(name, text): &(String, String)| {
        let value = match integer(text) {
            Some(number) if !with_texts.contains(name) => number.into(),
            _ if text == MISSING_PARTITION => Value::MISSING,
            _ => text.as_str().into(),
        };
        (name.clone(), value)
    };
    let partitions = inputs.iter().zip(&texts).filter(|(_, cells)| !cells.is_empty());
    Ok(partitions.map(|(input, cells)| (display_name(input), cells.iter().map(to_cell).collect())).collect())
}

fn read_partition(input: &OsString) -> Result<Vec<(String, String)>, CliError> {
    let directories = Path::new(input).parent().into_iter().flatten();
    let pairs = directories.filter_map(|directory| directory.to_str()?.split_once('='));
    let decode = |text| {
        percent_decode_str(text).decode_utf8().map(String::from).map_err(|_| {
            CliError::new(
                Exit::BadInput,
                format!("{}: the partition {text:?} is not UTF-8", display_name(input)),
            )
            .help("rename its directory")
        })
    };
    let mut cells: Vec<(String, String)> = Vec::new();
    for (name, text) in pairs.filter(|(name, _)| !name.is_empty()) {
        let cell = (decode(name)?, decode(text)?);
        cells.retain(|(outer, _)| *outer != cell.0);
        cells.push(cell);
    }
    Ok(cells)
}
