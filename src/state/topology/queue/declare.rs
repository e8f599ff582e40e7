//! queue.declare, and the deletion of queues.
//!
//! The checks are RabbitMQ's, in the same order. Deleting a queue also deletes its bindings, and any auto-delete exchanges that are left
//! without bindings. Messages and their counts are in the broker sets.

use std::sync::Arc;

use crate::command::{DeclareQueue, Removed, TopologyReply};
use crate::delayed::DELAYED_PREFIX;
use crate::policy::PolicySubject;
use crate::queue::arguments::{
    check_equivalent, check_relaxed_equivalent, check_stream, inequivalent, unsupported_type,
    validate,
};
use crate::queue::record::{Part, PartState, QueueKind, QueueRecord, queue_title};
use crate::queue::settings::QueueSettings;
use crate::table::{format_value, lookup, text};
use crate::{Topology, Vhost, locked, precondition, refused};
use leveret_amqp::value::type_name;
use leveret_amqp::{AMQPValue, FieldTable, LongString, ShortString};
use leveret_base::{
    BrokerError, ClusterLevel, ErrorCause, ErrorCode, Feature, QueueId, SetId, Timestamp,
};

pub(crate) const DEAD_LETTER_EXCHANGE: &str = "x-dead-letter-exchange";

fn check_dead_letter_type(declare: &DeclareQueue) -> Result<(), BrokerError> {
    match lookup(&declare.arguments, DEAD_LETTER_EXCHANGE) {
        Some(value) if text(value).is_none() => {
            let (title, kind) = (queue_title(&declare.vhost, &declare.name), type_name(value));
            Err(precondition(format!(
                "invalid type '{kind}' for arg '{DEAD_LETTER_EXCHANGE}' in {title}"
            )))
        }
        _ => Ok(()),
    }
}

impl Topology {
    /// Removes the arguments for delivery limits and message keys that would make a declaration fail, and returns the error for each.
    pub fn remove_unusable_limits(&self, declare: &mut DeclareQueue) -> Vec<BrokerError> {
        let kind = self.vhosts.settings(&declare.vhost).and_then(|vhost| {
            QueueKind::from_name(effective_type(declare, &vhost.default_queue_type).as_bytes())
        });
        let title = queue_title(&declare.vhost, &declare.name);
        kind.map_or_else(Vec::new, |kind| {
            super::arguments::remove_unusable_limits(&title, kind, &mut declare.arguments)
        })
    }

    pub(crate) fn declare_queue(
        &mut self,
        now: Timestamp,
        mut declare: DeclareQueue,
    ) -> Result<TopologyReply, BrokerError> {
        let vhost = self.vhosts.require(&declare.vhost)?;
        let vhost_name = vhost.name().clone();
        let type_name = effective_type(&declare, &vhost.settings().default_queue_type);
        let kind = QueueKind::from_name(type_name.as_bytes());
        if let Some(queue) = self.equivalent_queue(&declare)? {
            return Ok(TopologyReply::Queue {
                record: Box::new(queue.clone()),
                created: false,
            });
        }
        let arguments = with_type(&declare.arguments, &type_name);
        let effective = kind.and_then(|kind| {
            vhost
                .policies()
                .effective(self.level, PolicySubject::Queue(kind), &declare.name)
        });
        check_dead_letter_type(&declare)?;
        if let Some(user) = crate::legacy::declaring_user(&declare.user) {
            self.access(&user).check_dead_letter_permissions(&declare)?;
        }
        let title = queue_title(&declare.vhost, &declare.name);
        let Some(kind) = kind else {
            let (vhost, name) = (&declare.vhost, &declare.name);
            return Err(unsupported_type(vhost, name, &arguments, &type_name));
        };
        validate(&declare.vhost, &declare.name, kind, &arguments, self.level)?;
        check_queue_limit(self, vhost, &declare.name)?;
        check_properties(&declare, kind, &title)?;
        let local = declare.exclusive || declare.sets.iter().any(|set| set.is_local());
        let known = self
            .members
            .node(declare.node)
            .map_or(0, |node| node.incarnation);
        if local && declare.incarnation < known {
            let text = "the declaring node has been restarted";
            return Err(BrokerError::new(ErrorCode::InternalError, text));
        }
        self.replace_retired(&mut declare.sets);
        let parts = parts_of(&declare);
        let mut record = QueueRecord {
            id: self.queues.allocate_id(),
            vhost: vhost_name,
            name: declare.name,
            durable: declare.durable && !declare.exclusive,
            exclusive: declare.exclusive.then_some(declare.session),
            auto_delete: declare.auto_delete,
            kind,
            arguments: arguments.into(),
            home: parts[0].set,
            has_failed_over: false,
            keys: crate::PartitionKeys::default(),
            parts,
            node: declare.node,
            incarnation: declare.incarnation,
            dead_letter: None,
            effective: None,
            settings: QueueSettings::default(),
            pause: leveret_queue::set::PauseState::INITIAL,
            client_zone: self
                .members
                .layout()
                .zone(declare.node)
                .filter(|_| declare.is_client_local)
                .map(Arc::from),
        };
        if self.has(Feature::QueueTimes) {
            (record.settings.created, record.settings.modified) = (now, now);
        }
        record.set_effective(effective);
        self.insert_queue(record.clone());
        self.version.bump();
        Ok(TopologyReply::Queue {
            record: Box::new(record),
            created: true,
        })
    }

