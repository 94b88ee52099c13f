//! Whether a log holds the records of an input and nothing else.

use stratalog::Log;

use super::encoder::Encoder;
use super::lines::Lines;
use crate::error::{CliError, Exit};

/// Compares all records of the log with `lines`, which begin with them. Returns their number.
///
/// # Errors
/// A line is not a record, a record of the log can't be read, or the two differ.
pub(crate) fn compare(log: &Log, lines: &mut Lines, encoder: &mut Encoder) -> Result<u64, CliError> {
    let (mut text, mut payload, mut records) = (Vec::new(), Vec::new(), 0);
    for record in log.reader(..)? {
        let record = record?;
        text.clear();
        payload.clear();
        let Some(line) = lines.next_line(&mut text)? else {
            let message = format!("the input ends after {records} records, the log has more");
            return Err(CliError::new(Exit::Failed, message));
        };
        let stream = encoder.line(&text, &line, &mut payload)?;
        if stream != record.stream || payload != record.payload {
            let message =
                format!("{line}: expected the record at SeqId {}, found another one", record.seq_id);
            return Err(CliError::new(Exit::Failed, message));
        }
        records += 1;
    }
    Ok(records)
}
