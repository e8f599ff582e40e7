//! The topology state machine (broker set 0): vhosts, users, permissions, policies, exchanges, bindings and queue records.
//!
//! Every node has a complete copy, and routes from it. The records are in ordered maps, changed only by [`Topology::apply`]. Hash maps and
//! routing indexes are derived from them, and are used only for lookups, never iterated.
//!
//! Both ends of every binding exist, and a queue ID is never reused. [`Topology::version`] increases with every change that can alter the
//! result of a query. A vhost's objects are limited by memory and `max-queues`.
//!
//! Queue placement, the loopback user rule and connection counts are handled elsewhere.

mod access;
mod apply;
mod automaton;
mod command;
mod delayed;
mod graph;
mod legacy;
mod members;
mod migration;
mod mqtt;
mod parameters;
mod pattern;
mod policy;
mod queue;
mod restore;
pub mod route;
mod scheduling;
mod snapshot;
pub(crate) mod table;
#[cfg(test)]
mod test;
mod vhost;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use access::keys::{AccessKey, KeyCommand};
pub use access::password::{Hashing, hash_password};
pub use access::principal::{Authorizer, Principal, RemoteDecisions, TopicKey};
pub use access::users::UserTable;
pub use access::{
    OPERATOR, Permission, Permissions, Resource, TopicPermissions, User, display_user_name,
};
pub use command::{
    Bind, CodecError, DeclareExchange, DeclareQueue, Destination, InitialDefinitions, Removed,
    TopologyCommand, TopologyReply,
};
pub use delayed::{delayed_queue, delayed_queue_arguments};
pub use members::layout::{
    Layout, NodeProfile, NodeRole, TOPOLOGY_VOTERS, ZONES_MIN, without_even_voter,
};
pub use members::retirement::{RetireSet, RetirementStep};
pub use members::table::MemberTable;
pub use members::{Formation, MembersCommand, NodeRecord, NodeState, SetRecord};
pub use migration::{MIGRATION, MIGRATION_HOLDS, PublishHold};
pub use mqtt::{
    MqttCommand, MqttMessage, MqttSessionChange, MqttSessionKey, MqttSessionRecord, MqttState,
    MqttWill, RetainedLimits, mqtt_queue_names, mqtt_shared_queue_name,
};
pub use parameters::ParameterTable;
pub use parameters::runners::{ParameterKey, Runners};
pub use pattern::{Pattern, PatternError};
pub use policy::internal::{SUBSCRIPTIONS, subscription_queue_name};
pub use policy::keys::{format_erlang_term, max_age_s};
pub use policy::{ApplyTo, EffectivePolicy, Policy, PolicyError, PolicyScope, validate_policy};
pub use queue::consumer_arguments::{ConsumerArguments, StreamFilter};
pub use queue::groups::GroupUsage;
pub use queue::lease_timeout::UNLIMITED_LEASE;
pub use queue::pause::PauseQueue;
pub use queue::record::{
    BindingRef, DeadLetterTarget, ExchangeName, Part, PartState, QueueDefaults, QueueKind,
    QueueRecord,
};
pub use queue::settings::{QueueSettings, UpdateQueue};
pub use route::federation::{HopLimit, RECEIVED_FROM, names_site};
pub use vhost::accounts::{ACCOUNT_DIGITS, default_account, format_account, parse_account};
pub use vhost::exchange_record::{EVENT_EXCHANGE, Exchange, ExchangeKind, history_queue};

pub use command::settings::{LimitKind, Parameter, SettingsCommand, VhostSettings};
pub use queue::traces::TraceMode;
pub use scheduling::{FailoverMode, SchedulingCommand};

use crate::graph::{ExchangeGraph, ExchangeState};
use crate::route::{QueueTarget, Target};
use leveret_base::{BrokerError, ClusterLevel, ErrorCode, HashMap, QueueId, SessionId, SetId};
use queue::record::{exchange_title, queue_title};

