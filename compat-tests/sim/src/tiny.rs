//! Chooses the broker's internal [limits](leveret::base::Limit) that are tiny in a run, so that its small cluster reaches them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::Location;
use std::sync::OnceLock;

use parking_lot::Mutex;

/// The seed and the mode.
static CHOICE: OnceLock<(u64, String)> = OnceLock::new();
/// The limits that were read, by the address of their location, each with its place if it is tiny. This keeps the hook cheap.
static READ: Mutex<BTreeMap<usize, Option<String>>> = Mutex::new(BTreeMap::new());

/// Returns a number below 4. It does not use the process-wide RNG, and does not follow the remainders of the seed.
fn roll(key: impl Hash) -> usize {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    (hasher.finish() % 4) as usize
}

/// Sets the broker's hook, and returns the mode.
pub fn choose(seed: u64) -> &'static str {
    let by_seed = ["none", "none", "quarter", "all"][roll(seed)];
    let mode = std::env::var("SIM_TINY").unwrap_or_else(|_| by_seed.to_owned());
    let (_, mode) = CHOICE.get_or_init(|| (seed, mode));
    if mode != "none" {
        leveret::base::IS_TINY.get_or_init(|| is_tiny);
    }
    mode
}

fn is_tiny(location: &Location<'_>) -> bool {
    let decide = || {
        let (seed, mode) = CHOICE.get()?;
        let place = format!("{}:{}", location.file(), location.line());
        let is_chosen = match mode.as_str() {
            "all" => true,
            "quarter" => roll((seed, &place)) == 0,
            texts => texts.split(',').any(|text| place.contains(text)),
        };
        is_chosen.then_some(place)
    };
    let address = std::ptr::from_ref(location).addr();
    READ.lock().entry(address).or_insert_with(decide).is_some()
}

/// Prints the tiny limits that a failed run has read, as a value for `SIM_TINY`.
pub fn report(seed: u64) {
    let places: BTreeSet<String> = READ.lock().values().flatten().cloned().collect();
    if !places.is_empty() {
        eprintln!("seed {seed}: SIM_TINY={}", Vec::from_iter(places).join(","));
    }
}
