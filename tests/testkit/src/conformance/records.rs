//! Records round-trip bit for bit, whether they are delivered live or read from storage.

use stratalog::SubscribeOptions;
use stratalog::ingest::{
    Embedding, Encoding, LogRecord, Metadata, MetadataValue, Operation, OperationRecord, SparseVector,
};

use super::support::*;
use super::{Backend, TestResult};

/// Submits `records` and checks that both a live subscriber and a later read return them unchanged.
fn check_round_trip(ingest: &Client, records: &[OperationRecord]) -> TestResult {
    let mut live = ingest.subscriber(1, SubscribeOptions::new())?;
    let assigned = ingest.submit_embeddings(collection(1), records)?;
    let delivered = live.take(records.len())?;
    assert_eq!(seq_ids(&delivered), assigned);
    assert_eq!(delivered.iter().map(LogRecord::to_record).collect::<Vec<_>>(), records);
    assert_eq!(ingest.read(1)?, delivered);
    Ok(())
}

pub(super) fn operations_round_trip(ingest: &Client) -> TestResult {
    let batch: Vec<_> = Operation::ALL
        .into_iter()
        .map(|operation| {
            let mut sample = record(operation.code().into()).document("a document").uri("file:///a");
            sample.operation = operation;
            sample
        })
        .chain(Operation::ALL.into_iter().map(|operation| OperationRecord::new(operation, "bare")))
        .collect();
    check_round_trip(ingest, &batch)
}

pub(super) fn special_floats_round_trip(ingest: &Client) -> TestResult {
    let singles = [0x7fc0_0001, 0xffc0_dead, 0x7f80_0001, 0x8000_0000, 0x0000_0001, 0x7f80_0000];
    let doubles = [0x7ff8_0000_0000_0001, 0xfff0_0000_0000_beef, 0x8000_0000_0000_0000, 1];
    let doubles: Vec<f64> = doubles.into_iter().map(f64::from_bits).collect();
    let singles: Vec<f32> = singles.into_iter().map(f32::from_bits).collect();
    let mut floats = OperationRecord::add("floats").embedding(singles.clone());
    for (index, double) in doubles.iter().enumerate() {
        floats = floats.metadata_entry(format!("double {index}"), *double);
    }
    floats = floats.metadata_entry("list", doubles);
    let indices = (0..singles.len() as u32).collect();
    floats = floats.metadata_entry("sparse", SparseVector::new(indices, singles)?);
    check_round_trip(ingest, &[floats])
}

pub(super) fn extreme_integers_round_trip(ingest: &Client) -> TestResult {
    let extremes = [i64::MIN, i64::MIN + 1, -1, 0, 1, (1 << 53) + 1, i64::MAX];
    let mut integers = OperationRecord::add("integers").metadata_entry("list", extremes.to_vec());
    for (index, value) in extremes.into_iter().enumerate() {
        integers = integers.metadata_entry(format!("end {index}"), value);
    }
    check_round_trip(ingest, &[integers])
}

pub(super) fn int32_embeddings_round_trip(ingest: &Client) -> TestResult {
    // An `f32` cannot represent 16,777,217 exactly.
    let values = [i32::MIN, -16_777_217, -1, 0, 1, 16_777_217, i32::MAX];
    check_round_trip(ingest, &[OperationRecord::add("int32").embedding(values)])
}

pub(super) fn empty_and_absent_embeddings_are_distinct(ingest: &Client) -> TestResult {
    let empty = [
        OperationRecord::add("f32").embedding(Embedding::F32(Vec::new())),
        OperationRecord::add("i32").embedding(Embedding::I32(Vec::new())),
        OperationRecord::add("absent"),
    ];
    check_round_trip(ingest, &empty)
}

pub(super) fn encoding_without_embedding_round_trips(ingest: &Client) -> TestResult {
    let batch = [
        OperationRecord::delete("f32").encoding(Encoding::Float32),
        OperationRecord::update("i32").encoding(Encoding::Int32),
        OperationRecord::delete("none"),
    ];
    check_round_trip(ingest, &batch)
}

