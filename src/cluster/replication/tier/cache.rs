//! The indexes and blocks that a node has fetched last. Objects never change, so nothing here can become stale.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use leveret_log::{BlockIndex, StoredRun};
use leveret_queue::set::tier::ObjectId;

/// An object, and one of its blocks or its index.
type PartKey = (ObjectId, Option<u32>);

#[derive(Clone)]
pub(super) enum ObjectPart {
    Index(Arc<BlockIndex>),
    Block(Arc<[StoredRun]>),
}

impl ObjectPart {
    fn weight(&self) -> u64 {
        match self {
            Self::Index(index) => index.memory() as u64,
            Self::Block(runs) => super::weight_of(runs),
        }
    }
}

/// Evicts the part that has been unused for the longest time.
#[derive(Default)]
pub(super) struct ObjectCache {
    /// Each part with the number of its last use.
    parts: BTreeMap<PartKey, (ObjectPart, u64)>,
    by_use: BTreeMap<u64, PartKey>,
    uses: u64,
    uses_at_last_trim: u64,
    weight: u64,
    weight_max: u64,
    turns: BTreeMap<ObjectId, Weak<tokio::sync::Mutex<()>>>,
}

impl ObjectCache {
    pub fn new(weight_max: u64) -> Self {
        Self {
            weight_max,
            ..Self::default()
        }
    }

    pub fn get(&mut self, key: PartKey) -> Option<ObjectPart> {
        let (part, last_use) = self.parts.get_mut(&key)?;
        self.uses += 1;
        self.by_use.remove(&std::mem::replace(last_use, self.uses));
        self.by_use.insert(self.uses, key);
        Some(part.clone())
    }

    /// Adds a part. Other parts make room only until the cache is within its limit without the new one, which may be a huge message.
    pub fn put(&mut self, key: PartKey, part: ObjectPart) {
        if self.get(key).is_some() {
            return;
        }
        self.resize(self.weight_max);
        self.weight += part.weight();
        self.uses += 1;
        self.by_use.insert(self.uses, key);
        self.parts.insert(key, (part, self.uses));
    }

    pub fn resize(&mut self, weight_max: u64) {
        self.weight_max = weight_max;
        while self.weight > weight_max
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.weight -= self
                .parts
                .remove(&oldest)
                .map_or(0, |(part, _)| part.weight());
        }
    }

    pub fn clear_if_idle(&mut self) {
        if std::mem::replace(&mut self.uses_at_last_trim, self.uses) == self.uses {
            *self = Self::new(self.weight_max);
        }
    }

    /// Returns the lock by which the readers of an object take turns, so that they share their requests.
    pub fn turn(&mut self, id: ObjectId) -> Arc<tokio::sync::Mutex<()>> {
        self.turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = self
            .turns
            .get(&id)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        self.turns.insert(id, Arc::downgrade(&turn));
        turn
    }
}