    /// Returns the queue if it exists with an equivalent definition, or `None` if it may be created.
    pub(crate) fn equivalent_queue(
        &self,
        declare: &DeclareQueue,
    ) -> Result<Option<&QueueRecord>, BrokerError> {
        let vhost = self.vhosts.require(&declare.vhost)?;
        let type_name = effective_type(declare, &vhost.settings().default_queue_type);
        let kind = QueueKind::from_name(type_name.as_bytes());
        if let Some(kind) = kind.filter(|kind| declare.server_named && *kind != QueueKind::Classic)
        {
            let module = kind.module();
            let text = format!("Cannot declare a server-named queue for type {module}");
            return Err(precondition(text));
        }
        if !declare.server_named && declare.name.starts_with("amq.") {
            let name = &declare.name;
            let text = format!("queue name '{name}' contains reserved prefix 'amq.*'");
            return Err(refused(text));
        }
        let Some(queue) = self.queue(&declare.vhost, &declare.name) else {
            return Ok(None);
        };
        if declare.relaxed && queue.kind == QueueKind::Quorum && kind == Some(QueueKind::Classic) {
            check_relaxed_equivalent(queue, &declare.arguments)?;
        } else {
            let arguments = with_type(&declare.arguments, &type_name);
            check_same(queue, declare, &arguments, self.level)?;
        }
        Ok(Some(queue))
    }

    /// Adds a queue, or replaces its record.
    pub(crate) fn insert_queue(&mut self, record: QueueRecord) {
        if let Some(vhost) = self.vhosts.get_mut(&record.vhost)
            && !record.is_mqtt_shard()
        {
            vhost.put_queue(&record);
        }
        self.queues.insert(record);
    }

    pub(crate) fn remove_queue(&mut self, id: QueueId, removed: &mut Removed) {
        if self.has(Feature::DeadLettersOutliveTheirQueue) {
            self.deleted
                .keep(id, &self.queues, &self.scheduling, self.now);
        }
        let Some(record) = self.queues.remove(id).map(Arc::unwrap_or_clone) else {
            return;
        };
        self.scheduling.forget_queue(id);
        if self.queues.transfers.remove(id) {
            self.version.bump_parts();
        }
        if let Some(vhost) = self.vhosts.get_mut(&record.vhost) {
            vhost.remove_queue(&record, removed);
        }
        if record.is_mqtt_shard() {
            self.remove_shards(&record.vhost, removed);
        }
        removed.queues.push(record);
        self.version.bump();
    }
}

fn check_queue_limit(topology: &Topology, vhost: &Vhost, name: &str) -> Result<(), BrokerError> {
    let limit = vhost.settings().max_queues;
    let limit = limit.and_then(|limit| u64::try_from(limit).ok());
    let limit = limit.filter(|_| {
        !name.starts_with(DELAYED_PREFIX) && !name.starts_with(crate::mqtt::SHARD_PREFIX)
    });
    match limit.filter(|limit| topology.has_reached_queue_limit(Some(vhost.name()), *limit)) {
        Some(limit) => Err(precondition(format!(
            "cannot declare queue '{name}': queue limit in vhost '{}' ({limit}) is reached",
            vhost.name()
        ))
        .caused_by(ErrorCause::QueueLimit)),
        None => Ok(()),
    }
}

pub(super) fn effective_type(declare: &DeclareQueue, default: &str) -> String {
    if let Some(value) = lookup(&declare.arguments, "x-queue-type") {
        let declared_type = format_value(value);
        if !declared_type.is_empty() && declared_type != "undefined" {
            return declared_type;
        }
    }
    let replicated = default == "quorum" || default == "stream";
    let plain = declare.durable && !declare.exclusive && !declare.auto_delete;
    if default.is_empty() || replicated && (!plain || declare.server_named) {
        return "classic".to_owned();
    }
    default.to_owned()
}

fn with_type(arguments: &FieldTable, type_name: &str) -> FieldTable {
    let mut arguments = arguments.clone();
    let declared_type = lookup(&arguments, "x-queue-type");
    let keep = declared_type.is_some_and(|value| text(value).is_none());
    if let (false, Ok(key)) = (keep, ShortString::try_new("x-queue-type")) {
        arguments.insert(key, AMQPValue::LongString(LongString::from(type_name)));
    }
    arguments
}

fn check_same(
    queue: &QueueRecord,
    declare: &DeclareQueue,
    arguments: &FieldTable,
    level: ClusterLevel,
) -> Result<(), BrokerError> {
    let owner = declare.exclusive.then_some(declare.session);
    if queue.exclusive != owner {
        return Err(locked(queue));
    }
    let durable = declare.durable && !declare.exclusive;
    let flags = [
        ("durable", durable, queue.durable),
        ("auto_delete", declare.auto_delete, queue.auto_delete),
    ];
    for (key, received, current) in flags {
        if received != current {
            let (received, current) = (format!("'{received}'"), format!("'{current}'"));
            return Err(inequivalent(key, &queue.title(), &received, &current));
        }
    }
    check_equivalent(queue, arguments, level)
}

fn check_properties(
    declare: &DeclareQueue,
    kind: QueueKind,
    title: &str,
) -> Result<(), BrokerError> {
    if kind == QueueKind::Classic {
        return Ok(());
    }
    let flags = [
        ("auto-delete", declare.auto_delete),
        ("exclusive-owner", declare.exclusive),
        ("non-durable", !declare.durable),
    ];
    match flags.iter().find(|(_, bad)| *bad) {
        Some((property, _)) => Err(precondition(format!(
            "invalid property '{property}' for {title}"
        ))),
        None if kind == QueueKind::Stream => check_stream(&declare.arguments),
        None => Ok(()),
    }
}

fn parts_of(declare: &DeclareQueue) -> Vec<Part> {
    let none = [SetId::local(declare.node)];
    let sets = match declare.sets.is_empty() {
        true => &none[..],
        false => &declare.sets[..],
    };
    let part = |set: &SetId| Part {
        set: *set,
        state: PartState::Active,
    };
    sets.iter().map(part).collect()
}
