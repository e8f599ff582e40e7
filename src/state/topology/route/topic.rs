//! The topic exchange: a trie of words, matched with a set of active states.
//!
//! All patterns are matched in one pass. Nodes are stored in an arena, and each has children by word plus one `*` and one `#` child.
//! Matching tracks the set of nodes reached after each word, and a `#` node stays in that set. Each step visits a node at most once, so a
//! match is O(words × nodes) for any patterns, never exponential. A message may take [`STEPS_MAX`] such visits. Words are compared as
//! bytes.

use super::{Target, Targets};
use leveret_base::{HashMap, QueueId};

/// The most steps in the routing of a client's publish.
pub(super) const STEPS_MAX: usize = 1_000_000;

/// A topic exchange's bindings.
#[derive(Clone, Debug)]
pub(crate) struct Trie {
    nodes: Vec<TrieNode>,
    free: Vec<u32>,
    /// The length of the longest word that a pattern has ever had.
    longest_word: usize,
}

/// A match that ran out of steps within a key. It must go on in the same, unchanged trie.
#[derive(Debug)]
pub(super) struct PausedMatch {
    words_done: usize,
    states: Vec<u32>,
}

#[derive(Clone, Debug, Default)]
struct TrieNode {
    /// Children by literal word. The map is never iterated.
    words: HashMap<Box<[u8]>, u32>,
    star: Option<u32>,
    hash: Option<u32>,
    /// Reached by `#`: any further words may follow.
    loops: bool,
    targets: Targets,
}

impl TrieNode {
    fn child(&self, word: &[u8]) -> Option<u32> {
        match word {
            b"*" => self.star,
            b"#" => self.hash,
            word => self.words.get(word).copied(),
        }
    }

    fn is_empty(&self) -> bool {
        self.targets.is_empty()
            && self.words.is_empty()
            && self.star.is_none()
            && self.hash.is_none()
    }
}

impl Default for Trie {
    fn default() -> Self {
        Self {
            nodes: vec![TrieNode::default()],
            free: Vec::new(),
            longest_word: 0,
        }
    }
}

/// The words of a key; the empty key has none.
fn words(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    let count = if key.is_empty() { 0 } else { usize::MAX };
    key.split(|byte| *byte == b'.').take(count)
}

/// Splits a key at the places where its MQTT topic has a slash. Returns `None` if the key is not that topic's.
fn levels_of<'a>(mut key: &'a [u8], topic: &[u8]) -> Option<Vec<&'a [u8]>> {
    let (mut levels, mut wanted) = (Vec::new(), topic.split(|byte| *byte == b'/'));
    let first = wanted.next()?;
    for level in wanted.rev() {
        let before = key.strip_suffix(level)?;
        levels.push(&key[before.len()..]);
        key = before.strip_suffix(b".")?;
    }
    levels.push(key);
    levels.reverse();
    // Sparkplug's first level has three underscores in place of its dot.
    (key == first || (key.starts_with(b"sp") && key.len() == first.len() + 2)).then_some(levels)
}

impl Trie {
    pub(super) fn insert(&mut self, pattern: &[u8], target: &Target) {
        let mut at = 0;
        for word in words(pattern) {
            at = match self.nodes[at as usize].child(word) {
                Some(child) => child,
                None => self.add_child(at, word),
            };
        }
        self.nodes[at as usize].targets.insert(target);
    }

    fn add_child(&mut self, parent: u32, word: &[u8]) -> u32 {
        self.longest_word = self.longest_word.max(word.len());
        let node = TrieNode {
            loops: word == b"#",
            ..TrieNode::default()
        };
        let child = match self.free.pop() {
            Some(free) => {
                self.nodes[free as usize] = node;
                free
            }
            None => {
                self.nodes.push(node);
                u32::try_from(self.nodes.len() - 1).unwrap_or(u32::MAX)
            }
        };
        let parent = &mut self.nodes[parent as usize];
        match word {
            b"*" => parent.star = Some(child),
            b"#" => parent.hash = Some(child),
            word => {
                parent.words.insert(word.into(), child);
            }
        }
        child
    }

    pub(super) fn remove(&mut self, pattern: &[u8], target: &Target) {
        let mut path = vec![0];
        for word in words(pattern) {
            let last = path.last().copied().unwrap_or_default();
            let Some(child) = self.nodes[last as usize].child(word) else {
                return;
            };
            path.push(child);
        }
        let last = path.pop().unwrap_or_default();
        self.nodes[last as usize].targets.remove(target);
        let mut child = last;
        let mut taken: Vec<&[u8]> = words(pattern).collect();
        while let (Some(parent), Some(word)) = (path.pop(), taken.pop()) {
            if !self.nodes[child as usize].is_empty() {
                return;
            }
            let node = &mut self.nodes[parent as usize];
            match word {
                b"*" => node.star = None,
                b"#" => node.hash = None,
                word => {
                    node.words.remove(word);
                }
            }
            self.free.push(child);
            child = parent;
        }
    }

