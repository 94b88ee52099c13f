//! Enforces the limits of a batch while it is built. A small Python value can stand for more data than fits in memory.

use pyo3::prelude::*;
use pyo3::types::{PyList, PyString};
use stratalog::ingest::Ingest;
use stratalog::{Error, Resource};

use crate::errors::{exception, with_record_index};
use crate::interpreter;

/// The limits of a batch, and a lower bound of its size so far.
#[derive(Clone)]
pub(crate) struct Room {
    max_records: usize,
    max_bytes: u64,
    used_bytes: u64,
}

impl Room {
    pub(crate) fn of(ingest: &Ingest) -> Self {
        Room { max_records: ingest.max_batch_size(), max_bytes: ingest.max_batch_bytes(), used_bytes: 0 }
    }

    pub(crate) fn unlimited() -> Self {
        Room { max_records: usize::MAX, max_bytes: u64::MAX, used_bytes: 0 }
    }

    pub(crate) fn check_count(&self, records: usize) -> PyResult<()> {
        if records > self.max_records {
            return Err(exception(Error::BatchSize { size: records as u64, limit: self.max_records as u64 }));
        }
        Ok(())
    }

    /// Accounts for `count` items of at least `size` bytes. Call this before copying them.
    pub(crate) fn take(&mut self, count: usize, size: usize) -> PyResult<()> {
        self.used_bytes = self.with(count, size);
        if self.used_bytes > self.max_bytes {
            let resource = Resource::BatchBytes;
            return Err(exception(Error::Limit { resource, size: self.used_bytes, limit: self.max_bytes }));
        }
        Ok(())
    }

    /// Returns whether [`take`](Self::take) would succeed.
    pub(crate) fn fits(&self, count: usize, size: usize) -> bool {
        self.with(count, size) <= self.max_bytes
    }

    fn with(&self, count: usize, size: usize) -> u64 {
        self.used_bytes.saturating_add((count as u64).saturating_mul(size as u64))
    }

    /// Accounts for a string, and copies it.
    pub(crate) fn string(&mut self, text: &Bound<'_, PyString>) -> PyResult<String> {
        self.take(text.len()?, 1)?;
        Ok(text.to_str()?.to_owned())
    }

    /// Replaces the lower bound with the size of what has been encoded.
    pub(crate) fn settle(&mut self, batch: &stratalog::Batch) -> PyResult<()> {
        self.used_bytes = 0;
        self.take(batch.frame_bytes(), 1)
    }

    /// Calls `add` with each item of an iterable and its index, until there are too many.
    pub(crate) fn for_each<'py>(
        &mut self,
        items: &Bound<'py, PyAny>,
        mut add: impl FnMut(&mut Room, usize, Bound<'py, PyAny>) -> PyResult<()>,
    ) -> PyResult<()> {
        self.check_count(items.cast::<PyList>().map_or(0, PyListMethods::len))?;
        interpreter::iterate(items)?.enumerate().try_for_each(|(index, item)| {
            self.check_count(index + 1)?;
            add(self, index, item?)
        })
    }

    /// Blames the record at `index` for an error, unless the batch is merely too large.
    pub(crate) fn blame(&self, py: Python<'_>, index: usize, error: PyErr) -> PyErr {
        if self.used_bytes > self.max_bytes { error } else { with_record_index(py, index, error) }
    }
}
