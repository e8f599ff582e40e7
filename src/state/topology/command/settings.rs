//! Topology commands for settings: users, vhost settings, limits, topic permissions, policies and parameters.
//!
//! Every change that the management API makes is a topology command. These commands extend [`crate::command`], and
//! [`crate::command::settings_codec`] encodes them. A failed command changes nothing. A policy change reaches every queue and exchange of its vhost
//! in the same step. Authorisation and JSON are handled by the callers.

use crate::Topology;
use crate::access::TopicPermissions;
use crate::access::password::Hashing;
use crate::command::TopologyReply;
use crate::pattern::Pattern;
use crate::policy::{Policy, PolicyMatcher, PolicyScope, PolicySubject, validate_policy};
use crate::table::text;
use crate::{no_vhost, precondition};
use leveret_amqp::AMQPValue;
use leveret_base::BrokerError;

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

/// A runtime parameter's value.
pub type Parameter = AMQPValue;

/// The resource that a vhost or user limit applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitKind {
    /// `max-connections`, of vhosts and users.
    Connections,
    /// `max-queues`, of vhosts.
    Queues,
    /// `max-channels`, of users.
    Channels,
}

/// A command that changes a setting. The reply is `Done` or `Failed`.
#[derive(Clone, Debug, PartialEq)]
pub enum SettingsCommand {
    /// Creates or replaces a user, keeping its permissions and limits.
    PutUser {
        name: String,
        password_hash: String,
        hashing: Hashing,
        tags: Vec<String>,
    },
    /// Sets a user's topic permissions. Fails with 404 if the user is missing, or 530 if the vhost is.
    SetTopicPermissions {
        user: String,
        vhost: String,
        exchange: String,
        write: String,
        read: String,
    },
    /// Clears a user's topic permissions for one exchange or for all. Succeeds even if there are none.
    ClearTopicPermissions {
        user: String,
        vhost: String,
        exchange: Option<String>,
    },
    /// Sets a user limit, or clears it if the value is `None`. Fails with 404 if the user is missing.
    SetUserLimit {
        user: String,
        limit: LimitKind,
        value: Option<i64>,
    },
    /// Creates a vhost, or updates the fields that are `Some`.
    PutVhost {
        name: String,
        description: Option<String>,
        tags: Option<Vec<String>>,
        default_queue_type: Option<String>,
        tracing: Option<bool>,
        protected: Option<bool>,
    },
    /// Sets a vhost limit, or clears it if the value is `None`. Fails with 530 if the vhost is missing.
    SetVhostLimit {
        vhost: String,
        limit: LimitKind,
        value: Option<i64>,
    },
    /// Sets a policy. Fails with 406 and RabbitMQ's error text if it is invalid.
    PutPolicy { scope: PolicyScope, policy: Policy },
    /// Deletes a policy. Succeeds even if it does not exist.
    DeletePolicy {
        scope: PolicyScope,
        vhost: String,
        name: String,
    },
    /// Sets a runtime parameter. Fails with 530 if the vhost is missing.
    PutParameter {
        component: String,
        vhost: String,
        name: String,
        value: Parameter,
    },
    /// Deletes a runtime parameter. Succeeds even if it does not exist.
    DeleteParameter {
        component: String,
        vhost: String,
        name: String,
    },
    /// Sets a global parameter.
    PutGlobal { name: String, value: AMQPValue },
    /// Deletes a global parameter. Succeeds even if it does not exist.
    DeleteGlobal { name: String },
}

impl Topology {
    pub(crate) fn change_settings(
        &mut self,
        command: SettingsCommand,
    ) -> Result<TopologyReply, BrokerError> {
        match command {
            SettingsCommand::PutUser {
                name,
                password_hash,
                hashing,
                tags,
            } => self
                .users
                .put_user(name, password_hash, hashing, tags, self.version.0),
            SettingsCommand::SetTopicPermissions {
                user,
                vhost,
                exchange,
                write,
                read,
            } => {
                self.vhosts.get(&vhost).ok_or_else(|| no_vhost(&vhost))?;
                let permissions = TopicPermissions {
                    write: Pattern::new(write),
                    read: Pattern::new(read),
                };
                let user = self.users.user_mut(&user)?;
                user.topic_permissions
                    .insert((vhost, exchange), permissions);
            }
            SettingsCommand::ClearTopicPermissions {
                user,
                vhost,
                exchange,
            } => {
                if let Ok(user) = self.users.user_mut(&user) {
                    user.topic_permissions
                        .retain(|(in_vhost, exchange_name), _| {
                            *in_vhost != vhost
                                || exchange.as_ref().is_some_and(|name| name != exchange_name)
                        });
                }
            }
            SettingsCommand::SetUserLimit { user, limit, value } => {
                let user = self.users.user_mut(&user)?;
                match limit {
                    LimitKind::Connections => user.max_connections = value,
                    LimitKind::Channels => user.max_channels = value,
                    LimitKind::Queues => return Err(unknown_limit_error()),
                }
            }
            SettingsCommand::SetVhostLimit {
                vhost,
                limit,
                value,
            } => {
                let known = self.vhosts.get_mut(&vhost);
                let settings = &mut known.ok_or_else(|| no_vhost(&vhost))?.settings;
                match limit {
                    LimitKind::Connections => settings.max_connections = value,
                    LimitKind::Queues => settings.max_queues = value,
                    LimitKind::Channels => return Err(unknown_limit_error()),
                }
            }
            put @ SettingsCommand::PutVhost { .. } => self.put_vhost(put),
            SettingsCommand::PutPolicy { scope, policy } => self.put_policy(scope, policy)?,
            SettingsCommand::DeletePolicy { scope, vhost, name } => {
                let known = self.vhosts.get_mut(&vhost);
                if known
                    .is_some_and(|known| known.policies.in_scope_mut(scope).remove(&name).is_some())
                {
                    self.match_policies(&vhost, Some((scope, &name)));
                }
            }
            SettingsCommand::PutParameter {
                component,
                vhost,
                name,
                value,
            } => {
                self.vhosts.get(&vhost).ok_or_else(|| no_vhost(&vhost))?;
                self.parameters
                    .set_parameter((component, vhost, name), Some(value));
            }
            SettingsCommand::DeleteParameter {
                component,
                vhost,
                name,
            } => {
                self.parameters
                    .set_parameter((component, vhost, name), None);
            }
            SettingsCommand::PutGlobal { name, value } => {
                self.parameters.set_global(name, Some(value));
            }
            SettingsCommand::DeleteGlobal { name } => {
                self.parameters.set_global(name, None);
            }
        }
        self.bump_version();
        Ok(TopologyReply::Done)
    }

