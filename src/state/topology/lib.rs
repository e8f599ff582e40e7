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
mod pcre;
mod policy;
mod queue;
mod repeated;
mod restore;
pub mod route;
mod scheduling;
mod snapshot;
pub(crate) mod table;
#[cfg(test)]
mod test;
mod unknown_arguments;
mod version;
mod vhost;

use std::sync::Arc;

pub use access::keys::{AccessKey, KeyCommand};
pub use access::password::{Hashing, hash_password};
pub use access::principal::{Authorizer, Principal, RemoteDecisions, TopicKey, UnverifiedLogin};
pub use access::users::UserTable;
pub use access::{
    OPERATOR, Permission, Permissions, Resource, TopicPermissions, User, display_user_name,
};
pub use command::{
    Bind, DeclareExchange, DeclareQueue, Destination, InitialDefinitions, Removed, TopologyCommand,
    TopologyReply,
};
pub use delayed::{delayed_queue, delayed_queue_arguments};
pub use legacy::mqtt::LegacyMqttState;
pub use leveret_base::coding::CodecError;
pub use members::layout::{Layout, NodeProfile, NodeRole, TOPOLOGY_VOTERS, without_even_voter};
pub use members::retirement::{RetireSet, RetirementStep};
pub use members::table::MemberTable;
pub use members::zones::{QuorumPlacement, ZONES_MIN, ZoneGoal, ZoneSettings};
pub use members::{Formation, MembersCommand, NodeRecord, NodeState, SetRecord};
pub use migration::{MIGRATION, MIGRATION_HOLDS, PublishHold};
pub use mqtt::{
    MqttCommand, MqttSessionChange, MqttSessionKey, MqttShards, MqttState, mqtt_client_id_argument,
    mqtt_queue_names, mqtt_shared_queue_name,
};
pub use parameters::ParameterTable;
pub use parameters::runners::{ParameterKey, Runners};
pub use pattern::{Pattern, PatternError};
pub use policy::internal::{SUBSCRIPTIONS, subscription_queue_name};
pub use policy::keys::{format_erlang_term, max_age_s};
pub use policy::{ApplyTo, EffectivePolicy, Policy, PolicyError, PolicyScope, validate_policy};
pub use queue::arguments::is_extension_argument;
pub use queue::consumer_arguments::{ConsumerArguments, StreamFilter};
pub use queue::groups::GroupUsage;
pub use queue::home_zones::{HOME_ZONE, ZoneQueues};
pub use queue::lease_timeout::UNLIMITED_LEASE;
pub use queue::partition_keys::PartitionKeys;
pub use queue::pause::PauseQueue;
pub use queue::record::{
    BindingRef, DeadLetterTarget, ExchangeName, Part, PartState, QueueDefaults, QueueKind,
    QueueRecord,
};
pub use queue::settings::{QueueSettings, UpdateQueue};
pub use route::federation::{HopLimit, RECEIVED_FROM, names_site};
pub use vhost::accounts::{ACCOUNT_DIGITS, default_account, format_account, parse_account};
pub use vhost::exchange_record::{EVENT_EXCHANGE, Exchange, ExchangeKind, history_queue};

pub use access::checks::UserAccess;
pub use command::settings::{LimitKind, Parameter, SettingsCommand};
pub use queue::deleted::DeletedQueues;
pub use queue::table::QueueTable;
pub use queue::traces::TraceMode;
pub use queue::transfers::{QueueTransfer, TransferChange, TransferPhase, TransferTable};
pub use scheduling::{FailoverMode, Scheduling, SchedulingCommand};
pub use vhost::VhostSettings;
pub use vhost::binding_list::BindingList;
pub use vhost::table::VhostTable;

use crate::route::{Router, Target};
use crate::version::Version;
use crate::vhost::Vhost;
use leveret_base::{BrokerError, ClusterLevel, ErrorCode, QueueId, SessionId, SetId};
use queue::record::{exchange_title, queue_title};

/// All definitions and members of the cluster.
#[derive(Debug)]
pub struct Topology {
    version: Version,
    level: ClusterLevel,
    members: MemberTable,
    users: UserTable,
    parameters: ParameterTable,
    vhosts: VhostTable,
    queues: QueueTable,
    deleted: DeletedQueues,
    scheduling: Scheduling,
    mqtt: MqttState,
    /// The time of the command that is being applied.
    now: leveret_base::Timestamp,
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
            vhosts: VhostTable::default(),
            queues: QueueTable::default(),
            deleted: DeletedQueues::default(),
            scheduling: Scheduling::default(),
            mqtt: MqttState::default(),
            now: leveret_base::Timestamp(0),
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

