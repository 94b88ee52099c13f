//! Bytes of the log as memory that Python reads in place.
#![allow(unsafe_code, reason = "the buffer protocol exchanges raw pointers")]

use std::ffi::c_int;

use bytes::Bytes;
use pyo3::ffi;
use pyo3::prelude::*;

/// Read-only memory, for `numpy.frombuffer` and `memoryview`. It stays valid, and a mapped segment stays mapped,
/// for as long as anything looks at it.
#[pyclass(frozen, module = "stratalog._native")]
pub(crate) struct Memory(pub(crate) Bytes);

#[pymethods]
impl Memory {
    fn __len__(&self) -> usize {
        self.0.len()
    }

    /// Shows the bytes to a reader.
    ///
    /// # Safety
    /// Called by the interpreter, with a `view` that it may write to.
    unsafe fn __getbuffer__(slf: Bound<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let bytes = &slf.get().0;
        let (start, len) = (bytes.as_ptr().cast_mut().cast(), bytes.len() as ffi::Py_ssize_t);
        // SAFETY: the bytes don't move while `slf` lives, and the view holds a reference to it. They are shown
        // for reading only. `view` is the interpreter's.
        let filled = unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), start, len, 1, flags) };
        if filled == 0 { Ok(()) } else { Err(PyErr::fetch(slf.py())) }
    }
}
