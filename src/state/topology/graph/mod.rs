//! The exchanges of one vhost, and their bindings.
//!
//! Both ends of every binding exist, and an auto-delete exchange is deleted with its last outgoing binding. Bindings are stored with their
//! source, sorted by destination. A count per destination and source finds them from the other end.

#[cfg(test)]
mod test;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::route::{BindingIndex, Target};
use crate::table::Table;
use crate::{Exchange, ExchangeName};
use leveret_amqp::FieldTable;
use leveret_base::coding::Format;

/// The identity of a binding within its source exchange.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BindingKey {
    target: Target,
    key: Box<str>,
    /// Encoded, so that they have an order and take little memory.
    arguments: Box<[u8]>,
}

impl BindingKey {
    fn new(target: Target, key: String, arguments: &FieldTable) -> Self {
        let mut encoded = Vec::new();
        Table::put(arguments, &mut encoded);
        Self {
            target,
            key: key.into(),
            arguments: encoded.as_slice().into(),
        }
    }
}

/// Decodes a binding's arguments. The implicit binding of a queue has no bytes.
pub(crate) fn decode_arguments(encoded: &[u8]) -> FieldTable {
    Table::get(&mut leveret_base::coding::Reader::new(encoded)).unwrap_or_default()
}

/// An exchange with its outgoing bindings.
#[derive(Debug)]
pub(crate) struct ExchangeState {
    record: Exchange,
    bindings: BTreeSet<BindingKey>,
    /// Shared with a message that is being routed in slices, and copied if it changes meanwhile.
    index: Arc<BindingIndex>,
}

impl ExchangeState {
    pub fn record(&self) -> &Exchange {
        &self.record
    }

    pub fn index(&self) -> &BindingIndex {
        &self.index
    }

    /// Returns each binding's destination, key and encoded arguments.
    pub fn bindings(&self) -> impl ExactSizeIterator<Item = (&Target, &str, &[u8])> {
        self.bindings
            .iter()
            .map(|key| (&key.target, &*key.key, &*key.arguments))
    }

    /// Returns the keys and arguments of the bindings to one destination. It does not visit the others.
    pub fn bindings_to(&self, target: Target) -> impl Iterator<Item = (&str, FieldTable)> {
        self.entries_to(target)
            .map(|key| (&*key.key, decode_arguments(&key.arguments)))
    }

    pub fn has_binding(&self, target: Target, key: &str, arguments: &FieldTable) -> bool {
        self.bindings
            .contains(&BindingKey::new(target, key.to_owned(), arguments))
    }

    fn entries_to(&self, target: Target) -> impl Iterator<Item = &BindingKey> {
        let first = BindingKey {
            target: target.clone(),
            key: Box::default(),
            arguments: Box::default(),
        };
        self.bindings
            .range(first..)
            .take_while(move |key| key.target == target)
    }

    /// Returns whether the binding existed.
    fn remove_binding(&mut self, key: &BindingKey) -> bool {
        let existed = self.bindings.remove(key);
        if existed {
            Arc::make_mut(&mut self.index).remove(&key.target, &key.key, &key.arguments);
        }
        existed
    }

    fn is_abandoned(&self) -> bool {
        self.record.auto_delete && self.bindings.is_empty()
    }
}

/// A vhost's exchanges by name. Each method that deletes exchanges appends their names to `removed`.
#[derive(Debug, Default)]
pub(crate) struct ExchangeGraph {
    exchanges: BTreeMap<String, ExchangeState>,
    /// For every destination, its source exchanges and how many bindings come from each.
    incoming: BTreeMap<Target, BTreeMap<Arc<str>, u32>>,
}

impl ExchangeGraph {
    pub fn get(&self, name: &str) -> Option<&ExchangeState> {
        self.exchanges.get(name)
    }

