//! Computes the MD5 (RFC 1321) of several inputs in parallel with SIMD.
//!
//! SQS needs the digest of every body twice, and each MD5 step depends on the previous one, which leaves most of a core idle. Here each
//! input occupies one lane of a vector. Existing crates are either pre-releases with much unsafe code, or require inputs of equal length.
//! For a single input, `md-5` is faster.

use std::array::from_fn;
use std::sync::LazyLock;

use wide::u32x4;

/// Three vectors of four lanes, enough for a batch of ten.
pub const LANES: usize = 12;
const VECTORS: usize = LANES / 4;
const BLOCK: usize = 64;
const INITIAL_STATE: [u32; 4] = [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476];

/// One word from each input.
type Words = [u32x4; VECTORS];

static SINES: LazyLock<[u32; 64]> =
    LazyLock::new(|| from_fn(|step| ((step as f64 + 1.0).sin().abs() * 4_294_967_296.0) as u32));

/// Returns the number of blocks in an input, including its end marker and length.
fn blocks(text: &[u8]) -> usize {
    (text.len() + 9).div_ceil(BLOCK)
}

/// Whether hashing these inputs in parallel is faster, given that all lanes take as long as the longest input.
pub fn is_worthwhile(texts: &[&[u8]]) -> bool {
    let each = || texts.iter().copied().map(blocks);
    each().sum::<usize>() >= 4 * each().max().unwrap_or(1)
}

fn block(text: &[u8], number: usize) -> [u8; BLOCK] {
    let mut block = [0; BLOCK];
    if let Some(rest) = text.get(number * BLOCK..) {
        if let Some(full_block) = rest.first_chunk() {
            return *full_block;
        }
        block[..rest.len()].copy_from_slice(rest);
        block[rest.len()] = 0x80;
    }
    if number + 1 == blocks(text) {
        block[BLOCK - 8..].copy_from_slice(&(text.len() as u64 * 8).to_le_bytes());
    }
    block
}

/// Returns the digests of at most [`LANES`] inputs, in the same order.
pub fn digests(texts: &[&[u8]]) -> impl Iterator<Item = [u8; 16]> + use<> {
    let (mut state, mut words) = (
        INITIAL_STATE.map(|word| [u32x4::splat(word); VECTORS]),
        [[0; LANES]; 16],
    );
    let mut digests = [[0; 16]; LANES];
    for number in 0..texts.iter().copied().map(blocks).max().unwrap_or(0) {
        for (lane, text) in texts.iter().enumerate() {
            for (word, bytes) in words.iter_mut().zip(block(text, number).as_chunks().0) {
                word[lane] = u32::from_le_bytes(*bytes);
            }
        }
        compress(&mut state, &words);
        for (lane, text) in texts.iter().enumerate() {
            if number + 1 == blocks(text) {
                digests[lane] = from_fn(|at| {
                    state[at / 4][lane / 4].to_array()[lane % 4].to_le_bytes()[at % 4]
                });
            }
        }
    }
    digests.into_iter().take(texts.len())
}

fn compress(state: &mut [Words; 4], words: &[[u32; LANES]; 16]) {
    let ([mut a, mut b, mut c, mut d], sines) = (*state, &*SINES);
    macro_rules! round {
        ($first:literal, [$($bits:literal),+], $word:expr, $mix:expr) => {
            let (mut step, mix): (usize, fn(u32x4, u32x4, u32x4) -> u32x4) = ($first, $mix);
            let which: fn(usize) -> usize = $word;
            while step < $first + 16 {$(
                let ((word, _), sine) = (words[which(step) % 16].as_chunks(), u32x4::splat(sines[step]));
                for at in 0..VECTORS {
                    let sum = a[at] + u32x4::from_array(word[at]) + sine + mix(b[at], c[at], d[at]);
                    a[at] = b[at] + (sum << $bits | sum >> (32 - $bits));
                }
                (a, b, c, d, step) = (d, a, b, c, step + 1);
            )+}
        };
    }
    round!(0, [7, 12, 17, 22], |step| step, |b, c, d| d ^ (b & (c ^ d)));
    round!(16, [5, 9, 14, 20], |step| 5 * step + 1, |b, c, d| c
        ^ (d & (b ^ c)));
    round!(32, [4, 11, 16, 23], |step| 3 * step + 5, |b, c, d| b
        ^ c
        ^ d);
    round!(48, [6, 10, 15, 21], |step| 7 * step, |b, c, d| c ^ (b | !d));
    for (word, more) in state
        .as_flattened_mut()
        .iter_mut()
        .zip([a, b, c, d].as_flattened())
    {
        *word += *more;
    }
}

#[cfg(test)]
mod test {
    use md5::{Digest, Md5};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parallel_digests_match_individual_digests(texts in vec(vec(any::<u8>(), 0..200), 0..=LANES)) {
            let texts: Vec<&[u8]> = texts.iter().map(Vec::as_slice).collect();
            let alone: Vec<[u8; 16]> = texts.iter().map(|text| Md5::digest(text).into()).collect();
            prop_assert_eq!(digests(&texts).collect::<Vec<_>>(), alone);
        }
    }
}
