//! The identity that a login establishes, and the source of its permissions.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_base::Timestamp;

use crate::Topology;
use crate::access::{OPERATOR, Permission, Resource};

/// Decides what a [`Principal`] may do. Each authentication backend has its own implementation.
///
/// The methods run under the topology's read lock, so they must not block. A backend that needs I/O does it at login, or in
/// [`RemoteDecisions::fetch`].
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

    /// Returns the table of decisions, if they come from a server.
    fn remote(&self) -> Option<&dyn RemoteDecisions> {
        None
    }

    /// Describes the user's permissions for an operator.
    fn describe(&self, _topology: &Topology, _user: &str) -> Vec<String> {
        Vec::new()
    }
}

/// The decisions of a backend that is asked about each resource.
///
/// A check without a valid decision is a miss: it denies, and records its query. A caller whose check failed while the number of misses
/// grew calls [`Self::fetch`], and then repeats the check.
pub trait RemoteDecisions: Send + Sync {
    /// Returns the number of misses so far.
    fn misses(&self) -> u64;

    /// Asks the backend the recorded queries. One that fails is denied.
    fn fetch(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;

    /// Returns the time for which the current permissions may be remembered.
    fn valid_for(&self) -> Duration;
}

/// The most times that an operation is repeated for missing decisions. Its last result stands.
const FETCHES_MAX: usize = 16;

/// A routing key on a topic exchange.
#[derive(Clone, Copy, Debug)]
pub struct TopicKey<'a> {
    /// The exchange's name.
    pub exchange: &'a str,
    /// The routing key or binding key.
    pub key: &'a str,
    /// The client ID of an MQTT client, or empty.
    pub client_id: &'a str,
}

/// An authenticated user. Every permission check takes one. Clones share their data.
#[derive(Clone, Debug)]
pub struct Principal(Arc<PrincipalData>);

#[derive(Clone, Debug)]
struct PrincipalData {
    name: String,
    tags: Vec<String>,
    authorizer: Arc<dyn Authorizer>,
    is_internal: bool,
    client_id: Box<str>,
    /// Set if the user logged in with a token: its expiry, if it has one.
    token: Option<Option<Timestamp>>,
    unverified: Option<Arc<UnverifiedLogin>>,
}

/// The password and tags that a user had in a copy of the topology that may have been outdated. A login from that copy is valid only
/// if a current copy has the same ones.
pub struct UnverifiedLogin {
    user: String,
    password_hash: String,
    tags: Vec<String>,
    is_verified: AtomicBool,
}

impl UnverifiedLogin {
    /// Returns `None` if the topology has no such user.
    #[must_use]
    pub fn of(topology: &Topology, user: &str) -> Option<Self> {
        topology.user_table().user(user).map(|user| Self {
            user: user.name.clone(),
            password_hash: user.password_hash.clone(),
            tags: user.tags.clone(),
            is_verified: AtomicBool::new(false),
        })
    }

    /// Compares the login with a current copy of the topology. If it is valid there, later changes no longer affect it.
    pub fn verify(&self, current: &Topology) {
        self.is_verified
            .fetch_or(!self.is_outdated(current), Ordering::Relaxed);
    }

    /// Returns whether the user has been deleted, or has another password or other tags.
    #[must_use]
    pub fn is_outdated(&self, topology: &Topology) -> bool {
        let user = topology.user_table().user(&self.user);
        !self.is_verified.load(Ordering::Relaxed)
            && user.is_none_or(|user| {
                user.password_hash != self.password_hash || user.tags != self.tags
            })
    }
}

impl fmt::Debug for UnverifiedLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnverifiedLogin").finish_non_exhaustive()
    }
}

impl Principal {
    /// Creates a principal whose permissions come from `authorizer`.
    pub fn new(name: &str, tags: Vec<String>, authorizer: impl Authorizer + 'static) -> Self {
        Self::with_shared_authorizer(name, tags, Arc::new(authorizer))
    }

    /// Like [`Self::new`], for an authorizer that has other owners.
    pub fn with_shared_authorizer(
        name: &str,
        tags: Vec<String>,
        authorizer: Arc<dyn Authorizer>,
    ) -> Self {
        Self(Arc::new(PrincipalData {
            name: name.to_owned(),
            tags,
            authorizer,
            is_internal: false,
            client_id: Box::default(),
            token: None,
            unverified: None,
        }))
    }

    /// Sets the value of `{client_id}` in topic permissions.
    #[must_use]
    pub fn with_client_id(mut self, client_id: &str) -> Self {
        Arc::make_mut(&mut self.0).client_id = client_id.into();
        self
    }

    pub(crate) fn client_id(&self) -> &str {
        &self.0.client_id
    }

