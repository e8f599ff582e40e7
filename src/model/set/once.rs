//! Publishes that a queue has taken already (`x-deduplication`), so that one sent again after a lost confirm is taken once.
//!
//! A key is a message's id, known for the queue's window from when it first came, or a publisher's, whose numbers rise: any
//! number up to the last one is a repeat, for as long as the publisher is heard of once in a window.
//! Limits: [`limits::REPEATS_KNOWN_MAX`] keys of a queue, about 100 bytes each; past it the one heard of longest ago goes.
//! Not here: what a key is made of (`crate::broker`).

use std::collections::{BTreeMap, BTreeSet};

use super::command::{First, Key};
use crate::base::{Millis, limits};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Known {
    /// Of each key, when it was heard of and its last number.
    pub keys: BTreeMap<u128, (Millis, u64)>,
    /// The same by age.
    pub ages: BTreeSet<(Millis, u128)>,
    /// What repeats are told, by key.
    pub firsts: BTreeMap<u128, First>,
}

impl Known {
    /// Whether this was published before; if not, it is from now on.
    pub fn repeats(&mut self, key: Key, window: Millis, now: Millis) -> bool {
        while let Some(&(since, old)) = self.ages.first()
            && since.plus(window) <= now
        {
            self.ages.pop_first();
            self.forget(old);
        }
        let known = self.keys.get(&key.name).copied();
        if let Some((since, last)) = known {
            if key.number <= last {
                return true;
            }
            self.ages.remove(&(since, key.name));
        } else if self.keys.len() >= limits::REPEATS_KNOWN_MAX
            && let Some((_, old)) = self.ages.pop_first()
        {
            self.forget(old);
        }
        if let Some(first) = key.first {
            self.firsts.insert(key.name, first);
        }
        self.keys.insert(key.name, (now, key.number));
        self.ages.insert((now, key.name));
        false
    }

    fn forget(&mut self, name: u128) {
        self.keys.remove(&name);
        self.firsts.remove(&name);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn key(name: u128, number: u64) -> Key {
        let first = Some(First { id: name, number });
        Key {
            name,
            number,
            first,
        }
    }

    #[test]
    fn an_id_is_known_for_the_window_from_when_it_first_came() {
        let mut known = Known::default();
        let mut repeats = |name, at| known.repeats(key(name, 0), Millis(10), Millis(at));
        assert!(!repeats(1, 100));
        assert!(repeats(1, 109), "the repeat does not lengthen it");
        assert!(!repeats(2, 109));
        assert!(!repeats(1, 110));
        assert!(repeats(2, 118));
    }

    #[test]
    fn a_publisher_is_known_by_its_last_number() {
        let mut known = Known::default();
        let mut repeats = |number, at| known.repeats(key(7, number), Millis(10), Millis(at));
        assert!(!repeats(5, 100));
        assert!(repeats(5, 101));
        assert!(repeats(3, 101));
        assert!(!repeats(6, 109), "and that is heard of");
        assert!(repeats(6, 118));
        assert!(!repeats(6, 119));
    }

    #[test]
    fn no_more_keys_are_known_than_the_limit() {
        let mut known = Known::default();
        let most = limits::REPEATS_KNOWN_MAX as u128;
        for name in 0..=most {
            assert!(!known.repeats(key(name, 0), Millis(10), Millis(1)));
        }
        assert_eq!(known.keys.len(), limits::REPEATS_KNOWN_MAX);
        assert_eq!(known.ages.len(), limits::REPEATS_KNOWN_MAX);
        assert_eq!(known.firsts.len(), limits::REPEATS_KNOWN_MAX);
        assert!(known.repeats(key(most, 0), Millis(10), Millis(1)));
        assert!(!known.repeats(key(0, 0), Millis(10), Millis(1)));
    }
}
