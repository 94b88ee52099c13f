//! Equality, names and invariants of the record types.

use stratalog::ingest::{
    Embedding, Encoding, Metadata, MetadataValue, Operation, OperationRecord, SparseVector, SparseVectorError,
};

#[test]
fn codes_and_names_are_stable() {
    let table = [(0, "ADD"), (1, "UPDATE"), (2, "UPSERT"), (3, "DELETE"), (4, "BACKFILL_FN")];
    for (code, name) in table {
        let operation = Operation::from_code(code).expect(name);
        assert_eq!(operation.code(), code);
        assert_eq!(operation.to_string(), name);
        assert_eq!(Operation::from_name(name), Some(operation));
    }
    assert_eq!(Operation::from_code(5), None);
    assert_eq!(Operation::from_name("add"), Some(Operation::Add));
    assert_eq!(Operation::from_name("PUT"), None);
    for encoding in [Encoding::Float32, Encoding::Int32] {
        assert_eq!(Encoding::from_name(&encoding.to_string()), Some(encoding));
    }
}

#[test]
fn embeddings_compare_bitwise() {
    let quiet = f32::from_bits(0x7fc0_0000);
    let other = f32::from_bits(0x7fc0_0001);
    assert_eq!(Embedding::from([quiet]), Embedding::from([quiet]));
    assert_ne!(Embedding::from([quiet]), Embedding::from([other]));
    assert_ne!(Embedding::from([0.0f32]), Embedding::from([-0.0f32]));
    assert_ne!(Embedding::from([1.0f32]), Embedding::from([1.0f32, 2.0]));
    assert_ne!(Embedding::F32(vec![]), Embedding::I32(vec![]));
    assert_eq!(Embedding::from(vec![1i32]), Embedding::from(&[1i32][..]));
}

#[test]
fn absent_and_empty_metadata_are_different() {
    let absent = OperationRecord::delete("a");
    assert_ne!(absent.clone().metadata(Metadata::new()), absent);
}

#[test]
fn setting_embedding_sets_encoding() {
    assert_eq!(OperationRecord::add("a").embedding([1i32]).encoding, Some(Encoding::Int32));
    assert_eq!(OperationRecord::add("a").encoding, None);
}

#[test]
fn values_compare_by_type_and_bits() {
    let nan = |bits| MetadataValue::Float(f64::from_bits(bits));
    assert_eq!(nan(0x7ff8_0000_0000_0001), nan(0x7ff8_0000_0000_0001));
    assert_ne!(nan(0x7ff8_0000_0000_0001), nan(0x7ff8_0000_0000_0002));
    let different: [MetadataValue; 13] = [
        0.0.into(),
        (-0.0).into(),
        0i64.into(),
        false.into(),
        "".into(),
        MetadataValue::Null,
        Vec::<String>::new().into(),
        Vec::<i64>::new().into(),
        Vec::<f64>::new().into(),
        Vec::<bool>::new().into(),
        vec![0.0].into(),
        vec![-0.0].into(),
        SparseVector::new(vec![], vec![]).unwrap().into(),
    ];
    for (i, a) in different.iter().enumerate() {
        for (j, b) in different.iter().enumerate() {
            assert_eq!(a == b, i == j, "{a:?} {b:?}");
        }
    }
}

#[test]
fn sparse_vector_validates_order_and_lengths() {
    let order = |indices| SparseVector::new(indices, vec![0.5, 0.5]).unwrap_err();
    assert_eq!(order(vec![4, 4]), SparseVectorError::Order { previous: 4, found: 4 });
    assert_eq!(order(vec![4, 3]), SparseVectorError::Order { previous: 4, found: 3 });
    assert!(SparseVector::new(vec![0, u32::MAX], vec![0.5, 0.5]).is_ok());

    let error = SparseVector::new(vec![1], vec![]).unwrap_err();
    assert_eq!(error, SparseVectorError::Length { part: "values", indices: 1, found: 0 });
    let error = SparseVector::with_tokens(vec![1], vec![0.5], vec![]).unwrap_err();
    assert!(error.to_string().contains("expected 1 tokens"));
}

#[test]
fn absent_and_empty_tokens_are_different() {
    let bare = SparseVector::new(vec![], vec![]).unwrap();
    assert_ne!(bare, SparseVector::with_tokens(vec![], vec![], vec![]).unwrap());
}

fn entries(count: i64) -> Vec<(String, MetadataValue)> {
    (0..count).map(|i| (format!("key {}", (i * 7919) % count), i.into())).collect()
}

#[test]
fn metadata_preserves_order_and_rejects_duplicates() {
    for count in [2, 16, 17, 20_000] {
        let mut list = entries(count);
        let map = Metadata::try_from(list.clone()).unwrap();
        assert_eq!(map.len(), list.len());
        assert!(map.iter().zip(&list).all(|((a, x), (b, y))| a == b && x == y));

        let key = list[1].0.clone();
        list.push((key.clone(), MetadataValue::Null));
        assert_eq!(Metadata::try_from(list).unwrap_err().key, key);
    }
}

#[test]
fn metadata_equality_depends_on_order() {
    let mut a = Metadata::new();
    let mut b = Metadata::new();
    a.set("x", 1i64).set("y", 2i64);
    b.set("y", 2i64).set("x", 1i64);
    assert_ne!(a, b);
}