pub(super) fn nul_and_unicode_strings_round_trip(ingest: &Client) -> TestResult {
    let texts = ["", "\0", "a\0b\0", "Grüße, 世界 🦀", "e\u{301} is not \u{e9}", "\u{feff}\u{2028}\r\n\"\\"];
    let batch: Vec<_> = texts
        .into_iter()
        .map(|text| {
            OperationRecord::upsert(text)
                .document(text)
                .uri(text)
                .metadata_entry(text, text)
                .metadata_entry(format!("list of {text}"), &texts[..])
        })
        .chain([OperationRecord::upsert("without document and uri")])
        .collect();
    check_round_trip(ingest, &batch)
}

pub(super) fn empty_and_absent_metadata_are_distinct(ingest: &Client) -> TestResult {
    let batch =
        [OperationRecord::update("empty").metadata(Metadata::new()), OperationRecord::update("absent")];
    check_round_trip(ingest, &batch)
}

pub(super) fn null_and_absent_values_are_distinct(ingest: &Client) -> TestResult {
    let batch = [
        OperationRecord::update("a")
            .metadata_entry("removed", MetadataValue::Null)
            .metadata_entry("kept", 1i64),
        OperationRecord::update("a").metadata_entry("kept", 1i64),
    ];
    check_round_trip(ingest, &batch)
}

pub(super) fn bools_and_numbers_are_distinct(ingest: &Client) -> TestResult {
    let values: [MetadataValue; 8] = [
        true.into(),
        1i64.into(),
        1.0f64.into(),
        false.into(),
        0i64.into(),
        0.0f64.into(),
        vec![true, false].into(),
        vec![1i64, 0].into(),
    ];
    let batch: Vec<_> =
        values.into_iter().map(|value| OperationRecord::add("one").metadata_entry("value", value)).collect();
    check_round_trip(ingest, &batch)
}

pub(super) fn lists_round_trip(ingest: &Client) -> TestResult {
    let lists = OperationRecord::add("lists")
        .metadata_entry("texts", vec!["b".to_owned(), String::new(), "a".to_owned()])
        .metadata_entry("ints", vec![3i64, -2, 3])
        .metadata_entry("floats", vec![0.1f64, -0.0])
        .metadata_entry("bools", vec![true, false, true])
        .metadata_entry("no texts", Vec::<String>::new())
        .metadata_entry("no ints", Vec::<i64>::new())
        .metadata_entry("no floats", Vec::<f64>::new())
        .metadata_entry("no bools", Vec::<bool>::new());
    check_round_trip(ingest, &[lists])
}

pub(super) fn sparse_vectors_round_trip(ingest: &Client) -> TestResult {
    let tokens = vec!["the".to_owned(), "\0".to_owned(), "log".to_owned()];
    let sparse = OperationRecord::add("sparse")
        .metadata_entry("bare", SparseVector::new(vec![0, 7, u32::MAX], vec![0.5, -0.0, 1e-40])?)
        .metadata_entry("tokens", SparseVector::with_tokens(vec![1, 2, 3], vec![1.0, 2.0, 3.0], tokens)?)
        .metadata_entry("empty", SparseVector::new(vec![], vec![])?)
        .metadata_entry("no tokens", SparseVector::with_tokens(vec![], vec![], vec![])?);
    check_round_trip(ingest, &[sparse])
}

pub(super) fn live_and_stored_records_are_identical(ingest: &Client) -> TestResult {
    let mut live = ingest.subscriber(1, SubscribeOptions::new())?;
    for n in 0..20 {
        ingest.submit(1, n * 5..n * 5 + 1 + n % 5)?;
        ingest.submit_embedding(collection(2), &record(n))?;
    }
    let stored = ingest.read(1)?;
    let live = live.take(stored.len())?;
    assert_eq!(live, stored);
    for (live, stored) in live.iter().zip(&stored) {
        assert_eq!(live.record.payload(), stored.record.payload());
    }
    Ok(())
}

pub(super) fn records_survive_restart(backend: &mut dyn Backend) -> TestResult {
    let ingest = Client::new(backend);
    for n in 0..10 {
        ingest.submit(n % 2, n * 3..n * 3 + 3)?;
    }
    let before = ingest.read(1)?;
    drop(ingest);
    let Some(ingest) = Client::restart(backend)? else { return Ok(()) };
    assert_eq!(ingest.read(1)?, before);
    Ok(())
}