    /// The vhosts, with their exchanges and policies.
    #[must_use]
    pub fn vhost_table(&self) -> &VhostTable {
        &self.vhosts
    }

    /// The records of all queues.
    #[must_use]
    pub fn queue_table(&self) -> &QueueTable {
        &self.queues
    }

    /// The deleted queues that may still have dead letters.
    #[must_use]
    pub fn deleted_queues(&self) -> &DeletedQueues {
        &self.deleted
    }

    /// The unavailable broker sets and the pinned queues.
    #[must_use]
    pub fn scheduling(&self) -> &Scheduling {
        &self.scheduling
    }

    /// Returns the state of MQTT.
    #[must_use]
    pub fn mqtt(&self) -> &MqttState {
        &self.mqtt
    }

    /// The cluster's feature level, which all members support.
    #[must_use]
    pub fn level(&self) -> ClusterLevel {
        self.level
    }

    /// Routes messages by the current bindings.
    #[must_use]
    pub fn router(&self) -> Router<'_> {
        Router::new(self.level, &self.vhosts, &self.queues)
    }

    /// Lists and looks up bindings.
    #[must_use]
    pub fn bindings(&self) -> BindingList<'_> {
        BindingList::new(&self.vhosts, &self.queues)
    }

    /// Checks what a user may do.
    #[must_use]
    pub fn access<'u>(&self, user: &'u Principal) -> UserAccess<'_, 'u> {
        UserAccess::new(self, user)
    }

    /// Increases when the effective policies of existing queues may have changed. Not stored in snapshots.
    #[must_use]
    pub fn policies_version(&self) -> u64 {
        self.version.policies()
    }

    /// Increases when a user or its permissions are changed or deleted, or a vhost is deleted. Not stored in snapshots.
    #[must_use]
    pub fn access_version(&self) -> u64 {
        self.version.access()
    }

    /// Increases with every change. Anything cached at another version may be stale.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.all()
    }

    /// Increases whenever an existing queue's partitions change. Not stored in snapshots.
    #[must_use]
    pub fn parts_version(&self) -> u64 {
        self.version.parts()
    }

    /// Raises the versions that snapshots do not store above those of the topology that this one replaces. A task that compares such a
    /// version with its last value then sees a change. That is necessary, because the skipped entries may have changed the topology.
    pub fn continue_versions_of(&mut self, replaced: &Self) {
        self.version.continue_after(&replaced.version);
    }

    /// Whether the vhost exists.
    #[must_use]
    pub fn has_vhost(&self, vhost: &str) -> bool {
        self.vhosts.get(vhost).is_some()
    }

    /// A queue by name.
    #[must_use]
    pub fn queue(&self, vhost: &str, name: &str) -> Option<&QueueRecord> {
        self.shared_queue(vhost, name).map(Arc::as_ref)
    }

    /// Like [`Self::queue`], for callers that keep the current record.
    #[must_use]
    pub fn shared_queue(&self, vhost: &str, name: &str) -> Option<&Arc<QueueRecord>> {
        let target = self.vhosts.get(vhost)?.queue_named(name.as_bytes())?;
        self.queues.shared(target.queue)
    }

    /// A queue by id.
    #[must_use]
    pub fn queue_by_id(&self, id: QueueId) -> Option<&QueueRecord> {
        self.queues.get(id)
    }

    /// An exchange by name.
    #[must_use]
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<&Exchange> {
        self.vhosts.exchange(vhost, name)
    }

    /// All queues, by id.
    pub fn queues(&self) -> impl Iterator<Item = &QueueRecord> {
        self.queues.all()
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

    /// Returns whether clients go on without the partition of `queue` in `set`: that set is unavailable, and another partition is not.
    #[must_use]
    pub fn skips_part(&self, queue: QueueId, set: SetId) -> bool {
        let has_other = |record: &QueueRecord| {
            record
                .sets()
                .any(|set| !self.scheduling.is_unavailable(set))
        };
        self.scheduling.is_unavailable(set) && self.queue_by_id(queue).is_none_or(has_other)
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
