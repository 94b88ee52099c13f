//! Checks that every valid JSON line round-trips through JSON and through the binary codec.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use stratalog::ingest::{RecordView, parse_line, write_line};
use stratalog_fuzz as _; // Limits allocations.

fuzz_target!(|data: &[u8]| {
    let Ok(line) = parse_line(data) else { return };
    let mut json = Vec::new();
    write_line(&mut json, line.envelope(), &line.record).unwrap();
    let reparsed = parse_line(&json).unwrap();
    assert_eq!(reparsed, line);
    let mut second_json = Vec::new();
    write_line(&mut second_json, reparsed.envelope(), &reparsed.record).unwrap();
    assert_eq!(second_json, json, "equal records must serialize identically");

    let mut payload = Vec::new();
    if line.record.encode_into(&mut payload).is_ok() {
        let view = RecordView::decode(Bytes::from(payload)).unwrap();
        assert_eq!(view.to_record(), line.record);
    }
});
