//! Instants on the command line: `2h` ago, or `2026-11-30T12:00:00Z`.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::duration;

/// In microseconds since 1970, as those that follow.
pub(crate) fn now() -> i64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_1970.as_micros()).unwrap_or(i64::MAX)
}

/// A date with a time of day (RFC 3339), or how long ago it was.
pub(crate) fn parse(text: &str) -> Result<i64, String> {
    let ago = duration::parse(text).ok().and_then(|ago| i64::try_from(ago.as_micros()).ok());
    ago.map(|ago| now().saturating_sub(ago)).or_else(|| date_and_time(text)).ok_or_else(|| {
        format!(
            "expected how long ago, such as 30m, 2h or 7d, or a time such as 2026-11-30T12:00:00Z, found {text}"
        )
    })
}

/// `2026-11-30T12:00:00Z`, `2026-11-30 13:00:00.25+01:00`.
fn date_and_time(text: &str) -> Option<i64> {
    let (date, time) = text.split_once(['T', 't', ' '])?;
    let [year, month, day] = numbers(date, '-', [4, 2, 2])?;
    let (time, ahead) = match time.strip_suffix(['Z', 'z']) {
        Some(time) => (time, 0),
        None => {
            let (time, offset) = time.split_at_checked(time.rfind(['+', '-'])?)?;
            let [hours, minutes] = numbers(offset.get(1..)?, ':', [2, 2])?;
            let ahead = (hours < 24 && minutes < 60).then_some(hours * 60 + minutes)?;
            (time, if offset.starts_with('-') { -ahead } else { ahead })
        }
    };
    let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let [hour, minute, second] = numbers(time, ':', [2, 2, 2])?;
    let is_time = hour < 24 && minute < 60 && second <= 60;
    let seconds = days(year, month, day)? * 86_400 + hour * 3_600 + (minute - ahead) * 60 + second;
    is_time.then_some(seconds * 1_000_000 + micros(fraction)?)
}

/// Numbers of so many digits each, with a sign between them.
fn numbers<const N: usize>(text: &str, between: char, digits: [usize; N]) -> Option<[i64; N]> {
    let mut parts = text.split(between);
    let mut numbers = [0; N];
    for (number, digits) in numbers.iter_mut().zip(digits) {
        let part = parts.next().filter(|part| part.len() == digits && is_digits(part))?;
        *number = part.parse().ok()?;
    }
    parts.next().is_none().then_some(numbers)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Of the digits after the point. More than six say nothing to a log.
fn micros(fraction: &str) -> Option<i64> {
    let digits = fraction.chars().chain("000000".chars()).take(6).collect::<String>();
    if is_digits(fraction) { digits.parse().ok() } else { None }
}

/// From 1970 to a date that exists.
fn days(year: i64, month: i64, day: i64) -> Option<i64> {
    let leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let months = [31, if leap { 29 } else { 28 }, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let before = usize::try_from(month).ok()?.checked_sub(1)?;
    (1..=*months.get(before)?).contains(&day).then_some(())?;
    // Leap days of the years before this one.
    let last = year - 1;
    let leap_days = last.div_euclid(4) - last.div_euclid(100) + last.div_euclid(400);
    Some(year * 365 + leap_days + months.iter().take(before).sum::<i64>() + day - 719_528)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formatting::utc;

    #[test]
    fn what_is_printed_is_taken_back() {
        // Every 5 hours or so for some 500 years.
        for n in -300_000..600_000i64 {
            let micros = n * 18_061_000_123;
            assert_eq!(date_and_time(&utc(micros)), Some(micros), "{}", utc(micros));
        }
    }

    #[test]
    fn times_are_taken_in_every_zone_and_precision() {
        let noon = 1_796_040_000_000_000;
        for (text, after) in [
            ("2026-11-30T12:00:00Z", 0),
            ("2026-11-30t12:00:00z", 0),
            ("2026-11-30 12:00:00.5Z", 500_000),
            ("2026-11-30T12:00:00.123456789Z", 123_456),
            ("2026-11-30T13:30:00+01:30", 0),
            ("2026-11-29T23:00:01-13:00", 1_000_000),
            ("2026-12-01T00:00:00+12:00", 0),
        ] {
            assert_eq!(parse(text), Ok(noon + after), "{text}");
        }
    }

    #[test]
    fn a_duration_is_so_long_ago() {
        let now = parse("1ms").unwrap();
        let ago = now - parse("2h").unwrap();
        assert!((7_190_000_000..=7_200_000_000).contains(&ago), "{ago}");
    }

    #[test]
    fn what_is_no_time_is_refused() {
        for wrong in [
            "",
            "now",
            "2h ago",
            "2026-11-30",
            "12:00",
            "2026-11-30T12:00:00",
            "2026-11-30T12:00Z",
            "2026-13-01T12:00:00Z",
            "2026-00-01T12:00:00Z",
            "2026-02-29T12:00:00Z",
            "2026-11-31T12:00:00Z",
            "2026-11-30T24:00:00Z",
            "2026-11-30T12:60:00Z",
            "2026-11-30T12:00:00.Z",
            "2026-11-30T12:00:00.1aZ",
            "2026-11-30T12:00:00+1:00",
            "2026-11-30T12:00:00+01:60",
            "2026-1-30T12:00:00Z",
            "+026-11-30T12:00:00Z",
            "2026-11-30-1T12:00:00Z",
            "2026-11-30T12:00:00é",
            "2026-11-30T12:00:00Z+01:00",
        ] {
            let refused = parse(wrong);
            assert!(refused.is_err(), "{wrong}: {refused:?}");
        }
    }
}
