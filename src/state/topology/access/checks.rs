//! The permission checks of client operations. Each refuses with RabbitMQ's error text.
//!
//! As in RabbitMQ, permissions are checked before existence. The caller therefore checks them before it proposes a command.

use crate::access::principal::{Principal, TopicKey};
use crate::delayed::DELAYED_PREFIX;
use crate::queue::declare::DEAD_LETTER_EXCHANGE;
use crate::queue::record::{HISTORY_PREFIX, exchange_title, queue_title};
use crate::table::{lookup, text};
use crate::vhost::bindings::check_no_default;
use crate::vhost::exchanges::{ALTERNATE, check_deletable, known_kind, reserved_prefix};
use crate::{
    Bind, DeclareExchange, DeclareQueue, Destination, EVENT_EXCHANGE, Exchange, ExchangeKind,
    Permission, QueueRecord, Resource, Topology, default_refused, refused,
};
use leveret_base::{BrokerError, ErrorCause, ErrorCode};

/// The pseudo-queue of direct reply-to, which is also the prefix of its consumers' addresses.
const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// One user's access to the topology's resources.
#[derive(Clone, Copy, Debug)]
pub struct UserAccess<'t, 'u> {
    topology: &'t Topology,
    user: &'u Principal,
}

impl<'t, 'u> UserAccess<'t, 'u> {
    pub(crate) fn new(topology: &'t Topology, user: &'u Principal) -> Self {
        Self { topology, user }
    }

    /// Whether the user has any permissions in the vhost, which must exist.
    #[must_use]
    pub fn allows_vhost(&self, vhost: &str) -> bool {
        self.topology.has_vhost(vhost)
            && self.user.authorizer(self.topology).allows_vhost(
                self.topology,
                self.user.name(),
                vhost,
            )
    }

