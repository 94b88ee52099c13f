//! Safe use of the interpreter around signals and shutdown.
//!
//! Before version 3.14, Python calls `pthread_exit` in any thread that needs the GIL during finalization, and
//! unwinding through Rust frames aborts the process. Any bytecode can release the GIL, so this crate runs
//! Python code only through [`call`] and [`iterate`].
#![allow(unsafe_code, reason = "PyO3 omits these functions or declares them as non-unwinding")]

use std::ffi::c_ulong;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::{mem, thread};

use pyo3::exceptions::PyRuntimeError;
use pyo3::ffi::PyObject;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

unsafe extern "C-unwind" {
    fn PyObject_CallObject(function: *mut PyObject, args: *mut PyObject) -> *mut PyObject;
    fn PyObject_GetIter(iterable: *mut PyObject) -> *mut PyObject;
    fn PyIter_Next(iterator: *mut PyObject) -> *mut PyObject;
    safe fn PyThread_get_thread_ident() -> c_ulong;
}

static MAIN_THREAD: AtomicUsize = AtomicUsize::new(0);
static EXITING: AtomicBool = AtomicBool::new(false);

/// Records the identifier of the thread that handles signals and finalizes the interpreter.
#[pyfunction]
pub(crate) fn set_main_thread(ident: usize) {
    MAIN_THREAD.store(ident, Ordering::Relaxed);
}

pub(crate) fn is_main_thread() -> bool {
    PyThread_get_thread_ident() as usize == MAIN_THREAD.load(Ordering::Relaxed)
}

/// Records that the package's exit handler is about to close all logs.
#[pyfunction]
pub(crate) fn begin_exit() {
    EXITING.store(true, Ordering::SeqCst);
}

/// Returns whether the interpreter is exiting without waiting for the current thread.
#[pyfunction]
pub(crate) fn is_thread_abandoned() -> bool {
    EXITING.load(Ordering::SeqCst) && !is_main_thread()
}

pub(crate) fn is_finalizing() -> bool {
    // SAFETY: This function may be called at any time, without the GIL.
    unsafe { pyo3::ffi::Py_IsInitialized() == 0 }
}

/// Like `Python::attach`, but fails instead of panicking during finalization.
pub(crate) fn attach<T>(run: impl FnOnce(Python<'_>) -> PyResult<T>) -> PyResult<T> {
    Python::try_attach(run).unwrap_or_else(|| Err(PyRuntimeError::new_err("the interpreter is exiting")))
}

/// Calls a Python function. If finalization starts meanwhile, the thread sleeps until the process exits.
pub(crate) fn call<'py>(
    function: &Bound<'py, PyAny>,
    args: impl IntoPyObject<'py, Output = Bound<'py, PyTuple>>,
) -> PyResult<Bound<'py, PyAny>> {
    let args = args.into_pyobject(function.py()).map_err(Into::<PyErr>::into)?;
    // SAFETY: The GIL is held, both objects are alive, and `args` is a tuple.
    let result = guarded(|| unsafe { PyObject_CallObject(function.as_ptr(), args.as_ptr()) });
    // SAFETY: The call returns a new reference, or null with an exception set.
    unsafe { Bound::from_owned_ptr_or_err(function.py(), result) }
}

/// Iterates over a Python object, such as a generator, with the same protection as [`call`].
pub(crate) fn iterate<'py>(
    iterable: &Bound<'py, PyAny>,
) -> PyResult<impl Iterator<Item = PyResult<Bound<'py, PyAny>>>> {
    let py = iterable.py();
    // SAFETY: The GIL is held and the object is alive. The call returns a new reference, or null with an exception set.
    let iterator =
        unsafe { Bound::from_owned_ptr_or_err(py, guarded(|| PyObject_GetIter(iterable.as_ptr()))) }?;
    Ok(std::iter::from_fn(move || {
        // SAFETY: The GIL is held and the object is an iterator. The call returns a new reference or null.
        let item = unsafe { Bound::from_owned_ptr_or_opt(py, guarded(|| PyIter_Next(iterator.as_ptr()))) };
        item.map(Ok).or_else(|| PyErr::take(py).map(Err))
    }))
}

fn guarded(run: impl FnOnce() -> *mut PyObject) -> *mut PyObject {
    let guard = ParkOnUnwind;
    let result = run();
    mem::forget(guard);
    result
}

/// A Python function for another thread, which waits for the GIL to drop it.
///
/// Without the GIL, PyO3 queues the object under a global lock. A child that is forked at that moment would inherit
/// the lock, and hang.
pub(crate) struct Function(pub(crate) Option<Py<PyAny>>);

impl Drop for Function {
    fn drop(&mut self) {
        Python::try_attach(|_| self.0 = None);
    }
}

struct ParkOnUnwind;

impl Drop for ParkOnUnwind {
    fn drop(&mut self) {
        loop {
            thread::park();
        }
    }
}
