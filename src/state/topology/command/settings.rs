//! Topology commands for settings: users, vhost settings, limits, topic permissions, policies and parameters.
//!
//! Every change that the management API makes is a topology command. These commands extend [`crate::command`].
//! A failed command changes nothing. A policy change reaches every queue and exchange of
//! its vhost in the same step. Authorisation and JSON are handled by the callers.

use crate::Topology;
use crate::access::TopicPermissions;
use crate::access::password::Hashing;
use crate::command::TopologyReply;
use crate::pattern::Pattern;
use crate::policy::{Policy, PolicyScope};
use crate::precondition;
use leveret_amqp::AMQPValue;
use leveret_base::BrokerError;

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
                .put_user(name, password_hash, hashing, tags, &mut self.version),
            SettingsCommand::SetTopicPermissions {
                user,
                vhost,
                exchange,
                write,
                read,
            } => {
                self.vhosts.require(&vhost)?;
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
                let settings = self.vhosts.require_mut(&vhost)?.settings_mut();
                match limit {
                    LimitKind::Connections => settings.max_connections = value,
                    LimitKind::Queues => settings.max_queues = value,
                    LimitKind::Channels => return Err(unknown_limit_error()),
                }
            }
            SettingsCommand::PutVhost {
                name,
                description,
                tags,
                default_queue_type,
                tracing,
                protected,
            } => {
                if !self.has_vhost(&name) {
                    self.add_vhost(&name, String::new());
                }
                let settings = self.vhosts.require_mut(&name)?.settings_mut();
                set_if_some(&mut settings.description, description);
                set_if_some(&mut settings.tags, tags);
                set_if_some(&mut settings.default_queue_type, default_queue_type);
                set_if_some(&mut settings.tracing, tracing);
                set_if_some(&mut settings.protected, protected);
            }
            SettingsCommand::PutPolicy { scope, policy } => {
                let vhost = self.vhosts.require_mut(&policy.vhost)?;
                vhost.put_policy(scope, policy, self.level, &mut self.queues)?;
                self.version.bump_policies();
            }
            SettingsCommand::DeletePolicy { scope, vhost, name } => {
                if let Some(vhost) = self.vhosts.get_mut(&vhost)
                    && vhost.delete_policy(scope, &name, self.level, &mut self.queues)
                {
                    self.version.bump_policies();
                }
            }
            SettingsCommand::PutParameter {
                component,
                vhost,
                name,
                value,
            } => {
                self.vhosts.require(&vhost)?;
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
        self.version.bump();
        Ok(TopologyReply::Done)
    }
}

fn set_if_some<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

fn unknown_limit_error() -> BrokerError {
    precondition("no such limit".to_owned())
}
