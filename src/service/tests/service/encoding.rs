//! Responses that are written directly from stored records equal those that prost encodes.

use prost::Message;
use stratalog::ingest::{
    Embedding, Encoding, LogRecord, Metadata, MetadataValue, Operation, OperationRecord, SparseVector,
};
use stratalog::{LogOffset, Record, StreamId};
use stratalog_proto::response::ResponseRecord;
use stratalog_service::chroma::update_metadata_value::Value;
use stratalog_service::{chroma, v1};

use crate::support::*;

fn values() -> Vec<MetadataValue> {
    use MetadataValue::*;
    let texts = || vec![String::new(), "é".repeat(100), "a".to_owned()];
    let sparse = |len, tokens| {
        let indices = [0, 300, u32::MAX];
        let values = [0.0, -1.5, f32::MAX];
        stratalog::ingest::SparseVector::from_parts(indices[..len].to_vec(), values[..len].to_vec(), tokens)
    };
    let ints = [0, 1, 128, -1, i64::MIN, i64::MAX];
    let floats = [0.0, -0.0, 0.1, f64::INFINITY];
    let mut values = vec![Null, Bool(false), Bool(true), BoolList(vec![false, true]), StrList(texts())];
    values.extend([IntList(ints.to_vec()), FloatList(floats.to_vec())]);
    values.extend([BoolList(vec![]), IntList(vec![]), FloatList(vec![]), StrList(vec![])]);
    values.extend(texts().into_iter().map(Str).chain(ints.map(Int)).chain(floats.map(Float)));
    let vectors = [sparse(0, None), sparse(3, None), sparse(3, Some(texts()))];
    values.extend(vectors.map(|vector| SparseVector(vector.unwrap())));
    values
}

/// Returns every combination of absent, empty and filled fields, and every kind of metadata value.
fn records() -> Vec<OperationRecord> {
    let entries = values().into_iter().enumerate().map(|(index, value)| (format!("key {index}"), value));
    let all = Metadata::try_from(entries.collect::<Vec<_>>()).unwrap();
    let floats = [vec![], vec![0.5; 4_096]].map(|numbers| Some(Embedding::F32(numbers)));
    let texts = [None, Some(""), Some("文書")];
    let mut records = vec![OperationRecord::add("").encoding(Encoding::Int32)];
    for embedding in floats.into_iter().chain([None, Some(Embedding::I32(vec![-1, 0]))]) {
        for (document, uri) in texts.into_iter().flat_map(|document| texts.map(|uri| (document, uri))) {
            for metadata in [None, Some(Metadata::new()), Some(all.clone())] {
                let operation = Operation::from_code((records.len() % 5) as u8).unwrap();
                let mut record = OperationRecord::new(operation, "x".repeat(records.len() * 2));
                (record.document, record.uri) = (document.map(str::to_owned), uri.map(str::to_owned));
                record.metadata = metadata;
                records.push(embedding.clone().into_iter().fold(record, OperationRecord::embedding));
            }
        }
    }
    for (value, key) in values().into_iter().flat_map(|value| [(value.clone(), ""), (value, "key")]) {
        records.push(OperationRecord::update("a").metadata_entry(key, value));
    }
    let reserved = OperationRecord::add("a").metadata_entry("chroma:document", 1_i64);
    records.extend([reserved.clone().document("wins"), reserved.clone().uri("kept"), reserved]);
    records
}

fn to_message(record: OperationRecord) -> chroma::OperationRecord {
    let vector = record.embedding.map(|embedding| {
        let (vector, encoding): (Vec<u8>, _) = match &embedding {
            Embedding::F32(numbers) => (numbers.iter().flat_map(|number| number.to_le_bytes()).collect(), 0),
            Embedding::I32(numbers) => (numbers.iter().flat_map(|number| number.to_le_bytes()).collect(), 1),
            other => panic!("{other:?}"),
        };
        chroma::Vector { dimension: embedding.dimensions() as i32, vector: vector.into(), encoding }
    });
    let mut metadata = record.metadata;
    for (key, text) in [("chroma:document", record.document), ("chroma:uri", record.uri)] {
        if let Some(text) = text {
            metadata.get_or_insert_default().set(key, text);
        }
    }
    let to_entry = |(key, value)| (key, chroma::UpdateMetadataValue { value: to_value(value) });
    let metadata = metadata.map(|entries| entries.into_iter().map(to_entry).collect());
    let metadata = metadata.map(|metadata| chroma::UpdateMetadata { metadata });
    chroma::OperationRecord { id: record.id, vector, metadata, operation: record.operation.code().into() }
}

