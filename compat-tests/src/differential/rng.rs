//! A random number generator whose output never changes.
//!
//! A seed must always produce the same program, regardless of dependency versions. The algorithm is `SplitMix64` (Steele, Lea, Flood 2014):
//! one addition and three mixing steps per number.

/// A deterministic random number generator.
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next 64 bits.
    pub const fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// A number below `bound`, which is not 0.
    pub const fn below(&mut self, bound: usize) -> usize {
        #[allow(clippy::cast_possible_truncation)] // the rest is below `bound`, a usize
        let rest = (self.next_u64() % bound as u64) as usize;
        rest
    }

    /// Returns true with a probability of `percent` per cent.
    pub const fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    /// Picks one item from a non-empty list.
    pub fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())].clone()
    }
}