/// See [`Topology::version`].
#[derive(Debug, Default)]
pub(crate) struct Version(u64);

impl Version {
    fn bump(&mut self) {
        self.0 = self.0.wrapping_add(1);
    }
}

/// All definitions and members of the cluster.
#[derive(Debug)]
pub struct Topology {
    version: Version,
    level: ClusterLevel,
    members: MemberTable,
    users: UserTable,
    parameters: ParameterTable,
    next_queue: u64,
    mqtt: MqttState,
    scheduling: scheduling::Scheduling,
    vhosts: BTreeMap<String, Vhost>,
    /// Vhosts by account number.
    accounts: BTreeMap<u64, String>,
    queues: queue::table::QueueTable,
    deleted: queue::deleted::DeletedQueues,
    /// Increases whenever a queue's partitions change.
    parts_version: u64,
    /// Increases when the effective policies of existing queues may have changed.
    policies_version: u64,
    /// Queues whose settings changed recently.
    settings_changes: queue::settings::RecentChanges,
    /// Increases when a user or a vhost is deleted.
    access_version: u64,
}

#[derive(Debug)]
pub(crate) struct Vhost {
    name: Arc<str>,
    settings: VhostSettings,
    policies: policy::Policies,
    exchanges: ExchangeGraph,
    /// Queues by name: the default exchange. Lookup only.
    names: HashMap<Box<[u8]>, QueueTarget>,
}

impl Default for Topology {
    fn default() -> Self {
        Self::new()
    }
}

impl Topology {
    /// Creates an empty topology.
    #[must_use]
    pub fn new() -> Self {
        Self {
            version: Version::default(),
            level: ClusterLevel::FIRST,
            members: MemberTable::default(),
            users: UserTable::default(),
            parameters: ParameterTable::default(),
            next_queue: 1,
            mqtt: MqttState::default(),
            scheduling: scheduling::Scheduling::default(),
            vhosts: BTreeMap::new(),
            accounts: BTreeMap::new(),
            queues: queue::table::QueueTable::default(),
            deleted: queue::deleted::DeletedQueues::default(),
            parts_version: 0,
            policies_version: 0,
            settings_changes: queue::settings::RecentChanges::default(),
            access_version: 0,
        }
    }

    /// The cluster's nodes and broker sets.
    #[must_use]
    pub fn members(&self) -> &MemberTable {
        &self.members
    }

    /// The internal users and their access keys.
    #[must_use]
    pub fn user_table(&self) -> &UserTable {
        &self.users
    }

    /// The runtime parameters and the global parameters.
    #[must_use]
    pub fn parameter_table(&self) -> &ParameterTable {
        &self.parameters
    }

    /// Increases when the effective policies of existing queues may have changed. Not stored in snapshots.
    #[must_use]
    pub fn policies_version(&self) -> u64 {
        self.policies_version
    }

    /// Increases when a user or a vhost is deleted. Not stored in snapshots.
    #[must_use]
    pub fn access_version(&self) -> u64 {
        self.access_version
    }

