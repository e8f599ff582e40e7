//! A Bloom filter of the keys in one page, so that about 99 of 100 new keys need no read.

const BITS_PER_KEY: usize = 10;
const PROBES: u64 = 5;

pub(crate) struct KeyFilter(Box<[u64]>);

/// Returns the word and the mask of each of a key's bits.
fn probes(key: u32, words: usize) -> impl Iterator<Item = (usize, u64)> {
    (0..PROBES).map(move |probe| {
        let mixed = (probe << 32 | u64::from(key)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let mixed = (mixed ^ mixed >> 32).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        (
            (((mixed >> 32) * words as u64) >> 32) as usize,
            1 << (mixed >> 26 & 63),
        )
    })
}

impl KeyFilter {
    pub fn of(keys: impl ExactSizeIterator<Item = u32>) -> Self {
        let count = keys.len() * BITS_PER_KEY / 64 + 1;
        let mut words = vec![0; count];
        keys.flat_map(|key| probes(key, count))
            .for_each(|(word, mask)| words[word] |= mask);
        Self(words.into())
    }

    pub fn may_contain(&self, key: u32) -> bool {
        probes(key, self.0.len()).all(|(word, mask)| self.0[word] & mask != 0)
    }
}
