//! A vhost: its settings, policies, exchanges and bindings, and the names of its queues.
//!
//! Invariants: both ends of every binding exist, and each exchange and queue has the effective policy that the vhost's policies give it.

pub(crate) mod accounts;
pub(crate) mod binding_list;
pub(crate) mod bindings;
mod codec;
pub(crate) mod exchange_record;
pub(crate) mod exchanges;
pub(crate) mod table;
#[cfg(test)]
mod test;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::graph::ExchangeGraph;
use crate::policy::{Policies, PolicyMatcher, PolicySubject};
use crate::route::{QueueTarget, Target};
use crate::{Policy, PolicyScope, QueueRecord, QueueTable, Removed, precondition, validate_policy};
use leveret_base::{BrokerError, ClusterLevel, HashMap, QueueId};
use leveret_queue::set::TargetName;

/// The settings of a vhost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VhostSettings {
    /// A free-text description.
    pub description: String,
    /// Free-form tags.
    pub tags: Vec<String>,
    /// The type of queues that are declared without one. Empty means classic.
    pub default_queue_type: String,
    /// Whether firehose tracing is enabled.
    pub tracing: bool,
    /// Whether the vhost is protected from deletion.
    pub protected: bool,
    /// The connection limit. `None` or a negative value means unlimited.
    pub max_connections: Option<i64>,
    /// The queue limit. `None` or a negative value means unlimited.
    pub max_queues: Option<i64>,
    /// The topology's version when the vhost was created. It distinguishes the vhost from an earlier one with the same name.
    pub created_version: u64,
    /// The account number, for HTTP APIs that have accounts instead of vhosts. `None` below feature level 4.
    pub account: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Vhost {
    name: Arc<str>,
    settings: VhostSettings,
    policies: Policies,
    exchanges: ExchangeGraph,
    /// Queues by name: the default exchange. Lookup only.
    names: HashMap<Box<[u8]>, QueueTarget>,
    /// The same queues, by the digest under which forwarded messages wait for them.
    digests: BTreeSet<(TargetName, QueueId)>,
}

impl Vhost {
    /// An empty vhost, without even the default exchange.
    fn bare(name: &str) -> Self {
        Self {
            name: Arc::from(name),
            settings: VhostSettings::default(),
            policies: Policies::default(),
            exchanges: ExchangeGraph::default(),
            names: HashMap::default(),
            digests: BTreeSet::new(),
        }
    }

    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    pub fn settings(&self) -> &VhostSettings {
        &self.settings
    }

    pub fn settings_mut(&mut self) -> &mut VhostSettings {
        &mut self.settings
    }

    pub fn policies(&self) -> &Policies {
        &self.policies
    }

    pub fn exchanges(&self) -> &ExchangeGraph {
        &self.exchanges
    }

    pub fn queue_named(&self, name: &[u8]) -> Option<QueueTarget> {
        self.names.get(name).copied()
    }

    pub fn queues_with(&self, name: TargetName) -> impl Iterator<Item = QueueId> {
        let all = (name, QueueId(0))..=(name, QueueId(u64::MAX));
        self.digests.range(all).map(|(_, queue)| *queue)
    }

    pub fn queue_count(&self) -> u64 {
        self.names.len() as u64
    }

    /// Makes a queue reachable by its name, in the broker set that now accepts its messages.
    pub fn put_queue(&mut self, record: &QueueRecord) {
        let target = QueueTarget {
            queue: record.id,
            set: record.set(),
        };
        self.names.insert(record.name.as_bytes().into(), target);
        self.digests
            .insert((TargetName::of(&record.name), record.id));
    }

    /// Removes a queue's name and bindings, and the auto-delete exchanges that are left without any.
    pub fn remove_queue(&mut self, record: &QueueRecord, removed: &mut Removed) {
        self.names.remove(record.name.as_bytes());
        self.digests
            .remove(&(TargetName::of(&record.name), record.id));
        self.exchanges
            .unbind_destination(&Target::Queue(record.id), &mut removed.exchanges);
    }

    pub fn put_policy(
        &mut self,
        scope: PolicyScope,
        policy: Policy,
        level: ClusterLevel,
        queues: &mut QueueTable,
    ) -> Result<(), BrokerError> {
        validate_policy(scope, &policy, level).map_err(|error| precondition(error.to_string()))?;
        let name = policy.name.clone();
        self.policies
            .in_scope_mut(scope)
            .insert(name.clone(), policy.into());
        self.match_policies(Some((scope, &name)), level, queues);
        Ok(())
    }

    /// Returns whether the policy existed.
    pub fn delete_policy(
        &mut self,
        scope: PolicyScope,
        name: &str,
        level: ClusterLevel,
        queues: &mut QueueTable,
    ) -> bool {
        let existed = self.policies.in_scope_mut(scope).remove(name).is_some();
        if existed {
            self.match_policies(Some((scope, name)), level, queues);
        }
        existed
    }

    /// Updates the effective policies of its queues and exchanges, after one policy has `changed` or from scratch.
    pub fn match_policies(
        &mut self,
        changed: Option<(PolicyScope, &str)>,
        level: ClusterLevel,
        queues: &mut QueueTable,
    ) {
        let mut matcher = PolicyMatcher::new(level, changed);
        for exchange in self.exchanges.records_mut() {
            let before = exchange.effective.as_deref();
            let found = matcher.effective(
                &self.policies,
                PolicySubject::Exchange,
                &exchange.name,
                before,
            );
            exchange.set_effective(found);
        }
        queues.change_in_vhost(&self.name, |queue| {
            let subject = PolicySubject::Queue(queue.kind);
            let before = queue.effective.as_deref();
            let found = matcher.effective(&self.policies, subject, &queue.name, before);
            queue.set_effective(found);
        });
    }
}