    fn put_vhost(&mut self, put: SettingsCommand) {
        let SettingsCommand::PutVhost {
            name,
            description,
            tags,
            default_queue_type,
            tracing,
            protected,
        } = put
        else {
            return;
        };
        if !self.vhosts.contains_key(&name) {
            self.add_vhost(&name, String::new());
        }
        let Some(vhost) = self.vhosts.get_mut(&name) else {
            return;
        };
        let settings = &mut vhost.settings;
        settings.description = description.unwrap_or_else(|| settings.description.clone());
        settings.tags = tags.unwrap_or_else(|| settings.tags.clone());
        if let Some(kind) = default_queue_type {
            settings.default_queue_type = kind;
        }
        settings.tracing = tracing.unwrap_or(settings.tracing);
        settings.protected = protected.unwrap_or(settings.protected);
    }

    fn put_policy(&mut self, scope: PolicyScope, policy: Policy) -> Result<(), BrokerError> {
        let name = policy.vhost.clone();
        let vhost = self.vhosts.get_mut(&name).ok_or_else(|| no_vhost(&name))?;
        validate_policy(scope, &policy, self.level)
            .map_err(|error| precondition(error.to_string()))?;
        let policies = vhost.policies.in_scope_mut(scope);
        let changed = policy.name.clone();
        policies.insert(changed.clone(), policy.into());
        self.match_policies(&name, Some((scope, &changed)));
        Ok(())
    }

    /// Matches every policy against every queue and exchange of its vhost.
    pub(crate) fn match_all_policies(&mut self) {
        let with_policies = self
            .vhosts
            .iter()
            .filter(|(_, vhost)| !vhost.policies.is_empty());
        let with_policies: Vec<String> = with_policies.map(|(name, _)| name.clone()).collect();
        for vhost in with_policies {
            self.match_policies(&vhost, None);
        }
    }

    /// Updates the effective policies of a vhost's queues and exchanges, after one policy has `changed` or from scratch.
    fn match_policies(&mut self, name: &str, changed: Option<(PolicyScope, &str)>) {
        let Some(vhost) = self.vhosts.get_mut(name) else {
            return;
        };
        self.policies_version = self.policies_version.wrapping_add(1);
        let mut matcher = PolicyMatcher::new(self.level, changed);
        for exchange in vhost.exchanges.records_mut() {
            let before = exchange.effective.as_deref();
            let found = matcher.effective(
                &vhost.policies,
                PolicySubject::Exchange,
                &exchange.name,
                before,
            );
            exchange.set_effective(found);
        }
        self.queues.change_in_vhost(&vhost.name, |queue| {
            let subject = PolicySubject::Queue(queue.kind);
            let before = queue.effective.as_deref();
            let found = matcher.effective(&vhost.policies, subject, &queue.name, before);
            queue.set_effective(found);
        });
    }

    /// The global parameter that names the cluster.
    pub const CLUSTER_NAME: &'static str = "cluster_name";

    /// The cluster's name, if it was set.
    #[must_use]
    pub fn cluster_name(&self) -> Option<String> {
        let name = text(self.parameters.global(Self::CLUSTER_NAME)?)?;
        Some(String::from_utf8_lossy(name).into_owned())
    }

    /// Returns the settings of a vhost.
    #[must_use]
    pub fn vhost_settings(&self, vhost: &str) -> Option<&VhostSettings> {
        self.vhosts.get(vhost).map(|vhost| &vhost.settings)
    }

    /// Policies of one scope, by vhost and name.
    pub fn policies(&self, scope: PolicyScope) -> impl Iterator<Item = &Policy> {
        let vhosts = self.vhosts.values();
        vhosts.flat_map(move |vhost| {
            vhost
                .policies
                .in_scope(scope)
                .values()
                .map(|policy| &**policy)
        })
    }

    /// A policy.
    #[must_use]
    pub fn policy(&self, scope: PolicyScope, vhost: &str, name: &str) -> Option<&Policy> {
        let policies = self.vhosts.get(vhost)?.policies.in_scope(scope);
        policies.get(name).map(|policy| &**policy)
    }
}

fn unknown_limit_error() -> BrokerError {
    precondition("no such limit".to_owned())
}
