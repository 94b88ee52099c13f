//! The code that the programs of this package share.

pub mod device;
pub mod sample;

/// Returns the value that the given `fraction` of `values` is below, or NaN if there are none.
pub fn quantile(mut values: Vec<f64>, fraction: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get((values.len() as f64 * fraction) as usize).copied().unwrap_or(f64::NAN)
}

/// Measures with a setting off and on, in alternating order. Each round has the result for `false` first.
///
/// # Errors
/// Returns the first error of `measure`.
pub fn interleave<T, E>(rounds: u16, measure: impl Fn(bool) -> Result<T, E>) -> Result<Vec<[T; 2]>, E> {
    let round = |number: u16| {
        let starts_on = number % 2 == 1;
        let first = measure(starts_on)?;
        let second = measure(!starts_on)?;
        Ok(if starts_on { [second, first] } else { [first, second] })
    };
    (0..rounds).map(round).collect()
}

/// Formats three cells of a table: the medians of `value` with a setting off and on, and the median of their ratios.
pub fn compare<T>(rounds: &[[T; 2]], precision: usize, value: fn(&T) -> f64) -> String {
    let [off, on] = [0, 1].map(|n| quantile(rounds.iter().map(|round| value(&round[n])).collect(), 0.5));
    let ratio = quantile(rounds.iter().map(|[off, on]| value(on) / value(off)).collect(), 0.5);
    format!("{off:.precision$} | {on:.precision$} | {ratio:.2}")
}
