//! The binary decoder rejects malformed input without panicking.

use arbtest::arbtest;
use bytes::Bytes;

use crate::ingest::records::arbitrary;
use stratalog::ingest::{DecodeError, MetadataValue, OperationRecord, RecordView};
use testkit::records::{complete_record, edge_cases};

fn encode(record: &OperationRecord) -> Vec<u8> {
    let mut out = Vec::new();
    record.encode_into(&mut out).unwrap();
    out
}

fn decode(bytes: impl Into<Vec<u8>>) -> Result<RecordView, DecodeError> {
    RecordView::decode(Bytes::from(bytes.into()))
}

/// Asserts that `bytes` is either rejected or re-encodes to the same bytes.
fn check_canonical(bytes: &[u8]) {
    if let Ok(view) = decode(bytes) {
        assert_eq!(encode(&view.to_record()), bytes);
    }
}

/// Builds an encoded record from raw metadata bytes.
fn with_metadata(metadata: &[u8]) -> Vec<u8> {
    let mut bytes = encode(&OperationRecord::add("a"));
    bytes[3] = 8;
    bytes[20..24].copy_from_slice(&(metadata.len() as u32).to_le_bytes());
    bytes.extend_from_slice(metadata);
    bytes
}

fn decode_error(bytes: impl Into<Vec<u8>>) -> (usize, &'static str, String) {
    match decode(bytes).unwrap_err() {
        DecodeError::Malformed { position, expected, found } => (position, expected, found),
        other => panic!("{other}"),
    }
}

#[test]
fn truncated_record_is_rejected() {
    for (name, record) in edge_cases() {
        let bytes = encode(&record);
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "{name}, {len} bytes");
        }
    }
}

#[test]
fn trailing_bytes_are_rejected() {
    let mut bytes = encode(&complete_record());
    let end = bytes.len();
    bytes.push(0);
    assert_eq!(decode_error(bytes), (end, "the end of the record", "byte 0x00".into()));
}

#[test]
fn single_byte_mutation_is_rejected_or_canonical() {
    let bytes = encode(&complete_record());
    for offset in 0..bytes.len() {
        for change in testkit::thinned(1..=255, 7) {
            let mut changed = bytes.clone();
            changed[offset] ^= change;
            check_canonical(&changed);
        }
    }
}

#[test]
fn newer_version_is_reported_as_unsupported() {
    let mut bytes = encode(&complete_record());
    bytes[0] = 2;
    let error = decode(bytes).unwrap_err();
    assert_eq!(error, DecodeError::UnsupportedVersion { found: 2, supported: 1 });
    assert!(error.to_string().contains("newer"));
    assert_eq!(decode([9]).unwrap_err(), DecodeError::UnsupportedVersion { found: 9, supported: 1 });
}

#[test]
fn foreign_data_is_reported_as_malformed() {
    for other in [&b"hello"[..], b"{\"id\":\"a\"}", b"\n\x05hello", b"\xff\xff"] {
        let (position, expected, found) = decode_error(other);
        assert_eq!((position, expected, found), (0, "version 1", other[0].to_string()));
    }
}

#[test]
fn zeroed_or_empty_payload_is_rejected() {
    assert_eq!(decode_error([0; 64]), (0, "version 1", "0".into()));
    assert_eq!(decode_error([]).0, 0);
}

#[test]
fn invalid_header_reports_position() {
    let cases = [
        (1, 5, 1, "an operation, 0 to 4"),
        (2, 3, 2, "an encoding, 0 to 2"),
        (2, 0, 2, "an encoding for the embedding"),
        (3, 0x1f, 3, "flags within mask 0x0f"),
        (3, 0x0e, 8, "size 0 for an absent field"),
        (3, 0x0d, 12, "size 0 for an absent field"),
        (3, 0x0b, 16, "size 0 for an absent field"),
        (3, 0x07, 20, "size 0 for an absent field"),
        (6, 1, 4, "an id of at most 65535 bytes"),
    ];
    for (offset, byte, position, expected) in cases {
        let mut bytes = encode(&complete_record());
        bytes[offset] = byte;
        let error = decode_error(bytes);
        assert_eq!((error.0, error.1), (position, expected), "byte {offset} is {byte}");
    }
}

#[test]
fn oversized_length_is_rejected_before_allocating() {
    for offset in [8, 12, 16, 20] {
        let mut bytes = encode(&complete_record());
        bytes[offset..offset + 4].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(decode(bytes).is_err(), "{offset}");
    }
    let max_count = u32::MAX.to_le_bytes();
    assert_eq!(decode_error(with_metadata(&max_count)).1, "a count of metadata entries");
    for (tag, expected) in [
        (1, "a string"),
        (5, "a count of strings"),
        (6, "a count of ints"),
        (7, "a count of floats"),
        (8, "a count of bools"),
        (9, "a count of indices and values"),
        (10, "a count of indices and values"),
    ] {
        let metadata = [&[1, 0, 0, 0, 0, 0, tag][..], &max_count].concat();
        let (position, description, found) = decode_error(with_metadata(&metadata));
        assert_eq!((position, description), (25 + 7, expected));
        assert_eq!(found, "4294967295 with only 0 bytes remaining");
    }
}

