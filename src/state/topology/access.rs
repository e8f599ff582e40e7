//! Access control: users, permissions, topic permissions and user limits.
//!
//! Every client operation is checked, and refused with RabbitMQ's error text. Permissions are stored with their user: one entry per vhost,
//! and one topic permission per exchange.
//!
//! An empty pattern matches only the empty name, and an invalid pattern matches nothing. Verifying a password takes the same steps whether
//! or not the user exists. User tags and loopback users are checked elsewhere.

pub(crate) mod keys;
pub(crate) mod password;
pub(crate) mod principal;
pub(crate) mod users;

use std::collections::BTreeMap;

use super::Topology;
use super::pattern::Pattern;
use crate::access::password::Hashing;
use crate::access::principal::{Principal, TopicKey};
use crate::queue::record::{exchange_title, queue_title};
use crate::vhost::exchange_record::{Exchange, ExchangeKind};
use leveret_base::{BrokerError, ErrorCode};

/// The internal user for the operator's commands and the broker's own actions. It has all permissions in every vhost. No real user can have
/// this name.
pub const OPERATOR: &str = "\0none";

/// Returns a user name for display.
#[must_use]
pub fn display_user_name(name: &str) -> &str {
    name.trim_start_matches('\0')
}

/// A user.
#[derive(Clone, Debug, Default)]
pub struct User {
    /// Login name.
    pub name: String,
    /// Base64 of 4 bytes of salt and the hash of salt and password. Empty: no login by password.
    pub password_hash: String,
    /// How it was hashed.
    pub hashing: Hashing,
    /// E.g. `administrator`.
    pub tags: Vec<String>,
    /// By vhost.
    pub permissions: BTreeMap<String, Permissions>,
    /// By vhost and exchange.
    pub topic_permissions: BTreeMap<(String, String), TopicPermissions>,
    /// Connections it may have; `None` or negative: any number.
    pub max_connections: Option<i64>,
    /// Channels it may have; `None` or negative: any number.
    pub max_channels: Option<i64>,
    /// The topology's version when the user was created, which distinguishes it from an earlier user of the same name.
    pub created_version: u64,
}

impl User {
    /// Whether it carries the tag.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|candidate| candidate == tag)
    }
}

/// One user's permissions in one vhost.
#[derive(Clone, Debug, Default)]
pub struct Permissions {
    configure: Pattern,
    write: Pattern,
    read: Pattern,
}

/// One user's permissions on the routing keys of one topic exchange.
#[derive(Clone, Debug, Default)]
pub struct TopicPermissions {
    /// Keys it may publish with.
    pub write: Pattern,
    /// Keys it may bind with.
    pub read: Pattern,
}

impl Permissions {
    /// Creates permissions from their three patterns.
    #[must_use]
    pub fn new(configure: String, write: String, read: String) -> Self {
        Self {
            configure: Pattern::new(configure),
            write: Pattern::new(write),
            read: Pattern::new(read),
        }
    }

    /// The pattern of one permission.
    #[must_use]
    pub fn pattern(&self, permission: Permission) -> &str {
        self.get(permission).source()
    }

    pub(super) fn get(&self, permission: Permission) -> &Pattern {
        match permission {
            Permission::Configure => &self.configure,
            Permission::Write => &self.write,
            Permission::Read => &self.read,
        }
    }
}

/// A kind of permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Permission {
    /// Declare, delete.
    Configure,
    /// Publish, bind to.
    Write,
    /// Consume, bind from, purge.
    Read,
}

impl Permission {
    /// Returns RabbitMQ's name for it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Configure => "configure",
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

/// The resource that a permission applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// An exchange; empty for the default one, which patterns see as `amq.default`.
    Exchange(&'a str),
    /// A queue.
    Queue(&'a str),
}

impl Topology {
    /// Whether the user has any permissions in the vhost, which must exist.
    #[must_use]
    pub fn vhost_access(&self, user: &Principal, vhost: &str) -> bool {
        self.has_vhost(vhost) && user.authorizer().allows_vhost(self, user.name(), vhost)
    }

    /// Describes a user's permissions for an operator.
    #[must_use]
    pub fn describe_permissions(&self, user: &Principal) -> Vec<String> {
        user.authorizer().describe(self, user.name())
    }

    /// Checks a user's permission on a resource, whether or not the resource exists.
    ///
    /// # Errors
    /// 403 if access is refused.
    pub fn check_permission(
        &self,
        user: &Principal,
        vhost: &str,
        resource: Resource<'_>,
        permission: Permission,
    ) -> Result<(), BrokerError> {
        let resource = match resource {
            Resource::Exchange("") => Resource::Exchange("amq.default"),
            named => named,
        };
        let authorizer = user.authorizer();
        if authorizer.allows_resource(self, user.name(), vhost, resource, permission) {
            return match resource {
                Resource::Queue(name) => self.check_owner_permission(user, vhost, name, permission),
                Resource::Exchange(_) => Ok(()),
            };
        }
        let title = match resource {
            Resource::Exchange(name) => exchange_title(vhost, name),
            Resource::Queue(name) => queue_title(vhost, name),
        };
        let text = format!(
            "{} access to {title} refused for user '{user}'",
            permission.name()
        );
        Err(BrokerError::new(ErrorCode::AccessRefused, text))
    }

    /// Checks a passive declaration, for which any of the three permissions is enough. The error names `configure`.
    ///
    /// # Errors
    /// 403 if the user has none of them.
    pub fn check_any_permission(
        &self,
        user: &Principal,
        vhost: &str,
        resource: Resource<'_>,
    ) -> Result<(), BrokerError> {
        self.check_permission(user, vhost, resource, Permission::Write)
            .or_else(|_| self.check_permission(user, vhost, resource, Permission::Read))
            .or_else(|_| self.check_permission(user, vhost, resource, Permission::Configure))
    }

    /// Checks that the user may publish (`Write`) or bind (`Read`) with these keys. This applies only to topic exchanges.
    ///
    /// # Errors
    /// 403 if access is refused.
    pub fn check_topic<'k>(
        &self,
        user: &Principal,
        vhost: &str,
        exchange: &str,
        permission: Permission,
        keys: impl IntoIterator<Item = &'k [u8]>,
    ) -> Result<(), BrokerError> {
        let kind = self.exchange(vhost, exchange).map(Exchange::routes_as);
        if kind != Some(ExchangeKind::Topic) {
            return Ok(());
        }
        let authorizer = user.authorizer();
        // Every key is checked, so that the decisions of a remote backend are fetched together.
        let mut result = Ok(());
        for key in keys {
            let key = String::from_utf8_lossy(key);
            let topic = TopicKey {
                exchange,
                key: &key,
                client_id: user.client_id(),
            };
            if !authorizer.allows_topic(self, user.name(), vhost, topic, permission)
                && result.is_ok()
            {
                let text = format!(
                    "{} access to topic '{key}' in {} refused for user '{user}'",
                    permission.name(),
                    exchange_title(vhost, exchange)
                );
                result = Err(BrokerError::new(ErrorCode::AccessRefused, text));
            }
        }
        result
    }
}
