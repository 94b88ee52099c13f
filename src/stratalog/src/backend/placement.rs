//! The placement of collections on shards.

use crate::StreamId;

/// Returns the index in `names` of the shard that stores a collection, using rendezvous hashing.
#[must_use]
pub fn shard_index<'a>(names: impl Iterator<Item = &'a str>, collection: StreamId) -> usize {
    let scores = names.enumerate().map(|(index, name)| (score(name, collection), index));
    scores.max().map_or(0, |(_, index)| index)
}

/// Hashes a shard name and collection ID with FNV-1a, followed by the SplitMix64 finalizer.
///
/// The result determines where existing data is stored, so this function must never change.
fn score(name: &str, collection: StreamId) -> u64 {
    let bytes = name.bytes().chain([0]).chain(*collection.as_bytes());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placements(names: &[&str]) -> Vec<usize> {
        (0..10_000).map(|n| shard_index(names.iter().copied(), StreamId::from_u128(n << 64 | n))).collect()
    }

    #[test]
    fn collections_are_spread_evenly() {
        let placements = placements(&["a", "b", "c", "d"]);
        for index in 0..4 {
            let count = placements.iter().filter(|shard| **shard == index).count();
            assert!((2_300..2_700).contains(&count), "shard {index} has {count} collections");
        }
    }

    #[test]
    fn adding_shard_moves_nothing_between_old_shards() {
        let (old, new) = (placements(&["a", "b", "c"]), placements(&["a", "b", "c", "d"]));
        assert!(old.iter().zip(&new).all(|(before, after)| before == after || *after == 3));
    }

    #[test]
    fn placement_is_stable() {
        let shards: Vec<_> =
            (0..16).map(|n| shard_index(["north", "south"].into_iter(), StreamId::from_u128(n))).collect();
        assert_eq!(shards, [0, 0, 1, 0, 1, 0, 0, 1, 1, 1, 1, 1, 0, 0, 1, 1]);
    }
}