    /// Increases with every change. Anything cached at another version may be stale.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.0
    }

    /// Increases whenever an existing queue's partitions change. Not stored in snapshots.
    #[must_use]
    pub fn parts_version(&self) -> u64 {
        self.parts_version
    }

    /// Raises the versions that snapshots do not store above those of the topology that this one replaces. A task that compares such a
    /// version with its last value then sees a change. That is necessary, because the skipped entries may have changed the topology.
    pub fn continue_versions_of(&mut self, replaced: &Self) {
        self.parts_version = replaced.parts_version + 1;
        self.policies_version = replaced.policies_version + 1;
        self.access_version = replaced.access_version + 1;
    }

    /// Number of queues with a partition in a broker set.
    #[must_use]
    pub fn queues_in(&self, set: SetId) -> u64 {
        self.queues.partitions_in(set)
    }

    /// Whether publishers to a queue must wait, because it is being switched to another broker set.
    #[must_use]
    pub fn is_switching(&self, queue: QueueId) -> bool {
        self.queues.is_moving(queue)
            && self
                .queue_by_id(queue)
                .is_some_and(|record| record.incoming().is_some())
    }

    /// Queues with a draining or incoming partition.
    pub fn draining(&self) -> impl Iterator<Item = &QueueRecord> {
        self.queues.moving().filter_map(|id| self.queue_by_id(id))
    }

    /// The broker sets that accept a queue's messages, if there are several.
    #[must_use]
    pub fn spread(&self, queue: QueueId) -> Option<&[SetId]> {
        self.queues.spread(queue)
    }

    /// Whether any of these queues deduplicates publishes.
    #[must_use]
    pub fn any_deduplicates(&self, targets: &[QueueTarget]) -> bool {
        self.queues
            .any_has(queue::table::QueueFeature::Deduplication, targets)
    }

    /// Whether a queue has more than one partition, because it is spread or moving.
    #[must_use]
    pub fn has_parts(&self, queue: QueueId) -> bool {
        self.spread(queue).is_some() || self.queues.is_moving(queue)
    }

    /// The queues that have more than one partition.
    pub fn partitioned(&self) -> impl Iterator<Item = &QueueRecord> {
        self.queues
            .partitioned()
            .filter_map(|id| self.queue_by_id(id))
    }

    /// Whether the vhost exists.
    #[must_use]
    pub fn has_vhost(&self, vhost: &str) -> bool {
        self.vhosts.contains_key(vhost)
    }

    /// Vhost names in byte order.
    pub fn vhosts(&self) -> impl Iterator<Item = &str> {
        self.vhosts.keys().map(String::as_str)
    }

    /// Queues in all vhosts.
    #[must_use]
    pub fn queue_count(&self) -> u64 {
        self.queues.len() as u64
    }

    /// A queue by name.
    #[must_use]
    pub fn queue(&self, vhost: &str, name: &str) -> Option<&QueueRecord> {
        self.shared_queue(vhost, name).map(Arc::as_ref)
    }

    /// Like [`Self::queue`], for callers that keep the current record.
    #[must_use]
    pub fn shared_queue(&self, vhost: &str, name: &str) -> Option<&Arc<QueueRecord>> {
        let target = self.vhosts.get(vhost)?.names.get(name.as_bytes())?;
        self.queues.get(&target.queue)
    }

    /// A queue by id.
    #[must_use]
    pub fn queue_by_id(&self, id: QueueId) -> Option<&QueueRecord> {
        self.queues.get(&id).map(Arc::as_ref)
    }

    /// An exchange by name.
    #[must_use]
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<&Exchange> {
        let state = self.vhosts.get(vhost)?.exchanges.get(name)?;
        Some(state.record())
    }

    /// Number of exchanges in all vhosts, including the predeclared ones.
    #[must_use]
    pub fn exchange_count(&self) -> u64 {
        let all = self.vhosts.values();
        all.map(|vhost| vhost.exchanges.len() as u64).sum()
    }

    /// All queues, by id.
    pub fn queues(&self) -> impl Iterator<Item = &QueueRecord> {
        self.queues.values().map(Arc::as_ref)
    }

    /// All exchanges, by vhost and name.
    pub fn exchanges(&self) -> impl Iterator<Item = &Exchange> {
        let states = self
            .vhosts
            .values()
            .flat_map(|vhost| vhost.exchanges.iter());
        states.map(ExchangeState::record)
    }

    /// All bindings: those of the default exchange first (one per queue), then by vhost and source.
    pub fn bindings(&self) -> impl Iterator<Item = BindingRef<'_>> {
        let implicit = self.queues.values().map(|queue| BindingRef {
            vhost: &queue.vhost,
            source: "",
            to_queue: true,
            destination: &queue.name,
            routing_key: &queue.name,
            arguments: None,
        });
        let states = self
            .vhosts
            .values()
            .flat_map(|vhost| vhost.exchanges.iter());
        implicit.chain(states.flat_map(move |state| self.bindings_in(state)))
    }

    /// queue.declare passive, and every other use of a queue by name.
    ///
    /// # Errors
    /// 404 if there is none, 405 if another connection owns it.
    pub fn check_queue_passive(
        &self,
        vhost: &str,
        name: &str,
        session: SessionId,
    ) -> Result<&QueueRecord, BrokerError> {
        let queue = self
            .queue(vhost, name)
            .ok_or_else(|| no_queue(vhost, name))?;
        check_owner(queue, session)?;
        Ok(queue)
    }

    /// exchange.declare passive.
    ///
    /// # Errors
    /// 403 for the default exchange, 404 if there is none.
    pub fn check_exchange_passive(
        &self,
        vhost: &str,
        name: &str,
    ) -> Result<&Exchange, BrokerError> {
        if name.is_empty() {
            return Err(default_refused());
        }
        self.exchange(vhost, name)
            .ok_or_else(|| no_exchange(vhost, name))
    }

    /// basic.publish to an exchange by name (its permission is checked before).
    ///
    /// # Errors
    /// 404 if there is none, 403 if it is internal.
    pub fn check_publish(&self, vhost: &str, exchange: &[u8]) -> Result<(), BrokerError> {
        if exchange.is_empty() {
            return Ok(());
        }
        let name = String::from_utf8_lossy(exchange);
        match self.exchange(vhost, &name) {
            None => Err(no_exchange(vhost, &name)),
            Some(exchange) if exchange.internal => {
                let title = exchange_title(vhost, &name);
                let text = format!("cannot publish to internal {title}");
                Err(BrokerError::new(ErrorCode::AccessRefused, text))
            }
            Some(_) => Ok(()),
        }
    }

    pub(crate) fn vhost(&self, vhost: &str) -> Option<&Vhost> {
        self.vhosts.get(vhost)
    }

    pub fn queue_target(&self, queue: QueueId) -> Option<QueueTarget> {
        self.queues.target(queue)
    }

    fn bump_version(&mut self) {
        self.version.bump();
    }
}

