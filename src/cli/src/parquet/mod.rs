//! Parquet files of operation records. Only the options and format detection are built without the
//! `parquet` feature.
//!
//! Rows are converted with the `parquet` crate's column readers and writers. Its Arrow interface would
//! add six crates to the build.

#[cfg(feature = "parquet")]
mod column;
#[cfg(feature = "parquet")]
pub(crate) mod read;
#[cfg(feature = "parquet")]
pub(crate) mod write;

use std::fs::File;
use std::io::Read;

/// The first bytes of a Parquet file.
pub(crate) const MAGIC: &[u8; 4] = b"PAR1";

const HEADING: &str = "Parquet options";

/// Options that map the columns of a Parquet file to the fields of a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(crate) struct ColumnArgs {
    /// Column of string or integer IDs; defaults to "id"
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    id_column: Option<String>,
    /// Column of vectors; defaults to "embedding"
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    embedding_column: Option<String>,
    /// Column of documents; defaults to "document"
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    document_column: Option<String>,
    /// Store these columns as metadata even if they are named after a field, such as "operation"
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', help_heading = HEADING)]
    metadata_columns: Vec<String>,
    /// Leave out these columns
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', help_heading = HEADING)]
    exclude_columns: Vec<String>,
}

/// Returns whether a file that has just been opened is in the Parquet format.
pub(crate) fn is_parquet(mut file: &File) -> bool {
    let mut magic = [0; 4];
    file.read_exact(&mut magic).is_ok() && magic == *MAGIC
}
