//! Durations on the command line: `200ms`, `2s`, `30d`.

use std::time::Duration;

/// The units, in milliseconds.
const UNITS: [(&str, u64); 5] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// A duration above zero.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let expected = || "expected a duration above zero, such as 200ms, 2s, 30m, 12h or 7d".to_owned();
    let split = text.find(|c: char| !c.is_ascii_digit()).ok_or_else(expected)?;
    let (number, unit) = text.split_at(split);
    let number: u32 = number.parse().map_err(|_| expected())?;
    let (_, millis) = UNITS.into_iter().find(|(name, _)| *name == unit).ok_or_else(expected)?;
    match u64::from(number) * millis {
        0 => Err(expected()),
        millis => Ok(Duration::from_millis(millis)),
    }
}
