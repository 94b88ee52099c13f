//! Round trips and output format of JSON Lines.

use arbtest::arbtest;

use crate::ingest::records::arbitrary;
use stratalog::ingest::{
    Embedding, Encoding, Envelope, JsonLine, MetadataValue, OperationRecord, parse_line, write_line,
};
use stratalog::{LogOffset, SeqId};
use testkit::records::{complete_record, edge_cases};

fn write(envelope: Envelope<'_>, record: &OperationRecord) -> String {
    let mut out = Vec::new();
    write_line(&mut out, envelope, record).unwrap();
    String::from_utf8(out).unwrap()
}

fn assert_round_trip(record: &OperationRecord, name: &str) {
    let text = write(Envelope::default(), record);
    let line = parse_line(text.as_bytes()).unwrap_or_else(|error| panic!("{name}: {error}\n{text}"));
    assert_eq!(line.record, *record, "{name}: {text}");
    assert_eq!(line.envelope(), Envelope::default());
    assert_eq!(text.find('\n'), Some(text.len() - 1), "{name}: one line");
    assert!(serde_json::from_str::<serde_json::Value>(&text).is_ok(), "{name}: {text}");
}

fn parse(text: &str) -> JsonLine {
    parse_line(text.as_bytes()).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

/// Parses `json` as a metadata value.
fn value(json: &str) -> MetadataValue {
    let line = parse(&format!(r#"{{"id":"a","operation":"ADD","metadata":{{"k":{json}}}}}"#));
    line.record.metadata.unwrap().get("k").unwrap().clone()
}

fn embedding(json: &str) -> Vec<f32> {
    let line = parse(&format!(r#"{{"id":"a","operation":"ADD","embedding":{json}}}"#));
    match line.record.embedding.unwrap() {
        Embedding::F32(values) => values,
        other => panic!("{other:?}"),
    }
}

#[test]
fn edge_cases_round_trip() {
    for (name, record) in edge_cases() {
        assert_round_trip(&record, name);
    }
}

#[test]
fn output_matches_golden_line() {
    let envelope = Envelope::new().collection("c").seq_id(SeqId(7)).log_offset(LogOffset(3)).unix_micros(-5);
    let expected = concat!(
        r#"{"collection":"c","seq_id":7,"log_offset":3,"unix_micros":-5,"id":"id-1","operation":"UPSERT","#,
        r#""embedding":[1.0,-2.5,0.0],"document":"text","uri":"file:///x","metadata":{"#,
        r#""null":null,"str":"é\u0000","int":-9223372036854775808,"float":-0.0,"bool":true,"#,
        r#""strs":["x",""],"ints":[1,-2],"floats":[0.5,-2.25],"bools":[false,true],"#,
        r##""sparse":{"#type":"sparse_vector","indices":[0,7,4294967295],"values":[0.5,-0.0,2.0]},"##,
        r##""tokens":{"#type":"sparse_vector","indices":[3,9],"values":[1.0,2.0],"tokens":["a","ß"]}}}"##,
        "\n"
    );
    assert_eq!(write(envelope, &complete_record()), expected);
    let line = parse(expected);
    assert_eq!(line.envelope(), envelope);
    assert_eq!(line.record, complete_record());
}

#[test]
fn special_values_are_tagged() {
    let special = OperationRecord::add("a")
        .embedding([f32::from_bits(0x7fc0_0001), 0.5])
        .metadata_entry("nan", f64::from_bits(0xfff8_0000_0000_0001))
        .metadata_entry("none", Vec::<i64>::new());
    let expected = concat!(
        r##"{"id":"a","operation":"ADD","embedding":[{"#type":"f32_bits","bits":"7fc00001"},0.5],"##,
        r##""metadata":{"nan":{"#type":"f64_bits","bits":"fff8000000000001"},"##,
        r##""none":{"#type":"int_list","values":[]}}}"##,
        "\n"
    );
    assert_eq!(write(Envelope::default(), &special), expected);

    let integers = OperationRecord::add("a").embedding([1i32, -2]);
    let expected = r#"{"id":"a","operation":"ADD","encoding":"INT32","embedding":[1,-2]}"#;
    assert_eq!(write(Envelope::default(), &integers).trim_end(), expected);

    let encoding_only = OperationRecord::delete("a").encoding(Encoding::Float32);
    let expected = r#"{"id":"a","operation":"DELETE","encoding":"FLOAT32"}"#;
    assert_eq!(write(Envelope::default(), &encoding_only).trim_end(), expected);
}

#[test]
fn noncanonical_json_is_accepted() {
    let line = concat!(
        r#"  {"metadata": {"page": 3, "ok": true}, "document": "caf\u00e9 \ud83e\udd80", "#,
        r#""embedding": [ -0.0807226 , 6e-2,1, -2.32481e-08 ], "operation": "ADD", "id": "a" } "#,
        "\r\n"
    );
    let record = parse(line).record;
    let expected = OperationRecord::add("a")
        .embedding([-0.0807226f32, 0.06, 1.0, -2.32481e-8])
        .document("café 🦀")
        .metadata_entry("page", 3i64)
        .metadata_entry("ok", true);
    assert_eq!(record, expected);
}

#[test]
fn null_fields_are_treated_as_absent() {
    let line = concat!(
        r#"{"collection":null,"seq_id":null,"log_offset":null,"id":"a","operation":"DELETE","#,
        r#""encoding":null,"embedding":null,"document":null,"uri":null,"metadata":null}"#
    );
    let line = parse(line);
    assert_eq!(line.record, OperationRecord::delete("a"));
    assert_eq!(line.envelope(), Envelope::default());
}

#[test]
fn f32_is_not_rounded_twice() {
    // This is just above the midpoint between 1 and the next f32. Parsing it as f64 would round it to the
    // midpoint, and converting that to f32 would round down to 1.
    let literal = "1.00000005960464477539062500000000000001";
    assert_eq!(embedding(&format!("[{literal}]")), [1.0 + f32::EPSILON]);
    assert_eq!(literal.parse::<f64>().unwrap() as f32, 1.0);
    let sparse = format!(r##"{{"#type":"sparse_vector","indices":[1],"values":[{literal}]}}"##);
    let MetadataValue::SparseVector(sparse) = value(&sparse) else { panic!() };
    assert_eq!(sparse.values(), [1.0 + f32::EPSILON]);
}

#[test]
fn f64_is_read_exactly() {
    for text in ["0.3", "2.2250738585072011e-308", "9007199254740993.0", "1e23", "-5e-324"] {
        assert_eq!(value(text), MetadataValue::Float(text.parse().unwrap()), "{text}");
    }
}

#[test]
fn number_syntax_determines_type() {
    assert_eq!(value("1"), 1i64.into());
    assert_eq!(value("1.0"), 1.0.into());
    assert_eq!(value("1e0"), 1.0.into());
    assert_eq!(value("1E2"), 100.0.into());
    assert_eq!(value("-0.0"), (-0.0).into());
    assert_eq!(value("[1,2]"), vec![1i64, 2].into());
    assert_eq!(value("[1.0,2e0]"), vec![1.0, 2.0].into());
    assert_eq!(embedding("[-0,1]")[0].to_bits(), (-0.0f32).to_bits());
}

#[test]
fn typed_lists_may_have_elements() {
    assert_eq!(value(r##"{"#type":"int_list","values":[1]}"##), vec![1i64].into());
    assert_eq!(value(r##"{"values":["x"],"#type":"string_list"}"##), vec!["x".to_owned()].into());
    let nan = r##"{"#type":"f64_bits","bits":"7FF8000000000000"}"##;
    assert_eq!(value(&format!("[0.5,{nan}]")), vec![0.5, f64::NAN].into());
}

#[test]
fn mismatched_encoding_is_rejected() {
    let mut record = OperationRecord::add("a").embedding([1i32]);
    record.encoding = Some(Encoding::Float32);
    let mut out = Vec::new();
    let error = write_line(&mut out, Envelope::default(), &record).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput);
    assert!(out.is_empty());
}

#[test]
fn any_record_round_trips() {
    arbtest(|u| {
        assert_round_trip(&arbitrary::record(u)?, "arbitrary");
        Ok(())
    })
    .budget_ms(1_000);
}

#[test]
fn any_f32_round_trips() {
    arbtest(|u| {
        let values = arbitrary::list(u, 100, |u| u.arbitrary().map(f32::from_bits))?;
        assert_round_trip(&OperationRecord::add("a").embedding(values), "f32");
        Ok(())
    })
    .budget_ms(1_000);
}

#[test]
fn any_envelope_round_trips() {
    arbtest(|u| {
        let collection: Option<String> = u.arbitrary()?;
        let seq_id = u.arbitrary::<Option<u64>>()?.map(SeqId);
        let log_offset = u.arbitrary::<Option<u64>>()?.map(LogOffset);
        let unix_micros: Option<i64> = u.arbitrary()?;
        let envelope = Envelope::new()
            .collection(collection.as_deref())
            .seq_id(seq_id)
            .log_offset(log_offset)
            .unix_micros(unix_micros);
        let line = parse(&write(envelope, &OperationRecord::delete("a")));
        assert_eq!(line.envelope(), envelope);
        Ok(())
    })
    .budget_ms(1_000);
}