    /// Records that the user logged in with a token, which expires at this time of the wall clock.
    #[must_use]
    pub fn with_token(mut self, expires_at: Option<Timestamp>) -> Self {
        Arc::make_mut(&mut self.0).token = Some(expires_at);
        self
    }

    /// Makes the user's permissions end when `login` is outdated.
    #[must_use]
    pub fn with_unverified_login(mut self, login: UnverifiedLogin) -> Self {
        Arc::make_mut(&mut self.0).unverified = Some(Arc::new(login));
        self
    }

    /// See [`Self::with_unverified_login`].
    #[must_use]
    pub fn unverified_login(&self) -> Option<&Arc<UnverifiedLogin>> {
        self.0.unverified.as_ref()
    }

    /// Creates a principal whose permissions are those of the topology's user `name` at the time of each check. If there is no such user,
    /// everything is denied.
    #[must_use]
    pub fn internal(name: &str, tags: Vec<String>) -> Self {
        let mut user = Self::new(name, tags, InternalAuthorizer);
        Arc::make_mut(&mut user.0).is_internal = true;
        user
    }

    /// Returns the node's operator, who has every permission in every vhost. The broker's own workers act as the operator too.
    #[must_use]
    pub fn operator() -> Self {
        Self::new(OPERATOR, Vec::new(), Unconditional(true))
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

    /// Returns whether this is the operator, or a user with the tag `administrator`.
    #[must_use]
    pub fn is_administrator(&self) -> bool {
        self.is_operator() || self.tags().iter().any(|tag| tag == "administrator")
    }

    /// Returns whether the user may publish messages whose `user_id` names another user.
    #[must_use]
    pub fn may_impersonate(&self) -> bool {
        self.is_operator() || self.tags().iter().any(|tag| tag == "impersonator")
    }

    /// Returns whether the permissions are those of the topology's user. A user of another backend may have the same name as one.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        self.0.is_internal
    }

    /// Returns whether the user logged in with a token.
    #[must_use]
    pub fn has_token(&self) -> bool {
        self.0.token.is_some()
    }

    /// Returns the expiry of the user's token, by the wall clock.
    #[must_use]
    pub fn expires_at(&self) -> Option<Timestamp> {
        self.0.token.flatten()
    }

    /// Returns the table of decisions, if the user's permissions come from a server.
    #[must_use]
    pub fn remote(&self) -> Option<&dyn RemoteDecisions> {
        self.0.authorizer.remote()
    }

    /// Runs an operation that checks the user's permissions before it changes anything. If it lacked a decision and `may_repeat` accepts
    /// its result, fetches the decision and runs it again.
    pub async fn with_decisions<T, F: Future<Output = T>>(
        &self,
        mut operation: impl FnMut() -> F,
        may_repeat: impl Fn(&T) -> bool,
    ) -> T {
        let mut fetches = 0;
        loop {
            let misses = self.remote().map(RemoteDecisions::misses);
            let result = operation().await;
            match self
                .remote()
                .filter(|remote| Some(remote.misses()) != misses)
            {
                Some(remote) if fetches < FETCHES_MAX && may_repeat(&result) => {
                    remote.fetch().await
                }
                _ => return result,
            }
            fetches += 1;
        }
    }

    pub(crate) fn authorizer(&self, topology: &Topology) -> &dyn Authorizer {
        if self
            .unverified_login()
            .is_some_and(|login| login.is_outdated(topology))
        {
            return &Unconditional(false);
        }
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
        f.write_str(crate::display_user_name(self.name()))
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
        let user = topology.user_table().user(user);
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
        let user = topology.user_table().user(user);
        let permissions = user.and_then(|user| user.permissions.get(vhost));
        permissions.is_some_and(|granted| granted.get(permission).matches(topology.level, name))
    }

    fn describe(&self, topology: &Topology, user: &str) -> Vec<String> {
        let Some(user) = topology.user_table().user(user) else {
            return Vec::new();
        };
        let permissions = user.permissions.iter().map(|(vhost, granted)| {
            let [configure, write, read] =
                [Permission::Configure, Permission::Write, Permission::Read]
                    .map(|one| granted.pattern(one));
            format!("vhost '{vhost}': configure '{configure}', write '{write}', read '{read}'")
        });
        let topics = user
            .topic_permissions
            .iter()
            .map(|((vhost, exchange), granted)| {
                format!(
                    "vhost '{vhost}', topics of '{exchange}': write '{}', read '{}'",
                    granted.write.source(),
                    granted.read.source()
                )
            });
        permissions.chain(topics).collect()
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
        let Some(record) = topology.user_table().user(user) else {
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
                pattern.matches_with(topology.level, [user, vhost, topic.client_id], topic.key)
            })
    }
}
