//! A stream's id is a UUID, as text too.

use stratalog::StreamId;

#[test]
fn a_stream_id_is_shown_as_it_is_parsed() {
    let text = "00112233-4455-6677-8899-aabbccddeeff";
    let id: StreamId = text.parse().unwrap();
    assert_eq!(id.to_string(), text);
    assert_eq!("00112233445566778899AABBCCDDEEFF".parse::<StreamId>().unwrap(), id);
}

#[test]
fn what_is_not_a_uuid_is_refused_with_what_was_found() {
    for bad in [
        "",
        "x",
        "+0112233445566778899aabbccddeeff",
        "0011223-34455-6677-8899-aabbccddeeff0",
        "ä0112233445566778899aabbccddeef",
    ] {
        let error = bad.parse::<StreamId>().unwrap_err().to_string();
        assert!(error.contains("expected a UUID"), "{error}");
    }
}
