//! Hash maps for all layers. They use a fast hasher, and iterate in a reproducible order in simulations.

#[cfg(not(feature = "sim"))]
type Hasher = hashbrown::DefaultHashBuilder;
/// A fixed hasher. The default one is seeded from process addresses, which differ between runs.
#[cfg(feature = "sim")]
type Hasher = std::hash::BuildHasherDefault<std::hash::DefaultHasher>;

/// A hash map. Nothing that another node or a client can observe may depend on its iteration order.
pub type HashMap<K, V> = hashbrown::HashMap<K, V, Hasher>;
pub type HashSet<T> = hashbrown::HashSet<T, Hasher>;
