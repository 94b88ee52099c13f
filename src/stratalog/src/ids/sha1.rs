//! SHA-1 (RFC 3174), for the ids that are made from names: UUIDs of version 5 are defined by it. It protects
//! nothing.

const START: [u32; 5] = [0x6745_2301, 0xEFCD_AB89, 0x98BA_DCFE, 0x1032_5476, 0xC3D2_E1F0];
const BLOCK: usize = 64;

/// The hash of a short text.
pub(super) fn hash(text: &[u8]) -> [u8; 20] {
    let mut padded = text.to_vec();
    padded.push(0x80);
    // The length in bits ends the last block.
    let end = (padded.len() + size_of::<u64>()).next_multiple_of(BLOCK);
    padded.resize(end - size_of::<u64>(), 0);
    padded.extend_from_slice(&(text.len() as u64 * 8).to_be_bytes());
    let state = padded.as_chunks::<BLOCK>().0.iter().fold(START, mix);
    let mut hash = [0; 20];
    for (bytes, word) in hash.as_chunks_mut::<4>().0.iter_mut().zip(state) {
        *bytes = word.to_be_bytes();
    }
    hash
}

fn mix(state: [u32; 5], block: &[u8; BLOCK]) -> [u32; 5] {
    let mut words = [0u32; 80];
    for (word, bytes) in words.iter_mut().zip(block.as_chunks::<4>().0) {
        *word = u32::from_be_bytes(*bytes);
    }
    for k in 16..80 {
        words[k] = (words[k - 3] ^ words[k - 8] ^ words[k - 14] ^ words[k - 16]).rotate_left(1);
    }
    let [mut a, mut b, mut c, mut d, mut e] = state;
    for (k, word) in words.into_iter().enumerate() {
        let (mixed, constant) = match k {
            0..20 => ((b & c) | (!b & d), 0x5A82_7999),
            20..40 => (b ^ c ^ d, 0x6ED9_EBA1),
            40..60 => ((b & c) | (b & d) | (c & d), 0x8F1B_BCDC),
            _ => (b ^ c ^ d, 0xCA62_C1D6),
        };
        let next = [a.rotate_left(5), mixed, e, word, constant].into_iter().fold(0, u32::wrapping_add);
        (a, b, c, d, e) = (next, a, b.rotate_left(30), c, d);
    }
    let [s0, s1, s2, s3, s4] = state;
    [s0.wrapping_add(a), s1.wrapping_add(b), s2.wrapping_add(c), s3.wrapping_add(d), s4.wrapping_add(e)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &[u8]) -> String {
        hash(text).iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Those of the RFC, and lengths around a block.
    #[test]
    fn known_texts_have_their_known_hashes() {
        assert_eq!(hex(b"abc"), "a9993e364706816aba3e25717850c26c9cd0d89d");
        assert_eq!(hex(b""), "da39a3ee5e6b4b0d3255bfef95601890afd80709");
        let long = b"abcdbcdecdefdefgefghfghighijhijkijkljklmklmnlmnomnopnopq";
        assert_eq!(hex(long), "84983e441c3bd26ebaae4aa1f95129e5e54670f1");
        // It would take an interpreter a quarter of an hour.
        if !cfg!(miri) {
            assert_eq!(hex(&[b'a'; 1_000_000]), "34aa973cd4c4daa4f61eeb2bdbad27316534016f");
        }
    }
}