fn to_value(value: MetadataValue) -> Option<Value> {
    let to_sparse = |sparse: SparseVector| chroma::SparseVector {
        indices: sparse.indices().to_vec(),
        values: sparse.values().to_vec(),
        tokens: sparse.tokens().unwrap_or_default().to_vec(),
    };
    Some(match value {
        MetadataValue::Str(text) => Value::StringValue(text),
        MetadataValue::Int(number) => Value::IntValue(number),
        MetadataValue::Float(number) => Value::FloatValue(number),
        MetadataValue::Bool(flag) => Value::BoolValue(flag),
        MetadataValue::StrList(values) => Value::StringListValue(chroma::StringListValue { values }),
        MetadataValue::IntList(values) => Value::IntListValue(chroma::IntListValue { values }),
        MetadataValue::FloatList(values) => Value::DoubleListValue(chroma::DoubleListValue { values }),
        MetadataValue::BoolList(values) => Value::BoolListValue(chroma::BoolListValue { values }),
        MetadataValue::SparseVector(sparse) => Value::SparseVectorValue(to_sparse(sparse)),
        _ => return None,
    })
}

#[track_caller]
fn assert_encodes<T: Message + Default + PartialEq + std::fmt::Debug>(
    record: &ResponseRecord,
    entry: &LogRecord,
    expected: &T,
) {
    let mut bytes = Vec::new();
    record.encode(&mut bytes);
    assert_eq!(&T::decode(&*bytes).unwrap(), expected);
    assert_eq!([bytes.len(), record.encoded_len()], [expected.encoded_len(); 2], "{expected:?}");
    // Prost writes the entries of a map in a random order.
    if to_message(entry.to_record()).metadata.is_none_or(|entries| entries.metadata.len() < 2) {
        assert_eq!(bytes, expected.encode_to_vec());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_encoding_equals_prost() {
    let mut service = TestServer::start().await;
    let id = StreamId::from_u128(1);
    let records = records();
    service.ingest.submit_embeddings(id, &records).unwrap();
    let entries = service.ingest.collection(id).read_page(LogOffset(1), records.len(), u64::MAX).unwrap();
    let mut pulled = Vec::new();
    for (entry, record) in entries.iter().zip(records.clone()) {
        let log_offset = entry.log_offset.0;
        let message = Some(to_message(record));
        let record = chroma::LogRecord { log_offset: log_offset as i64, record: message.clone() };
        assert_encodes(
            &ResponseRecord::PullLogs(entry.clone()),
            entry,
            &chroma::PullLogsResponse { records: vec![record.clone()] },
        );
        pulled.push(record);

        let seq_id = entry.seq_id.0;
        let unix_micros = entry.unix_micros;
        let position = v1::Record { seq_id, log_offset, unix_micros, ..Default::default() };
        let raw =
            Record::new(entry.seq_id, id, entry.log_offset, unix_micros, entry.record.payload().clone());
        let stored = v1::Record { record: entry.record.payload().clone(), ..position.clone() };
        assert_encodes(
            &ResponseRecord::ReadStored(raw),
            entry,
            &v1::ReadResponse { records: vec![stored], ..Default::default() },
        );
        let operation = v1::Record { operation: message, ..position };
        assert_encodes(
            &ResponseRecord::ReadOperation(entry.clone()),
            entry,
            &v1::ReadResponse { records: vec![operation], ..Default::default() },
        );
    }
    // The response is sent in several chunks.
    assert_eq!(service.pull(&id.to_string(), 1, records.len() as i32).await.unwrap(), pulled);
    service.shutdown().await;
}
