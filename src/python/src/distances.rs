//! Compares vectors for the stores.
//!
//! NumPy would copy each to 64-bit floats first, and give up the GIL for each step. A vector here is the bytes of its
//! little-endian 32-bit floats.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::record::numpy;

type Vector = [[u8; 4]];

/// The number of independent sums, which the compiler can keep in vector registers.
const LANES: usize = 8;

/// Returns the square of a vector's length, which is infinite if a 32-bit float cannot hold it.
#[pyfunction]
pub(crate) fn squared_length(vector: &[u8]) -> f32 {
    let numbers = vector.as_chunks().0;
    sum(numbers, numbers, |a, _| a * a) as f32
}

/// Returns the distance from `vector` of each of the joined `embeddings`, as an array of float64.
#[pyfunction]
pub(crate) fn exact_distances<'py>(
    py: Python<'py>,
    distance: &str,
    vector: &[u8],
    embeddings: &[u8],
) -> PyResult<Bound<'py, PyAny>> {
    let query = vector.as_chunks().0;
    if query.is_empty() || !embeddings.len().is_multiple_of(size_of_val(query)) {
        return Err(PyValueError::new_err("the embeddings do not have the dimensions of the vector"));
    }
    let length = |vector| sum(vector, vector, |a, _| a * a).sqrt();
    let product = |row| sum(row, query, |a, b| a * b);
    let query_length = length(query);
    let measure = |row| match distance {
        "l2" => sum(row, query, |a, b| (a - b) * (a - b)).sqrt(),
        "inner_product" => -product(row),
        _ => match query_length * length(row) {
            0.0 => 1.0,
            lengths => 1.0 - product(row) / lengths,
        },
    };
    let rows = embeddings.as_chunks().0.chunks_exact(query.len());
    numpy(py, rows.map(measure).flat_map(f64::to_le_bytes).collect(), "<f8")
}

/// Adds up `term` over the numbers of two vectors.
fn sum(a: &Vector, b: &Vector, term: impl Fn(f64, f64) -> f64) -> f64 {
    let term = |a: &[u8; 4], b: &[u8; 4]| term(f32::from_le_bytes(*a).into(), f32::from_le_bytes(*b).into());
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<LANES>(), b.as_chunks::<LANES>());
    let mut sums = [0.0; LANES];
    for (a, b) in a.iter().zip(b) {
        for lane in 0..LANES {
            sums[lane] += term(&a[lane], &b[lane]);
        }
    }
    sums.into_iter().chain(a_rest.iter().zip(b_rest).map(|(a, b)| term(a, b))).sum()
}
