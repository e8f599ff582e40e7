//! Access control: users, permissions, topic permissions and user limits.
//!
//! Permissions are stored with their user: one entry per vhost, and one topic permission per exchange.
//!
//! An empty pattern matches only the empty name, and an invalid pattern matches nothing. Verifying a password takes the same steps whether
//! or not the user exists. User tags and loopback users are checked elsewhere.

pub(crate) mod checks;
pub(crate) mod keys;
pub(crate) mod password;
pub(crate) mod principal;
pub(crate) mod users;

use std::collections::BTreeMap;

use super::pattern::Pattern;
use crate::access::password::Hashing;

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
