//! exchange.declare and exchange.delete, and the predeclared exchanges of every vhost.
//!
//! The checks are RabbitMQ's, in the same order. Deleting an exchange also deletes its incoming and outgoing bindings. The configure
//! permission is checked before existence, so the caller checks it.

use std::sync::Arc;

use crate::access::principal::Principal;
use crate::command::settings::VhostSettings;
use crate::command::{DeclareExchange, Removed, TopologyReply};
use crate::legacy::TopologyRule;
use crate::policy::{Policies, PolicySubject};
use crate::queue::arguments::{equivalent_value, inequivalent};
use crate::queue::record::exchange_title;
use crate::route::HashSource;
use crate::route::federation::MAX_HOPS;
use crate::table::{integer, lookup, text};
use crate::vhost::exchange_record::{
    EVENT_EXCHANGE, Exchange, ExchangeKind, HISTORY_LENGTH, delayed_kind,
};
use crate::{
    ExchangeGraph, Permission, Resource, Topology, Vhost, default_refused, no_vhost, precondition,
    refused,
};
use leveret_amqp::FieldTable;
use leveret_amqp::value::type_name;
use leveret_base::{BrokerError, ClusterLevel, NodeId};

const ALTERNATE: &str = "alternate-exchange";

/// Name, type, internal.
const PREDECLARED: [(&str, ExchangeKind, bool); 7] = [
    ("", ExchangeKind::Direct, false),
    ("amq.direct", ExchangeKind::Direct, false),
    ("amq.fanout", ExchangeKind::Fanout, false),
    ("amq.topic", ExchangeKind::Topic, false),
    ("amq.headers", ExchangeKind::Headers, false),
    ("amq.match", ExchangeKind::Headers, false),
    ("amq.rabbitmq.trace", ExchangeKind::Topic, true),
];

impl Vhost {
    /// An empty vhost, without even the default exchange.
    pub(crate) fn bare(name: &str) -> Self {
        Self {
            name: Arc::from(name),
            settings: VhostSettings::default(),
            policies: Policies::default(),
            exchanges: ExchangeGraph::default(),
            names: leveret_base::HashMap::default(),
        }
    }

    /// A vhost with the predeclared exchanges.
    pub(crate) fn new(name: &str, settings: VhostSettings) -> Self {
        let mut vhost = Self::bare(name);
        vhost.settings = settings;
        for (exchange, kind, internal) in PREDECLARED {
            let record = Exchange {
                vhost: vhost.name.clone(),
                name: Arc::from(exchange),
                kind,
                durable: true,
                auto_delete: false,
                internal,
                arguments: FieldTable::default(),
                alternate: None,
                traced: false,
                effective: None,
                node: NodeId(0),
                incarnation: 0,
            };
            vhost.exchanges.insert(record);
        }
        vhost
    }
}

fn known_kind(kind: &str, level: ClusterLevel) -> Result<ExchangeKind, BrokerError> {
    ExchangeKind::from_name(kind)
        .filter(|kind| {
            *kind != ExchangeKind::FederationUpstream
                || TopologyRule::FederationExchanges.holds_at(level)
        })
        .ok_or_else(|| precondition(format!("unknown exchange type '{kind}'")))
}

/// Checks the arguments that an exchange type requires.
fn check_kind(kind: ExchangeKind, arguments: &FieldTable) -> Result<(), BrokerError> {
    match kind {
        ExchangeKind::ConsistentHash => HashSource::from_arguments(arguments).map(|_| ()),
        ExchangeKind::RecentHistory => {
            let length = lookup(arguments, HISTORY_LENGTH);
            let bad = length.is_some_and(|length| integer(length).is_none_or(|length| length < 1));
            match bad {
                true => Err(precondition(format!(
                    "Invalid argument, '{HISTORY_LENGTH}' must be a positive integer"
                ))),
                false => Ok(()),
            }
        }
        ExchangeKind::FederationUpstream => match lookup(arguments, MAX_HOPS).map(integer) {
            Some(Some(_)) => Ok(()),
            Some(None) => Err(precondition(format!(
                "Argument {MAX_HOPS} must be an integer"
            ))),
            None => Err(precondition(format!("Argument {MAX_HOPS} missing"))),
        },
        ExchangeKind::Delayed => match delayed_kind(arguments) {
            Some(underlying) => check_kind(underlying, arguments),
            None => Err(precondition(
                "Invalid argument, 'x-delayed-type' must be an existing exchange type".to_owned(),
            )),
        },
        _ => Ok(()),
    }
}

