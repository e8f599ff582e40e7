//! exchange.declare and exchange.delete, and the predeclared exchanges of every vhost.
//!
//! The checks are RabbitMQ's, in the same order. Deleting an exchange also deletes its incoming and outgoing bindings. The configure
//! permission is checked before existence, so the caller checks it.

use std::sync::Arc;

use crate::VhostSettings;
use crate::command::{DeclareExchange, Removed};
use crate::policy::PolicySubject;
use crate::queue::arguments::{equivalent_value, inequivalent};
use crate::queue::record::exchange_title;
use crate::route::HashSource;
use crate::route::federation::MAX_HOPS;
use crate::table::{integer, lookup, text};
use crate::vhost::exchange_record::{
    EVENT_EXCHANGE, Exchange, ExchangeKind, HISTORY_LENGTH, delayed_kind,
};
use crate::{Vhost, default_refused, precondition, refused};
use leveret_amqp::FieldTable;
use leveret_amqp::value::type_name;
use leveret_base::{BrokerError, ClusterLevel, ErrorCause, Feature, NodeId};

pub(crate) const ALTERNATE: &str = "alternate-exchange";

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
    /// A vhost with the predeclared exchanges.
    pub fn new(name: &str, settings: VhostSettings) -> Self {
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
                cache_id: 0,
            };
            vhost.exchanges.insert(record);
        }
        vhost
    }

    /// Returns whether the exchange exists with the same definition, or `false` if it may be created.
    pub fn has_equivalent_exchange(
        &self,
        declare: &DeclareExchange,
        level: ClusterLevel,
    ) -> Result<bool, BrokerError> {
        known_kind(&declare.kind, level)?;
        if declare.name.is_empty() {
            return Err(default_refused());
        }
        if let Some(state) = self.exchanges.get(&declare.name) {
            check_same(state.record(), declare)?;
            return Ok(true);
        }
        if declare.name.starts_with("amq.") && !is_event_exchange(&declare.name, level) {
            return Err(reserved_prefix(&declare.name));
        }
        Ok(false)
    }

    /// Creates an exchange for which [`Self::has_equivalent_exchange`] has returned `false`.
    pub fn add_exchange(
        &mut self,
        declare: DeclareExchange,
        level: ClusterLevel,
        new_id: impl FnOnce() -> u64,
    ) -> Result<(), BrokerError> {
        let kind = known_kind(&declare.kind, level)?;
        check_kind(kind, &declare.arguments, level)?;
        let effective = self
            .policies
            .effective(level, PolicySubject::Exchange, &declare.name);
        let name: Arc<str> = Arc::from(declare.name.as_str());
        let mut record = Exchange {
            vhost: self.name.clone(),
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
            cache_id: 0,
        };
        record.set_effective(effective);
        if record.deduplicates() {
            record.cache_id = new_id();
        }
        self.exchanges.insert(record);
        Ok(())
    }

    /// Returns whether the exchange existed.
    pub fn delete_exchange(
        &mut self,
        name: &str,
        if_unused: bool,
        level: ClusterLevel,
        removed: &mut Removed,
    ) -> Result<bool, BrokerError> {
        if !is_event_exchange(name, level) {
            check_deletable(&self.name, name)?;
        }
        let Some(state) = self.exchanges.get(name) else {
            return Ok(false);
        };
        if if_unused && state.bindings().len() > 0 {
            return Err(precondition(format!(
                "{} in use",
                exchange_title(&self.name, name)
            )));
        }
        self.exchanges.remove(name, &mut removed.exchanges);
        Ok(true)
    }

    pub fn remove_exchanges_where(
        &mut self,
        is_selected: impl Fn(&Exchange) -> bool,
        removed: &mut Removed,
    ) {
        for name in self.exchanges.names_where(is_selected) {
            self.exchanges.remove(&name, &mut removed.exchanges);
        }
    }
}

pub(crate) fn known_kind(kind: &str, level: ClusterLevel) -> Result<ExchangeKind, BrokerError> {
    ExchangeKind::from_name(kind)
        .filter(|kind| match kind {
            ExchangeKind::FederationUpstream => level.has(Feature::Federation),
            ExchangeKind::Deduplication => level.has(Feature::LimitsAndKeys),
            ExchangeKind::JmsTopic => level.has(Feature::JmsExchanges),
            _ => true,
        })
        .ok_or_else(|| {
            precondition(format!("unknown exchange type '{kind}'"))
                .caused_by(ErrorCause::UnknownExchangeType)
        })
}

/// Checks the arguments that an exchange type requires.
fn check_kind(
    kind: ExchangeKind,
    arguments: &FieldTable,
    level: ClusterLevel,
) -> Result<(), BrokerError> {
    match kind {
        ExchangeKind::ConsistentHash => HashSource::from_arguments(arguments).map(|_| ()),
        ExchangeKind::Deduplication => crate::route::deduplication::check_arguments(arguments),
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
        ExchangeKind::Delayed => match delayed_kind(arguments)
            .filter(|kind| known_kind(kind.name(), level).is_ok())
        {
            Some(underlying) => check_kind(underlying, arguments, level),
            None => Err(precondition(
                "Invalid argument, 'x-delayed-type' must be an existing exchange type".to_owned(),
            )),
        },
        _ => Ok(()),
    }
}

pub(crate) fn reserved_prefix(name: &str) -> BrokerError {
    refused(format!(
        "exchange name '{name}' contains reserved prefix 'amq.*'"
    ))
}

fn is_event_exchange(name: &str, level: ClusterLevel) -> bool {
    name == EVENT_EXCHANGE && level.has(Feature::EventExchange)
}

pub(crate) fn check_deletable(vhost: &str, name: &str) -> Result<(), BrokerError> {
    if name.is_empty() {
        return Err(default_refused());
    }
    if name.starts_with("amq.") {
        let title = exchange_title(vhost, name);
        return Err(refused(format!("deletion of system {title} not allowed")));
    }
    Ok(())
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

pub(crate) fn check_alternate_type(declare: &DeclareExchange) -> Result<(), BrokerError> {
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
