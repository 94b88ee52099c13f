//! The forms in which a collection accepts records.

use std::borrow::Cow;

use super::{Error, OperationRecord, Result};
use crate::batch::{AppendOptions, Batch};

impl Batch {
    /// Encodes operation records, so that they can be given a [producer](Self::producer) or a
    /// [condition](Self::condition) and appended to a [`Collection`](super::Collection).
    ///
    /// # Errors
    /// Returns [`Error::Record`] if a record cannot be encoded.
    pub fn encode(records: &[OperationRecord]) -> Result<Batch> {
        let mut batch = Batch::new();
        for (index, record) in records.iter().enumerate() {
            batch.try_push_with(|buffer| record.encode_into(buffer)).map_err(|error| Error::Record {
                index,
                id: record.id.chars().take(64).collect(),
                error,
            })?;
        }
        Ok(batch)
    }
}

/// The records of one append to a collection: a reference to a slice, array or vector of [`OperationRecord`]s,
/// or a [`Batch`] of [encoded](Batch::encode) ones.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a sequence of operation records",
    note = "pass `&[record]`, `&records` or a `Batch`"
)]
pub trait Operations {
    /// Returns the number of records, so that an oversized batch is rejected before it is encoded.
    #[doc(hidden)]
    fn count(&self) -> usize;

    /// Returns the records as a batch, without copying them if they already are one.
    #[doc(hidden)]
    fn to_batch(&self) -> Result<Cow<'_, Batch>>;

    /// Returns the options that replace the batch's own.
    #[doc(hidden)]
    fn options(&self) -> Option<&AppendOptions> {
        None
    }
}

macro_rules! impl_operations {
    ($to_batch:expr => $({$($generics:tt)*} $type:ty),*) => {$(
        impl<$($generics)*> Operations for $type {
            fn count(&self) -> usize {
                self.len()
            }

            fn to_batch(&self) -> Result<Cow<'_, Batch>> {
                $to_batch(self)
            }
        }
    )*};
}

impl_operations!(borrow => {} Batch, {} &Batch);
impl_operations!(encode => {} &[OperationRecord], {} &Vec<OperationRecord>, {const N: usize} &[OperationRecord; N]);

fn borrow(batch: &Batch) -> Result<Cow<'_, Batch>> {
    Ok(Cow::Borrowed(batch))
}

fn encode(records: &impl AsRef<[OperationRecord]>) -> Result<Cow<'_, Batch>> {
    Batch::encode(records.as_ref()).map(Cow::Owned)
}

impl<T: Operations> Operations for (T, &AppendOptions) {
    fn count(&self) -> usize {
        self.0.count()
    }

    fn to_batch(&self) -> Result<Cow<'_, Batch>> {
        self.0.to_batch()
    }

    fn options(&self) -> Option<&AppendOptions> {
        Some(self.1)
    }
}