fn reserved_prefix(name: &str) -> BrokerError {
    refused(format!(
        "exchange name '{name}' contains reserved prefix 'amq.*'"
    ))
}

fn is_event_exchange(name: &str, level: ClusterLevel) -> bool {
    name == EVENT_EXCHANGE && TopologyRule::EventExchange.holds_at(level)
}

fn check_deletable(vhost: &str, name: &str) -> Result<(), BrokerError> {
    if name.is_empty() {
        return Err(default_refused());
    }
    if name.starts_with("amq.") {
        let title = exchange_title(vhost, name);
        return Err(refused(format!("deletion of system {title} not allowed")));
    }
    Ok(())
}

impl Topology {
    /// Checks that the user may declare an exchange of this type and name.
    ///
    /// # Errors
    /// In this order: 406 for an unknown type, and 403 for the default exchange or a missing permission.
    pub fn check_declare_exchange(
        &self,
        user: &Principal,
        vhost: &str,
        kind: &str,
        name: &str,
    ) -> Result<(), BrokerError> {
        known_kind(kind, self.level)?;
        if name.is_empty() {
            return Err(default_refused());
        }
        self.check_permission(user, vhost, Resource::Exchange(name), Permission::Configure)?;
        match name == EVENT_EXCHANGE && self.exchange(vhost, name).is_none() {
            true => Err(reserved_prefix(name)),
            false => Ok(()),
        }
    }

    /// Checks that the user may delete an exchange of this name.
    ///
    /// # Errors
    /// 403, first for a predeclared exchange and then for a missing permission.
    pub fn check_delete_exchange(
        &self,
        user: &Principal,
        vhost: &str,
        name: &str,
    ) -> Result<(), BrokerError> {
        check_deletable(vhost, name)?;
        self.check_permission(user, vhost, Resource::Exchange(name), Permission::Configure)
    }

    pub(crate) fn declare_exchange(
        &mut self,
        declare: DeclareExchange,
    ) -> Result<TopologyReply, BrokerError> {
        if self.has_equivalent_exchange(&declare)? {
            return Ok(TopologyReply::Done);
        }
        let vhost = self
            .vhosts
            .get(&declare.vhost)
            .ok_or_else(|| no_vhost(&declare.vhost))?;
        let kind = known_kind(&declare.kind, self.level)?;
        check_alternate_type(&declare)?;
        // Only entries of releases before 0.3.0 name a user. Later ones are authorized before they are proposed.
        if !declare.user.is_empty() {
            self.check_alternate_permissions(&Principal::of_old_entry(&declare.user), &declare)?;
        }
        check_kind(kind, &declare.arguments)?;
        let effective =
            vhost
                .policies
                .effective(self.level, PolicySubject::Exchange, &declare.name);
        let name: Arc<str> = Arc::from(declare.name.as_str());
        let mut record = Exchange {
            vhost: vhost.name.clone(),
            name,
            kind,
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
            arguments: declare.arguments,
            alternate: None,
            traced: false,
            effective: None,
            node: declare.node,
            incarnation: declare.incarnation,
        };
        record.set_effective(effective);
        if let Some(vhost) = self.vhosts.get_mut(&declare.vhost) {
            vhost.exchanges.insert(record);
        }
        self.bump_version();
        Ok(TopologyReply::Done)
    }

    /// Returns whether the exchange exists with the same definition, or `false` if it may be created.
    fn has_equivalent_exchange(&self, declare: &DeclareExchange) -> Result<bool, BrokerError> {
        let vhost = self
            .vhosts
            .get(&declare.vhost)
            .ok_or_else(|| no_vhost(&declare.vhost))?;
        known_kind(&declare.kind, self.level)?;
        if declare.name.is_empty() {
            return Err(default_refused());
        }
        if let Some(state) = vhost.exchanges.get(&declare.name) {
            check_same(state.record(), declare)?;
            return Ok(true);
        }
        if declare.name.starts_with("amq.") && !is_event_exchange(&declare.name, self.level) {
            return Err(reserved_prefix(&declare.name));
        }
        Ok(false)
    }

