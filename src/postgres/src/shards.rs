//! Which database a collection is in.

use stratalog::StreamId;

/// The place in `names` of the database that has the collection: the one with the highest score. A database more or less
/// moves only the collections that it gets or had.
pub(crate) fn shard_index<'a>(names: impl Iterator<Item = &'a str>, collection: StreamId) -> usize {
    let scored = names.enumerate().map(|(k, name)| (score(name, collection), k));
    scored.max().map_or(0, |(_, k)| k)
}

/// FNV-1a of the name, a zero and the id, mixed as SplitMix64 does. It decides where data is: it never changes.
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

    fn homes(names: &[&str]) -> Vec<usize> {
        (0..10_000).map(|n| shard_index(names.iter().copied(), StreamId::from_u128(n << 64 | n))).collect()
    }

    #[test]
    fn collections_are_spread_evenly() {
        let homes = homes(&["a", "b", "c", "d"]);
        for k in 0..4 {
            let found = homes.iter().filter(|home| **home == k).count();
            assert!((2_300..2_700).contains(&found), "expected about 2,500 in database {k}, found {found}");
        }
    }

    #[test]
    fn another_database_moves_only_what_it_gets() {
        let (three, four) = (homes(&["a", "b", "c"]), homes(&["a", "b", "c", "d"]));
        assert!(three.iter().zip(&four).all(|(before, after)| before == after || *after == 3));
    }

    #[test]
    fn a_collection_stays_where_it_is() {
        let found: Vec<_> =
            (0..16).map(|n| shard_index(["north", "south"].into_iter(), StreamId::from_u128(n))).collect();
        assert_eq!(
            found,
            [0, 0, 1, 0, 1, 0, 0, 1, 1, 1, 1, 1, 0, 0, 1, 1],
            "the hash has changed: collections would not be found"
        );
    }
}