    pub fn len(&self) -> usize {
        self.exchanges.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &ExchangeState> {
        self.exchanges.values()
    }

    /// The caller may change only what a policy sets, because the indexes depend on the rest.
    pub fn records_mut(&mut self) -> impl Iterator<Item = &mut Exchange> {
        self.exchanges.values_mut().map(|state| &mut state.record)
    }

    pub fn names_where(&self, is_selected: impl Fn(&Exchange) -> bool) -> Vec<String> {
        let selected = self
            .exchanges
            .iter()
            .filter(|(_, state)| is_selected(&state.record));
        selected.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the exchanges that have a binding to `target`.
    pub fn sources_of(&self, target: &Target) -> impl Iterator<Item = &str> + use<'_> {
        self.incoming
            .get(target)
            .into_iter()
            .flat_map(|sources| sources.keys().map(|name| &**name))
    }

    /// Returns a copy with only the records and indexes, which is what routing reads.
    pub fn copy_for_routing(&self) -> Self {
        let copy = |state: &ExchangeState| ExchangeState {
            record: state.record.clone(),
            bindings: BTreeSet::new(),
            index: Arc::clone(&state.index),
        };
        Self {
            exchanges: self
                .exchanges
                .iter()
                .map(|(name, state)| (name.clone(), copy(state)))
                .collect(),
            incoming: BTreeMap::new(),
        }
    }

    /// Adds an exchange that must not exist yet.
    pub fn insert(&mut self, record: Exchange) {
        let state = ExchangeState {
            index: Arc::new(BindingIndex::new(&record)),
            bindings: BTreeSet::new(),
            record,
        };
        self.exchanges.insert(state.record.name.to_string(), state);
    }

    /// Deletes an exchange, its bindings, and any auto-delete exchanges that are left without bindings.
    pub fn remove(&mut self, name: &str, removed: &mut Vec<ExchangeName>) {
        let mut pending = vec![name.to_owned()];
        while let Some(name) = pending.pop() {
            let Some(state) = self.exchanges.remove(&name) else {
                continue;
            };
            let source = &state.record.name;
            for key in &state.bindings {
                self.decrement_incoming(&key.target, source);
            }
            removed.push(ExchangeName {
                vhost: state.record.vhost.to_string(),
                name,
            });
            pending.extend(self.detach(&Target::Exchange(source.clone())));
        }
    }

    /// Adds a binding to a destination that exists. Returns whether it is new.
    pub fn bind(
        &mut self,
        source: &str,
        target: Target,
        key: String,
        arguments: FieldTable,
    ) -> bool {
        let Some(state) = self.exchanges.get_mut(source) else {
            return false;
        };
        let key = BindingKey::new(target, key, &arguments);
        if state.bindings.contains(&key) {
            return false;
        }
        Arc::make_mut(&mut state.index).insert(&key.target, &key.key, &arguments, &key.arguments);
        let sources = self.incoming.entry(key.target.clone()).or_default();
        *sources.entry(state.record.name.clone()).or_default() += 1;
        state.bindings.insert(key);
        true
    }

    /// Removes a binding. Returns whether it existed.
    pub fn unbind(
        &mut self,
        source: &str,
        target: Target,
        key: &str,
        arguments: &FieldTable,
        removed: &mut Vec<ExchangeName>,
    ) -> bool {
        let key = BindingKey::new(target, key.to_owned(), arguments);
        let Some(state) = self.exchanges.get_mut(source) else {
            return false;
        };
        if !state.remove_binding(&key) {
            return false;
        }
        let is_abandoned = state.is_abandoned();
        self.decrement_incoming(&key.target, source);
        if is_abandoned {
            self.remove(source, removed);
        }
        true
    }

    /// Removes every binding to `target`, and the auto-delete exchanges that are left without bindings.
    pub fn unbind_destination(&mut self, target: &Target, removed: &mut Vec<ExchangeName>) {
        for name in self.detach(target) {
            self.remove(&name, removed);
        }
    }

    fn decrement_incoming(&mut self, target: &Target, source: &str) {
        let Some(sources) = self.incoming.get_mut(target) else {
            return;
        };
        if let Some(count) = sources.get_mut(source) {
            *count -= 1;
            if *count == 0 {
                sources.remove(source);
            }
        }
        if sources.is_empty() {
            self.incoming.remove(target);
        }
    }

    /// Removes every binding to `target`. Returns the auto-delete exchanges that have no bindings left.
    fn detach(&mut self, target: &Target) -> Vec<String> {
        let mut emptied = Vec::new();
        for source in self.incoming.remove(target).unwrap_or_default().into_keys() {
            let Some(state) = self.exchanges.get_mut(&*source) else {
                continue;
            };
            let keys: Vec<_> = state.entries_to(target.clone()).cloned().collect();
            for key in keys {
                state.remove_binding(&key);
            }
            if state.is_abandoned() {
                emptied.push(source.to_string());
            }
        }
        emptied
    }
}