#[test]
fn invalid_utf8_reports_position() {
    let mut bytes = encode(&OperationRecord::add("ab").document("cd").uri("ef"));
    for offset in 24..30 {
        let original = bytes[offset];
        bytes[offset] = 0xff;
        let (position, _, found) = decode_error(bytes.clone());
        assert_eq!((position, found.as_str()), (offset, "invalid UTF-8 byte 0xff"));
        bytes[offset] = original;
    }
    // A multi-byte character must not span two fields.
    let mut bytes = encode(&OperationRecord::add("é").document(""));
    bytes[4] = 1;
    bytes[12] = 1;
    assert_eq!(decode_error(bytes).1, "the id");
    assert_eq!(decode_error(with_metadata(&[1, 0, 0, 0, 1, 0, 0, 0xff])).1, "a metadata key");
}

#[test]
fn malformed_metadata_is_rejected() {
    let with_entry = |entry: &[u8]| with_metadata(&[&[1, 0, 0, 0][..], entry].concat());
    assert_eq!(decode_error(with_metadata(&[])).1, "a count of metadata entries");
    assert_eq!(decode_error(with_metadata(&[0, 0, 0, 0, 7])).1, "the end of the metadata");
    assert_eq!(decode_error(with_entry(&[0, 0, 11])).1, "the type of a metadata value, 0 to 10");
    assert_eq!(decode_error(with_entry(&[0, 0, 4, 2])).1, "a bool, 0 or 1");
    let bools = decode_error(with_entry(&[0, 0, 8, 2, 0, 0, 0, 1, 3]));
    assert_eq!(bools, (25 + 4 + 8, "a bool, 0 or 1", "3".into()));
    let indices = [0, 0, 9, 2, 0, 0, 0, 4, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(decode_error(with_entry(&indices)), (25 + 4 + 11, "a strictly ascending index", "4".into()));
}

#[test]
fn duplicate_key_is_rejected() {
    for count in [2u32, 16, 17, 5000] {
        let mut metadata = count.to_le_bytes().to_vec();
        for number in (1..count).chain([1]) {
            metadata.extend_from_slice(&[4, 0, 0]);
            metadata.extend_from_slice(format!("{number:04}").as_bytes());
        }
        let (position, expected, _) = decode_error(with_metadata(&metadata));
        assert_eq!(expected, "a unique metadata key");
        assert_eq!(position, 25 + 4 + 7 * (count as usize - 1));
    }
}

#[test]
fn too_many_metadata_entries_are_rejected() {
    let metadata = [&65_537u32.to_le_bytes()[..], &[0; 3 * 65_537]].concat();
    assert_eq!(decode_error(with_metadata(&metadata)).1, "at most 65536 metadata entries");
}

#[test]
fn duplicate_check_is_not_quadratic() {
    let prefix = "x".repeat(200);
    let entries = (0..65_536).map(|i| (format!("{prefix}{i}"), MetadataValue::Null));
    let metadata = stratalog::ingest::Metadata::try_from(entries.collect::<Vec<_>>()).unwrap();
    let bytes = encode(&OperationRecord::add("a").metadata(metadata));
    let start = std::time::Instant::now();
    decode(bytes).unwrap();
    // Comparing every key with every other would take minutes.
    assert!(start.elapsed().as_secs() < 10);
}

#[test]
fn arbitrary_bytes_are_rejected_or_canonical() {
    arbtest(|u| {
        check_canonical(&arbitrary::list(u, 200, |u| u.arbitrary())?);
        Ok(())
    })
    .budget_ms(1_000);
}

#[test]
fn arbitrary_truncated_record_is_rejected() {
    arbtest(|u| {
        let bytes = encode(&arbitrary::record(u)?);
        (0..bytes.len()).for_each(|len| assert!(decode(&bytes[..len]).is_err()));
        Ok(())
    })
    .budget_ms(1_000);
}

#[test]
fn arbitrary_mutation_is_rejected_or_canonical() {
    arbtest(|u| {
        let mut bytes = encode(&arbitrary::record(u)?);
        for _ in 0..u.int_in_range(1..=3)? {
            let offset = u.choose_index(bytes.len())?;
            bytes[offset] = u.arbitrary()?;
        }
        check_canonical(&bytes);
        Ok(())
    })
    .budget_ms(1_000);
}