    /// Checks the permissions that an alternate exchange needs. As in RabbitMQ, only creating the exchange needs them. For a user who lacks
    /// them, this returns `true` if an equivalent exchange exists. The declaration must then not be proposed, because the exchange could be
    /// deleted before it is applied.
    ///
    /// # Errors
    /// 403 if a permission is missing, or the error that the declaration would fail with before that.
    pub fn authorize_exchange_declaration(
        &self,
        user: &Principal,
        declare: &DeclareExchange,
    ) -> Result<bool, BrokerError> {
        match self.check_alternate_permissions(user, declare) {
            Ok(()) => Ok(false),
            Err(_) if self.has_equivalent_exchange(declare)? => Ok(true),
            Err(denied) => Err(denied),
        }
    }

    fn check_alternate_permissions(
        &self,
        user: &Principal,
        declare: &DeclareExchange,
    ) -> Result<(), BrokerError> {
        let Some(alternate) = lookup(&declare.arguments, ALTERNATE).and_then(text) else {
            return Ok(());
        };
        let (vhost, alternate) = (&declare.vhost, String::from_utf8_lossy(alternate));
        self.check_permission(
            user,
            vhost,
            Resource::Exchange(&declare.name),
            Permission::Read,
        )?;
        self.check_permission(
            user,
            vhost,
            Resource::Exchange(&alternate),
            Permission::Write,
        )
    }

    pub(crate) fn delete_exchange(
        &mut self,
        vhost_name: &str,
        name: &str,
        if_unused: bool,
    ) -> Result<TopologyReply, BrokerError> {
        let vhost = self
            .vhosts
            .get_mut(vhost_name)
            .ok_or_else(|| no_vhost(vhost_name))?;
        if !is_event_exchange(name, self.level) {
            check_deletable(vhost_name, name)?;
        }
        let title = exchange_title(vhost_name, name);
        let mut removed = Removed::default();
        if let Some(state) = vhost.exchanges.get(name) {
            if if_unused && state.bindings().len() > 0 {
                return Err(precondition(format!("{title} in use")));
            }
            vhost.exchanges.remove(name, &mut removed.exchanges);
            self.bump_version();
        }
        Ok(TopologyReply::Removed(removed))
    }
}

fn check_same(exchange: &Exchange, declare: &DeclareExchange) -> Result<(), BrokerError> {
    let title = exchange_title(&exchange.vhost, &exchange.name);
    let current = exchange.kind.name();
    if declare.kind != current {
        let (received, current) = (format!("'{}'", declare.kind), format!("'{current}'"));
        return Err(inequivalent("type", &title, &received, &current));
    }
    let flags = [
        ("durable", declare.durable, exchange.durable),
        ("auto_delete", declare.auto_delete, exchange.auto_delete),
        ("internal", declare.internal, exchange.internal),
    ];
    for (key, received, current) in flags {
        if received != current {
            let (received, current) = (format!("'{received}'"), format!("'{current}'"));
            return Err(inequivalent(key, &title, &received, &current));
        }
    }
    let compare = |key| {
        equivalent_value(
            key,
            &title,
            lookup(&declare.arguments, key),
            lookup(&exchange.arguments, key),
        )
    };
    if exchange.kind == ExchangeKind::FederationUpstream {
        compare(MAX_HOPS)?;
    }
    compare(ALTERNATE)
}

fn check_alternate_type(declare: &DeclareExchange) -> Result<(), BrokerError> {
    match lookup(&declare.arguments, ALTERNATE) {
        Some(value) if text(value).is_none() => {
            let (title, kind) = (
                exchange_title(&declare.vhost, &declare.name),
                type_name(value),
            );
            Err(precondition(format!(
                "invalid type '{kind}' for arg '{ALTERNATE}' in {title}"
            )))
        }
        _ => Ok(()),
    }
}
