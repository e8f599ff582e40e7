//! The identity that a login establishes, and the source of its permissions.

use std::fmt;
use std::sync::Arc;

use super::Topology;
use super::access::{OPERATOR, Permission, Resource};

/// Decides what a [`Principal`] may do. Each authentication backend has its own implementation.
///
/// The methods run under the topology's read lock, so they must not block. A backend that needs I/O does it at login.
pub trait Authorizer: fmt::Debug + Send + Sync {
    /// Returns whether `user` may connect to `vhost`.
    fn allows_vhost(&self, topology: &Topology, user: &str, vhost: &str) -> bool;

    /// Returns whether `user` has `permission` on a queue or exchange. The default exchange is passed as `amq.default`.
    fn allows_resource(
        &self,
        topology: &Topology,
        user: &str,
        vhost: &str,
        resource: Resource<'_>,
        permission: Permission,
    ) -> bool;

    /// Returns whether `user` may publish (`Write`) or bind (`Read`) with a routing key on a topic exchange.
    fn allows_topic(
        &self,
        topology: &Topology,
        user: &str,
        vhost: &str,
        topic: TopicKey<'_>,
        permission: Permission,
    ) -> bool;
}

/// A routing key on a topic exchange.
#[derive(Clone, Copy, Debug)]
pub struct TopicKey<'a> {
    /// The exchange's name.
    pub exchange: &'a str,
    /// The routing key or binding key.
    pub key: &'a str,
}

/// An authenticated user. Every permission check takes one. Clones share their data.
#[derive(Clone, Debug)]
pub struct Principal(Arc<PrincipalData>);

#[derive(Debug)]
struct PrincipalData {
    name: String,
    tags: Vec<String>,
    authorizer: Box<dyn Authorizer>,
}

impl Principal {
    /// Creates a principal whose permissions come from `authorizer`.
    pub fn new(name: &str, tags: Vec<String>, authorizer: impl Authorizer + 'static) -> Self {
        Self(Arc::new(PrincipalData {
            name: name.to_owned(),
            tags,
            authorizer: Box::new(authorizer),
        }))
    }

    /// Creates a principal whose permissions are those of the topology's user `name` at the time of each check. If there is no such user,
    /// everything is denied.
    #[must_use]
    pub fn internal(name: &str, tags: Vec<String>) -> Self {
        Self::new(name, tags, InternalAuthorizer)
    }

    /// Returns the node's operator, who has every permission in every vhost. The broker's own workers act as the operator too.
    #[must_use]
    pub fn operator() -> Self {
        Self::new(OPERATOR, Vec::new(), Unconditional(true))
    }

    /// Returns the user that a log entry of an earlier release names.
    pub(super) fn of_old_entry(name: &str) -> Self {
        if name == OPERATOR {
            Self::operator()
        } else {
            Self::internal(name, Vec::new())
        }
    }

    /// Returns the user name.
    #[must_use]
    #[inline]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the user's tags as they were at login.
    #[must_use]
    pub fn tags(&self) -> &[String] {
        &self.0.tags
    }

    /// Returns whether this is [`Self::operator`].
    #[must_use]
    pub fn is_operator(&self) -> bool {
        self.name() == OPERATOR
    }

    /// Returns whether the user may publish messages whose `user_id` names another user.
    #[must_use]
    pub fn may_impersonate(&self) -> bool {
        self.is_operator() || self.tags().iter().any(|tag| tag == "impersonator")
    }

    pub(super) fn authorizer(&self) -> &dyn Authorizer {
        &*self.0.authorizer
    }
}

/// A client that has not logged in. It is denied everything.
impl Default for Principal {
    fn default() -> Self {
        Self::new("", Vec::new(), Unconditional(false))
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(super::display_user_name(self.name()))
    }
}

/// Allows everything, or nothing.
#[derive(Debug)]
struct Unconditional(bool);

impl Authorizer for Unconditional {
    fn allows_vhost(&self, _: &Topology, _: &str, _: &str) -> bool {
        self.0
    }

    fn allows_resource(
        &self,
        _: &Topology,
        _: &str,
        _: &str,
        _: Resource<'_>,
        _: Permission,
    ) -> bool {
        self.0
    }

    fn allows_topic(&self, _: &Topology, _: &str, _: &str, _: TopicKey<'_>, _: Permission) -> bool {
        self.0
    }
}

/// Applies the permissions that are stored in the topology.
#[derive(Debug)]
struct InternalAuthorizer;

impl Authorizer for InternalAuthorizer {
    fn allows_vhost(&self, topology: &Topology, user: &str, vhost: &str) -> bool {
        let user = topology.user(user);
        user.is_some_and(|user| user.permissions.contains_key(vhost))
    }

    fn allows_resource(
        &self,
        topology: &Topology,
        user: &str,
        vhost: &str,
        resource: Resource<'_>,
        permission: Permission,
    ) -> bool {
        let (Resource::Exchange(name) | Resource::Queue(name)) = resource;
        let user = topology.user(user);
        let permissions = user.and_then(|user| user.permissions.get(vhost));
        permissions.is_some_and(|granted| granted.get(permission).matches(topology.level, name))
    }

    /// As in RabbitMQ, a user without topic permissions on an exchange may use any key.
    fn allows_topic(
        &self,
        topology: &Topology,
        user: &str,
        vhost: &str,
        topic: TopicKey<'_>,
        permission: Permission,
    ) -> bool {
        let Some(record) = topology.user(user) else {
            return false;
        };
        if record.topic_permissions.is_empty() {
            return true;
        }
        let exchange = (vhost.to_owned(), topic.exchange.to_owned());
        record
            .topic_permissions
            .get(&exchange)
            .is_none_or(|granted| {
                let pattern = match permission {
                    Permission::Read => &granted.read,
                    Permission::Write | Permission::Configure => &granted.write,
                };
                pattern.matches_with(topology.level, [user, vhost, ""], topic.key)
            })
    }
}