    /// Calls `found` for every pattern that matches `key`. Returns how many of `steps` are left, or `None` if they do not suffice. In that
    /// case, at least one word has been matched, and a call with the same `paused` goes on from there.
    pub(super) fn matches<'a>(
        &'a self,
        key: &[u8],
        mut steps: usize,
        paused: &mut Option<PausedMatch>,
        found: &mut impl FnMut(&'a Targets),
    ) -> Option<usize> {
        let (words_done, mut states) = self.start(paused.take());
        let mut next_states = Vec::with_capacity(16);
        for (index, word) in words(key).enumerate().skip(words_done) {
            if states.is_empty() {
                break;
            }
            for at in states.drain(..) {
                let node = &self.nodes[at as usize];
                if node.loops {
                    next_states.push(at);
                }
                // Each look-up hashes the word, and a key in `CC` may be far longer than any binding key.
                let literal = (word.len() <= self.longest_word)
                    .then(|| node.words.get(word).copied())
                    .flatten();
                for child in literal.into_iter().chain(node.star) {
                    self.enter(child, &mut next_states);
                }
            }
            let steps_left = steps.checked_sub(next_states.len());
            next_states.sort_unstable();
            next_states.dedup();
            std::mem::swap(&mut states, &mut next_states);
            let Some(steps_left) = steps_left else {
                *paused = Some(PausedMatch {
                    words_done: index + 1,
                    states,
                });
                return None;
            };
            steps = steps_left;
        }
        for at in states {
            found(&self.nodes[at as usize].targets);
        }
        Some(steps)
    }

    /// Calls `found` for the patterns that match the `key` of an MQTT topic if `*` stands for a whole level, which may be several words.
    /// It visits each node at most once, and returns the number of steps.
    pub(super) fn matches_levels(
        &self,
        key: &[u8],
        topic: &[u8],
        found: &mut impl FnMut(&Targets),
    ) -> usize {
        let Some(levels) = levels_of(key, topic) else {
            return 0;
        };
        let (mut pending, mut steps) = (vec![(0, &levels[..])], 0);
        while let Some((at, levels)) = pending.pop() {
            let node = &self.nodes[at as usize];
            steps += 1;
            node.hash
                .into_iter()
                .for_each(|rest| found(&self.nodes[rest as usize].targets));
            let Some((level, rest)) = levels.split_first() else {
                found(&node.targets);
                continue;
            };
            let literal = level.split(|byte| *byte == b'.').try_fold(at, |at, word| {
                self.nodes[at as usize].words.get(word).copied()
            });
            pending.extend(
                literal
                    .into_iter()
                    .chain(node.star)
                    .map(|child| (child, rest)),
            );
        }
        steps
    }

    /// Returns the number of words that are done, and the nodes that they have reached.
    fn start(&self, paused: Option<PausedMatch>) -> (usize, Vec<u32>) {
        if let Some(paused) = paused {
            return (paused.words_done, paused.states);
        }
        let mut states = Vec::with_capacity(16);
        self.enter(0, &mut states);
        (0, states)
    }

    /// Adds a node to `states`, along with the nodes reached from it by `#` matching zero words.
    fn enter(&self, at: u32, states: &mut Vec<u32>) {
        let mut next = Some(at);
        while let Some(at) = next {
            states.push(at);
            next = self.nodes[at as usize].hash;
        }
    }

    #[cfg(test)]
    pub(super) fn nodes_in_use(&self) -> usize {
        self.nodes.len() - self.free.len()
    }
}

/// A single topic pattern.
#[derive(Debug)]
pub struct KeyPattern(Trie);

impl KeyPattern {
    /// Compiles a pattern, in which `*` matches one word and `#` any number of words.
    #[must_use]
    pub fn new(pattern: &[u8]) -> Self {
        let mut trie = Trie::default();
        trie.insert(pattern, &Target::Queue(QueueId(0)));
        Self(trie)
    }

    /// Whether a routing key matches.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        let mut matched = false;
        self.0.matches(key, usize::MAX, &mut None, &mut |targets| {
            matched |= !targets.is_empty()
        });
        matched
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn key_that_is_only_the_start_of_a_pattern_does_not_match() {
        let pattern = KeyPattern::new(b"orders.*.paid");
        assert_eq!(
            ["orders", "orders.eu", "orders.eu.paid"].map(|key| pattern.matches(key.as_bytes())),
            [false, false, true]
        );
    }
}