    /// Describes a user's permissions for an operator.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        self.user
            .authorizer(self.topology)
            .describe(self.topology, self.user.name())
    }

    /// Checks a user's permission on a resource, whether or not the resource exists.
    ///
    /// # Errors
    /// 403 if access is refused.
    pub fn check_permission(
        &self,
        vhost: &str,
        resource: Resource<'_>,
        permission: Permission,
    ) -> Result<(), BrokerError> {
        let resource = match resource {
            Resource::Exchange("") => Resource::Exchange("amq.default"),
            named => named,
        };
        let authorizer = self.user.authorizer(self.topology);
        if authorizer.allows_resource(self.topology, self.user.name(), vhost, resource, permission)
        {
            return match resource {
                Resource::Queue(name) => self.check_owner_permission(vhost, name, permission),
                Resource::Exchange(_) => Ok(()),
            };
        }
        let title = match resource {
            Resource::Exchange(name) => exchange_title(vhost, name),
            Resource::Queue(name) => queue_title(vhost, name),
        };
        let text = format!(
            "{} access to {title} refused for user '{}'",
            permission.name(),
            self.user
        );
        Err(BrokerError::new(ErrorCode::AccessRefused, text)
            .caused_by(ErrorCause::MissingPermission))
    }

    /// Checks a passive declaration, for which any of the three permissions is enough. The error names `configure`.
    ///
    /// # Errors
    /// 403 if the user has none of them.
    pub fn check_any_permission(
        &self,
        vhost: &str,
        resource: Resource<'_>,
    ) -> Result<(), BrokerError> {
        self.check_permission(vhost, resource, Permission::Write)
            .or_else(|_| self.check_permission(vhost, resource, Permission::Read))
            .or_else(|_| self.check_permission(vhost, resource, Permission::Configure))
    }

    /// Checks that the user may publish (`Write`) or bind (`Read`) with these keys. This applies only to topic exchanges.
    ///
    /// # Errors
    /// 403 if access is refused.
    pub fn check_topic<'k>(
        &self,
        vhost: &str,
        exchange: &str,
        permission: Permission,
        keys: impl IntoIterator<Item = &'k [u8]>,
    ) -> Result<(), BrokerError> {
        let kind = self
            .topology
            .exchange(vhost, exchange)
            .map(Exchange::routes_as);
        if kind != Some(ExchangeKind::Topic) {
            return Ok(());
        }
        let authorizer = self.user.authorizer(self.topology);
        // Every key is checked, so that the decisions of a remote backend are fetched together.
        let mut result = Ok(());
        for key in keys {
            let key = String::from_utf8_lossy(key);
            let topic = TopicKey {
                exchange,
                key: &key,
                client_id: self.user.client_id(),
            };
            if !authorizer.allows_topic(self.topology, self.user.name(), vhost, topic, permission)
                && result.is_ok()
            {
                let text = format!(
                    "{} access to topic '{key}' in {} refused for user '{}'",
                    permission.name(),
                    exchange_title(vhost, exchange),
                    self.user
                );
                result = Err(BrokerError::new(ErrorCode::AccessRefused, text)
                    .caused_by(ErrorCause::MissingPermission));
            }
        }
        result
    }

    /// Checks the further permission that `permission` on an internal queue needs: one on the resource whose messages the queue stores.
    /// The broker chose the queue's name, so a permission pattern may match it by accident.
    fn check_owner_permission(
        &self,
        vhost: &str,
        queue: &str,
        permission: Permission,
    ) -> Result<(), BrokerError> {
        if !QueueRecord::is_internal_name(queue) {
            return Ok(());
        }
        if let Some((owner, permission)) = self.owner_permission(vhost, queue, permission) {
            return self.check_permission(vhost, owner, permission);
        }
        match self
            .topology
            .queue(vhost, queue)
            .filter(|_| !self.user.is_administrator())
        {
            Some(record) => Err(BrokerError::new(
                ErrorCode::AccessRefused,
                format!(
                    "{} holds the messages of a deleted queue or subscription, so only an administrator may use it",
                    record.title()
                ),
            )),
            None => Ok(()),
        }
    }

    fn owner_permission<'a>(
        &'a self,
        vhost: &'a str,
        queue: &'a str,
        permission: Permission,
    ) -> Option<(Resource<'a>, Permission)> {
        if let Some(key) = queue.strip_prefix(QueueRecord::SUBSCRIPTION_PREFIX) {
            // A shortened name may lack the end of the topic's name.
            let owner = || {
                self.topology
                    .parameter_table()
                    .subscription_of_queue(vhost, queue)
            };
            let (topic, _) = key.split_once('/').or_else(owner)?;
            return Some((Resource::Exchange(topic), Permission::Read));
        }
        let prefixes = [HISTORY_PREFIX, DELAYED_PREFIX];
        if let Some(exchange) = prefixes
            .iter()
            .find_map(|prefix| queue.strip_prefix(prefix))
        {
            return Some((Resource::Exchange(exchange), permission));
        }
        let held = self
            .topology
            .queue_by_id(self.topology.queue(vhost, queue)?.held_queue()?)?;
        Some((Resource::Queue(&held.name), permission))
    }

    /// Checks that the user may bind or unbind, which needs write permission on the destination and read permission on the source.
    ///
    /// # Errors
    /// 403 for the direct reply-to pseudo-queue, for a missing permission, or if either end is the default exchange.
    pub fn check_bind(&self, bind: &Bind) -> Result<(), BrokerError> {
        let target = match &bind.destination {
            Destination::Queue(name) if name.starts_with(REPLY_TO) => {
                let text = "cannot bind or unbind to a volatile (direct reply-to) queue";
                return Err(refused(text.to_owned()));
            }
            Destination::Queue(name) => Resource::Queue(name),
            Destination::Exchange(name) => Resource::Exchange(name),
        };
        self.check_permission(&bind.vhost, target, Permission::Write)?;
        check_no_default(bind)?;
        let source = Resource::Exchange(&bind.source);
        self.check_permission(&bind.vhost, source, Permission::Read)?;
        let key = bind.routing_key.as_bytes();
        self.check_topic(&bind.vhost, &bind.source, Permission::Read, [key])
    }

    /// Checks that the user may declare an exchange of this type and name.
    ///
    /// # Errors
    /// In this order: 406 for an unknown type, and 403 for the default exchange or a missing permission.
    pub fn check_declare_exchange(
        &self,
        vhost: &str,
        kind: &str,
        name: &str,
    ) -> Result<(), BrokerError> {
        known_kind(kind, self.topology.level())?;
        if name.is_empty() {
            return Err(default_refused());
        }
        self.check_permission(vhost, Resource::Exchange(name), Permission::Configure)?;
        match name == EVENT_EXCHANGE && self.topology.exchange(vhost, name).is_none() {
            true => Err(reserved_prefix(name)),
            false => Ok(()),
        }
    }

    /// Checks that the user may delete an exchange of this name.
    ///
    /// # Errors
    /// 403, first for a predeclared exchange and then for a missing permission.
    pub fn check_delete_exchange(&self, vhost: &str, name: &str) -> Result<(), BrokerError> {
        check_deletable(vhost, name)?;
        self.check_permission(vhost, Resource::Exchange(name), Permission::Configure)
    }

    /// Checks the permissions that an alternate exchange needs. As in RabbitMQ, only creating the exchange needs them. For a user who lacks
    /// them, this returns `true` if an equivalent exchange exists. The declaration must then not be proposed, because the exchange could be
    /// deleted before it is applied.
    ///
    /// # Errors
    /// 403 if a permission is missing, or the error that the declaration would fail with before that.
    pub fn authorize_exchange_declaration(
        &self,
        declare: &DeclareExchange,
    ) -> Result<bool, BrokerError> {
        let Err(denied) = self.check_alternate_permissions(declare) else {
            return Ok(false);
        };
        let vhost = self.topology.vhost_table().require(&declare.vhost)?;
        let exists = vhost.has_equivalent_exchange(declare, self.topology.level())?;
        if exists { Ok(true) } else { Err(denied) }
    }

    pub(crate) fn check_alternate_permissions(
        &self,
        declare: &DeclareExchange,
    ) -> Result<(), BrokerError> {
        let Some(alternate) = lookup(&declare.arguments, ALTERNATE).and_then(text) else {
            return Ok(());
        };
        let (vhost, alternate) = (&declare.vhost, String::from_utf8_lossy(alternate));
        self.check_permission(vhost, Resource::Exchange(&declare.name), Permission::Read)?;
        self.check_permission(vhost, Resource::Exchange(&alternate), Permission::Write)
    }

    /// Checks the permissions that a dead-letter exchange needs. As in RabbitMQ, only creating the queue needs them. For a user who lacks
    /// them, this returns the queue if an equivalent one exists. The declaration must then not be proposed, because the queue could be
    /// deleted before it is applied.
    ///
    /// # Errors
    /// 403 if a permission is missing or the name is reserved, or the error that the declaration would fail with before that.
    pub fn authorize_queue_declaration(
        &self,
        declare: &DeclareQueue,
    ) -> Result<Option<&'t QueueRecord>, BrokerError> {
        let allowed = check_not_internal(self.user, &declare.name);
        match allowed.and_then(|()| self.check_dead_letter_permissions(declare)) {
            Ok(()) => Ok(None),
            Err(denied) => self
                .topology
                .equivalent_queue(declare)?
                .ok_or(denied)
                .map(Some),
        }
    }

    pub(crate) fn check_dead_letter_permissions(
        &self,
        declare: &DeclareQueue,
    ) -> Result<(), BrokerError> {
        let Some(exchange) = lookup(&declare.arguments, DEAD_LETTER_EXCHANGE).and_then(text) else {
            return Ok(());
        };
        let (vhost, exchange) = (&declare.vhost, String::from_utf8_lossy(exchange));
        self.check_permission(vhost, Resource::Queue(&declare.name), Permission::Read)?;
        self.check_permission(vhost, Resource::Exchange(&exchange), Permission::Write)
    }
}

/// Policies do not apply to internal queues, so a client must not create a queue with such a name. `amq.` is reserved elsewhere.
fn check_not_internal(user: &Principal, name: &str) -> Result<(), BrokerError> {
    if user.is_operator() || name.starts_with("amq.") || !QueueRecord::is_internal_name(name) {
        return Ok(());
    }
    let text = format!("queue name '{name}' is reserved for the broker's internal queues");
    Err(refused(text))
}
