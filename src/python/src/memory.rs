//! Exposes log data through Python's buffer protocol.
#![allow(unsafe_code, reason = "the buffer protocol exchanges raw pointers")]

use std::ffi::c_int;

use bytes::Bytes;
use pyo3::ffi;
use pyo3::prelude::*;

/// A read-only buffer for `numpy.frombuffer` and `memoryview`.
///
/// With mapped reads, the underlying segment stays mapped for as long as any view of the buffer exists.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Memory(pub(crate) Bytes);

#[pymethods]
impl Memory {
    fn __len__(&self) -> usize {
        self.0.len()
    }

    /// Fills in a read-only view of the bytes.
    ///
    /// # Safety
    ///
    /// `view` must be valid for writes.
    unsafe fn __getbuffer__(slf: Bound<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let bytes = &slf.get().0;
        let ptr = bytes.as_ptr().cast_mut().cast();
        let len = bytes.len() as ffi::Py_ssize_t;
        // SAFETY: The bytes do not move while `slf` is alive, and the read-only view holds a reference to it.
        // The interpreter passes a valid `view`.
        let status = unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), ptr, len, 1, flags) };
        if status == 0 { Ok(()) } else { Err(PyErr::fetch(slf.py())) }
    }
}
