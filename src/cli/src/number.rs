//! Numbers on the command line: as they are, or as this program prints them.

use std::ops::RangeInclusive;

use crate::formatting::count;

/// A number of 0 or more: `1234567` or `1,234,567`.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    let grouped = text.contains(',');
    let well_grouped = || {
        let mut groups = text.split(',');
        groups.next().is_some_and(|first| (1..=3).contains(&first.len()))
            && groups.all(|group| group.len() == 3)
    };
    let digits: String = text.chars().filter(|character| *character != ',').collect();
    let plain = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    match plain && (!grouped || well_grouped()) {
        true => digits.parse().map_err(|_| format!("expected at most {}, found {text}", u64::MAX)),
        false => Err(format!("expected a number of 0 or more, such as 1234567 or 1,234,567, found {text}")),
    }
}

/// As [`parse`], but not 0.
pub(crate) fn parse_positive(text: &str) -> Result<u64, String> {
    match parse(text)? {
        0 => Err("expected a number of 1 or more, found 0".to_owned()),
        number => Ok(number),
    }
}

/// A parser of numbers in a range, written as for [`parse`].
pub(crate) fn within(range: RangeInclusive<u32>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    move |text| {
        let number = parse(text)?;
        u32::try_from(number).ok().filter(|number| range.contains(number)).ok_or_else(|| {
            let (least, most) = (range.start(), count(u64::from(*range.end())));
            format!("expected a number from {least} to {most}, found {text}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_printed_is_taken_back() {
        for number in [0, 7, 999, 1_000, 12_345, 1_234_567, u64::MAX] {
            assert_eq!(parse(&number.to_string()), Ok(number));
            assert_eq!(parse(&crate::formatting::count(number)), Ok(number));
        }
        for wrong in
            ["", ",", "1,00", ",100", "1000,000", "1,,000", "-1", "+1", "1.5", "one", "18446744073709551616"]
        {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
        assert!(parse_positive("0").is_err());
        let batch = within(1..=1_000_000);
        assert_eq!(batch("10,000"), Ok(10_000));
        for wrong in ["0", "1,000,001", "5,000,000,000", "-1"] {
            assert!(batch(wrong).is_err(), "{wrong}");
        }
    }
}
