//! The defaults for a new vhost: `default_limits.*`, `default_policies.*` and `default_users.*`.
//!
//! They become topology commands that follow the vhost's creation, whether by the API, by an import, or by a node that starts with an empty
//! store. As in RabbitMQ (`rabbit_db_vhost_defaults.erl`), the first limits whose pattern matches apply, as do all matching operator
//! policies and users. An existing user keeps its password and tags, and only gets the permissions.
//!
//! Existing vhosts are not changed. As in RabbitMQ, a crash right after a vhost is created leaves it without its defaults.

use std::sync::Arc;

use super::policies::as_validation_error;
use crate::api::web::error::ApiError;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_core::{Broker, DirectClient};
use leveret_topology::{
    ApplyTo, Hashing, LimitKind, Pattern, Policy, PolicyScope, SettingsCommand, Topology,
    TopologyCommand, hash_password,
};

/// The configured limits, operator policies and users for new vhosts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VhostDefaults {
    /// The limits, in the order in which their patterns are tried.
    pub limits: Vec<DefaultLimits>,
    /// Operator policies.
    pub policies: Vec<DefaultPolicy>,
    /// Users.
    pub users: Vec<DefaultUser>,
}

/// The limits for vhosts whose name matches.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DefaultLimits {
    /// The vhost name pattern.
    pub vhosts: Pattern,
    /// The maximum number of connections, if limited.
    pub max_connections: Option<u32>,
    /// The maximum number of queues, if limited.
    pub max_queues: Option<u32>,
}

/// An operator policy for vhosts whose name matches.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DefaultPolicy {
    /// Its name.
    pub name: String,
    /// The vhost name pattern.
    pub vhosts: Pattern,
    /// The queue name pattern.
    pub queues: Pattern,
    /// The queue types that it applies to.
    pub apply_to: ApplyTo,
    /// The policy keys and their values.
    pub definition: Vec<(&'static str, i64)>,
}

/// A user for vhosts whose name matches.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DefaultUser {
    /// Its name.
    pub name: String,
    /// The vhost name pattern.
    pub vhosts: Pattern,
    /// Its password; without one it cannot log in by a password.
    pub password: Option<String>,
    /// Its configure, write and read permission patterns.
    pub permissions: [String; 3],
    /// Its tags.
    pub tags: Vec<String>,
}

impl VhostDefaults {
    /// Returns the commands that apply the defaults to a new vhost, in order.
    pub(crate) fn commands(&self, vhost: &str, topology: &Topology) -> Vec<TopologyCommand> {
        let limits = self.limits.iter().find(|one| one.vhosts.search(vhost));
        let limits = limits.map_or([None, None], |one| [one.max_connections, one.max_queues]);
        let limits = [LimitKind::Connections, LimitKind::Queues]
            .into_iter()
            .zip(limits)
            .filter_map(|(limit, value)| {
                value.map(|value| SettingsCommand::SetVhostLimit {
                    vhost: vhost.to_owned(),
                    limit,
                    value: Some(value.into()),
                })
            });
        let policies = self.policies.iter().filter(|one| one.vhosts.search(vhost));
        let policies = policies.map(|one| SettingsCommand::PutPolicy {
            scope: PolicyScope::Operator,
            policy: one.policy(vhost),
        });
        let mut all: Vec<TopologyCommand> = limits
            .chain(policies)
            .map(TopologyCommand::Settings)
            .collect();
        for user in self.users.iter().filter(|one| one.vhosts.search(vhost)) {
            if topology.user_table().user(&user.name).is_none() {
                all.push(TopologyCommand::Settings(user.put_command()));
            }
            all.push(user.permissions_command(vhost));
        }
        all
    }

    /// Applies the configured defaults to a newly created vhost.
    ///
    /// # Errors
    /// The topology rejected a command, or is unavailable.
    pub(crate) async fn apply(&self, node: &Arc<Broker>, vhost: &str) -> Result<(), ApiError> {
        let topology = node.cluster.topology();
        let commands = topology.read(|topology| self.commands(vhost, topology));
        if commands.is_empty() {
            return Ok(());
        }
        let direct = DirectClient::operator(node, "");
        for command in commands {
            let result = direct.change_topology(command).await;
            result.map_err(|error| as_validation_error(error.into()))?;
        }
        tracing::info!(vhost, "applied the configured defaults to the new vhost");
        Ok(())
    }
}

impl DefaultPolicy {
    fn policy(&self, vhost: &str) -> Policy {
        let mut definition = FieldTable::default();
        for (key, value) in &self.definition {
            definition.insert((*key).into(), AMQPValue::LongLongInt(*value));
        }
        Policy {
            vhost: vhost.to_owned(),
            name: self.name.clone(),
            pattern: self.queues.clone(),
            apply_to: self.apply_to,
            priority: 0,
            definition,
        }
    }
}

impl DefaultUser {
    fn put_command(&self) -> SettingsCommand {
        let password = self.password.as_deref();
        let hash =
            password.map(|password| hash_password(Hashing::Sha256, rand::random(), password));
        SettingsCommand::PutUser {
            name: self.name.clone(),
            password_hash: hash.unwrap_or_default(),
            hashing: Hashing::Sha256,
            tags: self.tags.clone(),
        }
    }

    fn permissions_command(&self, vhost: &str) -> TopologyCommand {
        let [configure, write, read] = self.permissions.clone();
        TopologyCommand::SetPermissions {
            user: self.name.clone(),
            vhost: vhost.to_owned(),
            configure,
            write,
            read,
        }
    }
}
