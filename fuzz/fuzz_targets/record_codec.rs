//! Checks that every valid operation record re-encodes to the same bytes.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use stratalog::ingest::RecordView;
use stratalog_fuzz as _; // Limits allocations.

fuzz_target!(|data: &[u8]| {
    let payload = Bytes::copy_from_slice(data);
    let Ok(view) = RecordView::decode(payload) else { return };
    let record = view.to_record();
    let mut encoded = Vec::new();
    record.encode_into(&mut encoded).unwrap();
    assert_eq!(encoded, data, "the record encoding is not canonical");
    assert_eq!(record.encoded_bytes(), Ok(data.len()));
    if let Some(metadata) = view.metadata() {
        for (key, value) in metadata.iter() {
            let actual = metadata.get(key).unwrap();
            assert_eq!(actual.to_value(), value.to_value(), "duplicate metadata key");
        }
    }
});
