//! Sizes on the command line: `10GB`, or as this program prints them, `1.5 GiB`.

/// The units, and their bytes.
const UNITS: [(&str, u64); 9] = [
    ("B", 1),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];

/// Bytes, at least one.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    let split = text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let number = number.trim_end();
    let is_number = number.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let unit = UNITS.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(unit));
    let bytes =
        unit.filter(|_| is_number).and_then(|(_, unit)| Some(number.parse::<f64>().ok()? * unit as f64));
    match bytes {
        Some(bytes) if bytes >= 1.0 && bytes < u64::MAX as f64 => Ok(bytes as u64),
        _ => Err(format!("expected a number of bytes with its unit, such as 500MB or 10GiB, found {text}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_a_number_and_a_unit() {
        let sizes = [
            ("1B", 1),
            ("10GB", 10_000_000_000),
            ("10gb", 10_000_000_000),
            ("1.5 GiB", 3 << 29),
            ("2KiB", 2048),
        ];
        for (text, bytes) in sizes {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        for (bytes, shown) in [(3 << 29, "1.5 GiB"), (700, "700 B"), (1 << 20, "1.0 MiB")] {
            assert_eq!(crate::formatting::bytes(bytes), shown);
            assert_eq!(parse(shown), Ok(bytes));
        }
        for wrong in
            ["", "10", "GB", "0B", "0.5B", "-1GB", "1e3GB", "1.2.3GB", "infB", "10 XB", "1GB2", "20000000TB"]
        {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
