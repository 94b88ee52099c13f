//! What goes in comes out, bit for bit, live and read back.

use super::client::Client;
use super::ensure::{ensure, ensure_eq};
use super::samples::{collection, come_back, record};
use super::{Backend, Checked};
use stratalog::SubscribeOptions;
use stratalog::ingest::{
    Embedding, Encoding, Metadata, MetadataValue, Operation, OperationRecord, SparseVector,
};

pub(super) fn every_operation_comes_back(ingest: &Client) -> Checked {
    let every: Vec<_> = Operation::ALL
        .into_iter()
        .map(|operation| {
            let mut one = record(operation.code().into()).document("a document").uri("file:///a");
            one.operation = operation;
            one
        })
        .chain(Operation::ALL.into_iter().map(|operation| OperationRecord::new(operation, "bare")))
        .collect();
    come_back(ingest, &every)
}

pub(super) fn nan_payloads_and_negative_zeros_come_back_bit_for_bit(ingest: &Client) -> Checked {
    let singles = [0x7fc0_0001, 0xffc0_dead, 0x7f80_0001, 0x8000_0000, 0x0000_0001, 0x7f80_0000];
    let doubles = [0x7ff8_0000_0000_0001, 0xfff0_0000_0000_beef, 0x8000_0000_0000_0000, 1];
    let doubles: Vec<f64> = doubles.into_iter().map(f64::from_bits).collect();
    let singles: Vec<f32> = singles.into_iter().map(f32::from_bits).collect();
    let mut floats = OperationRecord::add("floats").embedding(singles.clone());
    for (k, double) in doubles.iter().enumerate() {
        floats = floats.metadata_entry(format!("double {k}"), *double);
    }
    floats = floats.metadata_entry("list", doubles);
    let indices = (0..singles.len() as u32).collect();
    floats = floats.metadata_entry("sparse", SparseVector::new(indices, singles)?);
    come_back(ingest, &[floats])
}

pub(super) fn integers_at_their_ends_come_back(ingest: &Client) -> Checked {
    let ends = [i64::MIN, i64::MIN + 1, -1, 0, 1, (1 << 53) + 1, i64::MAX];
    let mut integers = OperationRecord::add("integers").metadata_entry("list", ends.to_vec());
    for (k, end) in ends.into_iter().enumerate() {
        integers = integers.metadata_entry(format!("end {k}"), end);
    }
    come_back(ingest, &[integers])
}

pub(super) fn int32_embeddings_stay_int32(ingest: &Client) -> Checked {
    // As floats, the second and the last but one would come back rounded.
    let numbers = [i32::MIN, -16_777_217, -1, 0, 1, 16_777_217, i32::MAX];
    come_back(ingest, &[OperationRecord::add("int32").embedding(numbers)])
}

pub(super) fn an_empty_embedding_is_not_an_absent_one(ingest: &Client) -> Checked {
    let empty = [
        OperationRecord::add("f32").embedding(Embedding::F32(Vec::new())),
        OperationRecord::add("i32").embedding(Embedding::I32(Vec::new())),
        OperationRecord::add("absent"),
    ];
    come_back(ingest, &empty)
}

pub(super) fn an_encoding_without_an_embedding_comes_back(ingest: &Client) -> Checked {
    let named = [
        OperationRecord::delete("f32").encoding(Encoding::Float32),
        OperationRecord::update("i32").encoding(Encoding::Int32),
        OperationRecord::delete("none"),
    ];
    come_back(ingest, &named)
}

pub(super) fn texts_with_nul_and_non_ascii_come_back(ingest: &Client) -> Checked {
    let texts = ["", "\0", "a\0b\0", "Grüße, 世界 🦀", "e\u{301} is not \u{e9}", "\u{feff}\u{2028}\r\n\"\\"];
    let told: Vec<_> = texts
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
    come_back(ingest, &told)
}

pub(super) fn absent_and_empty_metadata_stay_different(ingest: &Client) -> Checked {
    let both =
        [OperationRecord::update("empty").metadata(Metadata::new()), OperationRecord::update("absent")];
    come_back(ingest, &both)
}

pub(super) fn null_stays_apart_from_an_absent_key(ingest: &Client) -> Checked {
    let both = [
        OperationRecord::update("a")
            .metadata_entry("removed", MetadataValue::Null)
            .metadata_entry("kept", 1i64),
        OperationRecord::update("a").metadata_entry("kept", 1i64),
    ];
    come_back(ingest, &both)
}

pub(super) fn bools_stay_apart_from_zero_and_one(ingest: &Client) -> Checked {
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
    let apart: Vec<_> =
        values.into_iter().map(|value| OperationRecord::add("one").metadata_entry("value", value)).collect();
    come_back(ingest, &apart)
}

pub(super) fn lists_of_every_type_come_back(ingest: &Client) -> Checked {
    let lists = OperationRecord::add("lists")
        .metadata_entry("texts", vec!["b".to_owned(), String::new(), "a".to_owned()])
        .metadata_entry("ints", vec![3i64, -2, 3])
        .metadata_entry("floats", vec![0.1f64, -0.0])
        .metadata_entry("bools", vec![true, false, true])
        .metadata_entry("no texts", Vec::<String>::new())
        .metadata_entry("no ints", Vec::<i64>::new())
        .metadata_entry("no floats", Vec::<f64>::new())
        .metadata_entry("no bools", Vec::<bool>::new());
    come_back(ingest, &[lists])
}

pub(super) fn sparse_vectors_come_back_with_tokens_and_without(ingest: &Client) -> Checked {
    let tokens = vec!["the".to_owned(), "\0".to_owned(), "log".to_owned()];
    let sparse = OperationRecord::add("sparse")
        .metadata_entry("bare", SparseVector::new(vec![0, 7, u32::MAX], vec![0.5, -0.0, 1e-40])?)
        .metadata_entry("tokens", SparseVector::with_tokens(vec![1, 2, 3], vec![1.0, 2.0, 3.0], tokens)?)
        .metadata_entry("empty", SparseVector::new(vec![], vec![])?)
        .metadata_entry("no tokens", SparseVector::with_tokens(vec![], vec![], vec![])?);
    come_back(ingest, &[sparse])
}

pub(super) fn live_records_and_stored_ones_are_identical(ingest: &Client) -> Checked {
    let mut live = ingest.seen(1, SubscribeOptions::new())?;
    for n in 0..20 {
        ingest.submit(1, n * 5..n * 5 + 1 + n % 5)?;
        ingest.submit_embedding(collection(2), &record(n))?;
    }
    let read_back = ingest.read(1)?;
    let live = live.take(read_back.len())?;
    ensure!(live == read_back, "numbers, times or records differ: {live:?} and {read_back:?}");
    for (live, read_back) in live.iter().zip(&read_back) {
        ensure_eq!(live.record.payload(), read_back.record.payload(), "payload of SeqId {}", live.seq_id);
    }
    Ok(())
}

pub(super) fn records_are_the_same_after_a_restart(backend: &mut dyn Backend) -> Checked {
    let ingest = Client::of(backend);
    for n in 0..10 {
        ingest.submit(n % 2, n * 3..n * 3 + 3)?;
    }
    let before = ingest.read(1)?;
    drop(ingest);
    let Some(ingest) = Client::restarted(backend)? else { return Ok(()) };
    ensure_eq!(ingest.read(1)?, before, "records after the restart");
    Ok(())
}
