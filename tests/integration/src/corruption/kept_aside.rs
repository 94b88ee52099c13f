//! What a recovery or a repair cuts out is kept, also if the same was cut out at the same place before.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::corruption::verbs::{append, flip_bit, frames, image, open, options, repair, stream};
use stratalog::storage::MemoryStorage;
use stratalog::{Batch, Durability};

fn kept(storage: &MemoryStorage) -> BTreeMap<String, Vec<u8>> {
    image(storage).into_iter().filter(|(name, _)| name.ends_with(".aside")).collect()
}

/// Each time the first frame after the last good one is torn, and segments after it are of no use.
fn tear_again_and_again(recover: impl Fn(&MemoryStorage)) {
    let mut storage = MemoryStorage::new();
    let log = open(&storage).unwrap();
    append(&log, 1);
    log.close().unwrap();
    let mut before = BTreeMap::new();
    for round in 1..4u8 {
        let options = options().durability(Durability::Buffered).checkpoint_bytes(1 << 30);
        let log = options.open_storage(Arc::new(storage.clone())).unwrap();
        let begin = log.committed().0 + 1;
        for _ in 0..20 {
            log.append(stream(1), &Batch::one(&[round; 9_000])).unwrap();
        }
        storage = storage.copy().unwrap();
        let first = frames(&storage).into_iter().find(|frame| frame.seqs.contains(&begin)).unwrap();
        flip_bit(&storage, &first.file, (first.end - 1) * 8);
        let again = storage.copy().unwrap();
        recover(&storage);
        let now = kept(&storage);
        assert!(now.len() >= before.len() + 2, "round {round}: {:?}", now.keys());
        assert!(before.iter().all(|(name, bytes)| now.get(name) == Some(bytes)), "round {round}");
        // As if the first recovery had been cut off after it had kept everything.
        now.iter().for_each(|(name, bytes)| crate::corruption::verbs::write(&again, name, bytes));
        recover(&again);
        assert!(kept(&again) == now, "round {round}: {:?}", kept(&again).keys());
        before = now;
    }
}

#[test]
fn a_second_torn_tail_takes_no_place_of_the_first() {
    tear_again_and_again(|storage| open(storage).unwrap().close().unwrap());
}

#[test]
fn a_repair_keeps_a_second_torn_tail_too() {
    tear_again_and_again(|storage| {
        // Something to repair.
        flip_bit(storage, "00000000000000000001.segment", 4096 * 8 + 16 * 8);
        repair(storage).unwrap();
    });
}