impl Vhost {
    /// The queue of this name.
    pub(crate) fn queue_named(&self, name: &[u8]) -> Option<QueueTarget> {
        self.names.get(name).copied()
    }
}

/// Whether `session` may use `queue`.
///
/// # Errors
/// 405 if another connection owns it.
pub fn check_owner(queue: &QueueRecord, session: SessionId) -> Result<(), BrokerError> {
    if queue.exclusive.is_none_or(|owner| owner == session) {
        return Ok(());
    }
    Err(locked(queue))
}

fn locked(queue: &QueueRecord) -> BrokerError {
    let text = format!(
        "cannot obtain exclusive access to locked {}. It could be originally declared on another \
         connection or the exclusive property value does not match that of the original declaration.",
        queue.title()
    );
    BrokerError::new(ErrorCode::ResourceLocked, text)
}

pub(crate) fn no_queue(vhost: &str, name: &str) -> BrokerError {
    let text = format!("no {}", queue_title(vhost, name));
    BrokerError::new(ErrorCode::NotFound, text)
}

pub(crate) fn no_exchange(vhost: &str, name: &str) -> BrokerError {
    let text = format!("no {}", exchange_title(vhost, name));
    BrokerError::new(ErrorCode::NotFound, text)
}

fn no_vhost(vhost: &str) -> BrokerError {
    BrokerError::new(ErrorCode::NotAllowed, format!("vhost {vhost} not found"))
}

fn default_refused() -> BrokerError {
    let text = "operation not permitted on the default exchange";
    BrokerError::new(ErrorCode::AccessRefused, text)
}

fn refused(text: String) -> BrokerError {
    BrokerError::new(ErrorCode::AccessRefused, text)
}

fn precondition(text: String) -> BrokerError {
    BrokerError::new(ErrorCode::PreconditionFailed, text)
}
