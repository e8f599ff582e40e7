//! Hash maps for all layers. They use a fast hasher, and iterate in a reproducible order in simulations.

#[cfg(not(feature = "sim"))]
type Hasher = hashbrown::DefaultHashBuilder;
#[cfg(feature = "sim")]
type Hasher = simulated::ReproducibleHasher;

/// A hash map. Nothing that another node or a client can observe may depend on its iteration order.
pub type HashMap<K, V> = hashbrown::HashMap<K, V, Hasher>;
pub type HashSet<T> = hashbrown::HashSet<T, Hasher>;

#[cfg(feature = "sim")]
mod simulated {
    use std::hash::BuildHasher;

    use foldhash::fast::SeedableRandomState;

    /// The default hasher, with a fixed seed in a simulation. The usual seed comes from addresses, which differ between runs.
    #[derive(Clone, Debug)]
    pub struct ReproducibleHasher(SeedableRandomState);

    impl Default for ReproducibleHasher {
        fn default() -> Self {
            Self(match crate::is_simulated() {
                true => SeedableRandomState::fixed(),
                false => SeedableRandomState::random(),
            })
        }
    }

    impl BuildHasher for ReproducibleHasher {
        type Hasher = <SeedableRandomState as BuildHasher>::Hasher;

        #[inline]
        fn build_hasher(&self) -> Self::Hasher {
            self.0.build_hasher()
        }
    }
}
