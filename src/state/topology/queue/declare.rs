//! queue.declare, and the deletion of queues.
//!
//! The checks are RabbitMQ's, in the same order. Deleting a queue also deletes its bindings, and any auto-delete exchanges that are left
//! without bindings. Messages and their counts are in the broker sets.

use std::sync::Arc;

use crate::access::principal::Principal;
use crate::command::{DeclareQueue, Removed, TopologyReply};
use crate::delayed::DELAYED_PREFIX;
use crate::legacy::TopologyRule;
use crate::policy::PolicySubject;
use crate::queue::arguments::{
    check_equivalent, check_relaxed_equivalent, check_stream, inequivalent, unsupported_type,
    validate,
};
use crate::queue::record::{Part, PartState, QueueKind, QueueRecord, queue_title};
use crate::queue::settings::QueueSettings;
use crate::table::{format_value, lookup, text};
use crate::{
    Permission, QueueTarget, Resource, Target, Topology, Vhost, locked, no_vhost, precondition,
    refused,
};
use leveret_amqp::value::type_name;
use leveret_amqp::{AMQPValue, FieldTable, LongString, ShortString};
use leveret_base::{BrokerError, ClusterLevel, ErrorCode, Millis, QueueId, SetId};

const DEAD_LETTER_EXCHANGE: &str = "x-dead-letter-exchange";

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
    pub(crate) fn declare_queue(
        &mut self,
        now: Millis,
        mut declare: DeclareQueue,
    ) -> Result<TopologyReply, BrokerError> {
        let vhost = self
            .vhosts
            .get(&declare.vhost)
            .ok_or_else(|| no_vhost(&declare.vhost))?;
        let vhost_name = vhost.name.clone();
        let type_name = effective_type(&declare, &vhost.settings.default_queue_type);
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
                .policies
                .effective(self.level, PolicySubject::Queue(kind), &declare.name)
        });
        check_dead_letter_type(&declare)?;
        // Only entries of releases before 0.3.0 name a user. Later ones are authorized before they are proposed.
        if !declare.user.is_empty() {
            self.check_dead_letter_permissions(&Principal::of_old_entry(&declare.user), &declare)?;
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
            id: QueueId(self.next_queue),
            vhost: vhost_name,
            name: declare.name,
            durable: declare.durable && !declare.exclusive,
            exclusive: declare.exclusive.then_some(declare.session),
            auto_delete: declare.auto_delete,
            kind,
            arguments: arguments.into(),
            parts,
            node: declare.node,
            incarnation: declare.incarnation,
            dead_letter: None,
            effective: None,
            settings: QueueSettings::default(),
            pause: leveret_queue::set::PauseState::INITIAL,
        };
        if self.follows(TopologyRule::QueueTimes) {
            (record.settings.created, record.settings.modified) = (now, now);
        }
        record.set_effective(effective);
        self.next_queue = self.next_queue.saturating_add(1);
        self.insert_queue(record.clone());
        self.bump_version();
        Ok(TopologyReply::Queue {
            record: Box::new(record),
            created: true,
        })
    }

    /// Returns the queue if it exists with an equivalent definition, or `None` if it may be created.
    fn equivalent_queue(
        &self,
        declare: &DeclareQueue,
    ) -> Result<Option<&QueueRecord>, BrokerError> {
        let vhost = self.vhosts.get(&declare.vhost);
        let vhost = vhost.ok_or_else(|| no_vhost(&declare.vhost))?;
        let type_name = effective_type(declare, &vhost.settings.default_queue_type);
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

    /// Checks the permissions that a dead-letter exchange needs. As in RabbitMQ, only creating the queue needs them. For a user who lacks
    /// them, this returns the queue if an equivalent one exists. The declaration must then not be proposed, because the queue could be
    /// deleted before it is applied.
    ///
    /// # Errors
    /// 403 if a permission is missing or the name is reserved, or the error that the declaration would fail with before that.
    pub fn authorize_queue_declaration(
        &self,
        user: &Principal,
        declare: &DeclareQueue,
    ) -> Result<Option<&QueueRecord>, BrokerError> {
        let allowed = check_not_internal(user, &declare.name);
        match allowed.and_then(|()| self.check_dead_letter_permissions(user, declare)) {
            Ok(()) => Ok(None),
            Err(denied) => self.equivalent_queue(declare)?.ok_or(denied).map(Some),
        }
    }

    fn check_dead_letter_permissions(
        &self,
        user: &Principal,
        declare: &DeclareQueue,
    ) -> Result<(), BrokerError> {
        let Some(exchange) = lookup(&declare.arguments, DEAD_LETTER_EXCHANGE).and_then(text) else {
            return Ok(());
        };
        let (vhost, exchange) = (&declare.vhost, String::from_utf8_lossy(exchange));
        self.check_permission(
            user,
            vhost,
            Resource::Queue(&declare.name),
            Permission::Read,
        )?;
        self.check_permission(
            user,
            vhost,
            Resource::Exchange(&exchange),
            Permission::Write,
        )
    }

    pub(crate) fn insert_queue(&mut self, mut record: QueueRecord) {
        // Share equal arguments: most queues have only their type, and even that table is larger than the rest of the record.
        // Floats can be equal and yet be encoded differently.
        let is_exact =
            |value| text(value).is_some() || leveret_amqp::value::as_int(value).is_some();
        if let Some((_, last)) = self.queues.last_key_value()
            && record.arguments.inner().values().all(is_exact)
            && record.arguments == last.arguments
        {
            record.arguments = Arc::clone(&last.arguments);
        }
        let target = QueueTarget {
            queue: record.id,
            set: record.set(),
        };
        if let Some(vhost) = self.vhosts.get_mut(&*record.vhost) {
            vhost.names.insert(record.name.as_bytes().into(), target);
        }
        self.queues.insert(record);
    }

    pub(crate) fn remove_queue(&mut self, id: QueueId, removed: &mut Removed) {
        self.keep_for_dead_letters(id);
        let Some(record) = self.queues.remove(id).map(Arc::unwrap_or_clone) else {
            return;
        };
        self.scheduling.pinned.remove(&id);
        if let Some(vhost) = self.vhosts.get_mut(&*record.vhost) {
            vhost.names.remove(record.name.as_bytes());
            vhost
                .exchanges
                .unbind_destination(&Target::Queue(id), &mut removed.exchanges);
        }
        removed.queues.push(record);
        self.bump_version();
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

fn check_queue_limit(topology: &Topology, vhost: &Vhost, name: &str) -> Result<(), BrokerError> {
    let limit = vhost.settings.max_queues;
    let limit = limit.and_then(|limit| u64::try_from(limit).ok());
    let limit = limit.filter(|_| !name.starts_with(DELAYED_PREFIX));
    match limit.filter(|limit| topology.has_reached_queue_limit(Some(&vhost.name), *limit)) {
        Some(limit) => Err(precondition(format!(
            "cannot declare queue '{name}': queue limit in vhost '{}' ({limit}) is reached",
            vhost.name
        ))),
        None => Ok(()),
    }
}

fn effective_type(declare: &DeclareQueue, default: &str) -> String {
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
