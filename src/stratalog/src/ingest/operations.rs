//! The forms in which a collection accepts records.

use std::borrow::Cow;

use super::record::OperationRecord;
use crate::batch::{AppendOptions, Batch};
use crate::{Error, Result};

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

/// The records of one append to a collection: a slice, array or vector of [`OperationRecord`]s, or a [`Batch`] of
/// [encoded](Batch::encode) ones.
///
/// This trait is sealed, so other crates cannot implement it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a sequence of operation records",
    note = "pass `[record]`, `&records` or a `Batch`"
)]
pub trait Operations: Encode {}

/// The methods of [`Operations`]. Other crates cannot name this trait, which seals that one.
pub trait Encode {
    /// Returns the number of records, so that an oversized batch is rejected before it is encoded.
    fn count(&self) -> usize;

    /// Returns the records as a batch, without copying them if they already are one.
    fn to_batch(&self) -> Result<Cow<'_, Batch>>;

    /// Returns the options that replace the batch's own.
    fn options(&self) -> Option<&AppendOptions> {
        None
    }
}

macro_rules! impl_operations {
    ($to_batch:expr => $({$($generics:tt)*} $type:ty),*) => {$(
        impl<$($generics)*> Operations for $type {}

        impl<$($generics)*> Encode for $type {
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
impl_operations!(encode => {} Vec<OperationRecord>, {const N: usize} [OperationRecord; N]);

fn borrow(batch: &Batch) -> Result<Cow<'_, Batch>> {
    Ok(Cow::Borrowed(batch))
}

fn encode(records: &impl AsRef<[OperationRecord]>) -> Result<Cow<'_, Batch>> {
    Batch::encode(records.as_ref()).map(Cow::Owned)
}

#[doc(hidden)]
impl<T: Operations> Operations for (T, &AppendOptions) {}

impl<T: Operations> Encode for (T, &AppendOptions) {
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
